//! Released method names. Each calls the method that has the crate's current name for it.

use multiraft_proto::cluster::NodeRecord;

use crate::Directory;

impl Directory {
    /// Returns the nodes that are not up. They may not know yet that they were enrolled, or that the directory was recovered.
    pub fn unheard(&self) -> impl Iterator<Item = &NodeRecord> {
        self.nodes_not_up()
    }
}
