//! Records the peers that speak another version of the protocol, so that each of them is logged once, and not at each retry.
//!
//! Both ends of a handshake read the other's hello, so the record does not depend on which node dials. A hello proves no identity.
//! The record therefore has a size limit, and never decides whether a peer may connect.

use std::collections::BTreeMap;
use std::net::IpAddr;

use multiraft_engine::types::NodeId;
use parking_lot::Mutex;

use super::VERSION;
use super::hello::Hello;
use crate::error::Error;
use crate::throttle::Throttle;

/// What an operator must do if the nodes of a cluster speak different versions.
pub const UPGRADE_STEP: &str = "stop all nodes, upgrade them, and start them";
/// The maximum number of recorded peers. Further peers share one throttled warning.
const MAX_PEERS: usize = 1024;

/// The peers whose latest hello has named another protocol version.
#[derive(Default)]
pub(crate) struct OtherVersions {
    /// Each peer's version, by the cluster id and the node id in its hello.
    by_peer: Mutex<BTreeMap<(u64, u32), u16>>,
    overflow_throttle: Throttle,
    /// Whether the warning is left to the caller, which gets the error.
    pub is_quiet: bool,
}

impl OtherVersions {
    /// Fails if the hello that has arrived from `remote` names another version. Logs a warning unless that is already recorded.
    pub(super) fn check(&self, theirs: Hello, remote: IpAddr) -> Result<(), Error> {
        if theirs.version == VERSION {
            return Ok(());
        }
        let error = Error::Version {
            theirs: theirs.version,
            ours: VERSION,
        };
        if self.record((theirs.cluster_id, theirs.from), theirs.version) && !self.is_quiet {
            tracing::warn!(node = theirs.from, ip = %remote.to_canonical(), %error, "refused a peer");
        }
        Err(error)
    }

    /// Records a peer's version, and returns whether a warning is due.
    fn record(&self, peer: (u64, u32), version: u16) -> bool {
        let mut by_peer = self.by_peer.lock();
        if by_peer.len() >= MAX_PEERS && !by_peer.contains_key(&peer) {
            return self.overflow_throttle.pass().is_some();
        }
        by_peer.insert(peer, version).is_none()
    }

    /// Removes the record of a peer that has authenticated with this node's version.
    pub(super) fn forget(&self, theirs: Hello) {
        self.by_peer
            .lock()
            .remove(&(theirs.cluster_id, theirs.from));
    }

    /// Returns the recorded version of a node.
    pub fn get(&self, cluster_id: u64, node: NodeId) -> Option<u16> {
        self.by_peer.lock().get(&(cluster_id, node.get())).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_peer_is_due_for_one_warning_and_the_record_is_limited() {
        let versions = OtherVersions::default();
        for node in (1..).take(MAX_PEERS) {
            assert!(versions.record((1, node), 2));
            assert!(!versions.record((1, node), 2), "a retry");
        }
        assert!(versions.record((1, u32::MAX), 2), "a peer beyond the limit");
        assert_eq!(versions.by_peer.lock().len(), MAX_PEERS);
        assert!(!versions.record((1, 1), 2));
    }
}
