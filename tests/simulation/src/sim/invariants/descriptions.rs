//! The rules for what a log stores about its replica. A breach loses entries only after further, rare faults.

use multiraft_engine::description::{Description, Standing};
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::traits::GroupWrite;
use multiraft_engine::types::NodeId;

use super::History;

impl History {
    pub(super) fn check_description(&mut self, node: NodeId, write: &GroupWrite) {
        let Some(meta) = &write.meta else {
            return;
        };
        let new = Description::decode(meta).expect("as it was encoded");
        if new.standing == Standing::Member {
            self.check_configuration(node, write, &new.membership);
        }
    }

    /// A change gives the same configuration on all members.
    fn check_configuration(&mut self, node: NodeId, write: &GroupWrite, membership: &Membership) {
        let (index, own) = (membership.index, membership.configuration());
        let known = self
            .configurations
            .entry(index)
            .or_insert_with(|| own.clone());
        assert!(
            own == *known,
            "node {node} stores {own:?} for entry {index} of group {}, which gave {known:?} before",
            write.group
        );
    }
}
