//! Method names that an earlier release has published, kept for compatibility. Each method calls its renamed successor.

use multiraft_proto::cluster::NodeRecord;

use crate::Directory;

impl Directory {
    /// Returns the nodes that are neither up nor retired (removed for good). Such a node may not know yet that it was registered in the
    /// directory (the cluster's metadata group), or that the directory was recovered from a lost quorum.
    pub fn unheard(&self) -> impl Iterator<Item = &NodeRecord> {
        self.nodes_not_up()
    }
}
