//! The rules for what a log stores about its replica. A breach loses entries only after further, rare faults.

use multiraft_engine::description::{Description, Standing};
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::traits::GroupWrite;
use multiraft_engine::types::NodeId;

use super::History;
use super::shadow::Shadow;

impl History {
    /// `log` does not have the write yet.
    pub(super) fn check_description(&mut self, node: NodeId, log: &Shadow, write: &GroupWrite) {
        let Some(meta) = &write.meta else {
            return;
        };
        let new = Description::decode(meta).expect("as it was encoded");
        match (&log.description, new.standing) {
            (_, Standing::Member) => self.check_configuration(node, write, &new.membership),
            // A discarded replica keeps its own membership: nobody has confirmed its removal.
            (Some(old), Standing::Left)
                if old.standing == Standing::Lost
                    && old.membership.index < new.membership.index =>
            {
                self.check_kept_term(node, write, &new.membership);
            }
            _ => {}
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

    /// A lost replica leaves with a term that covers all entries that it may have acknowledged.
    fn check_kept_term(&self, node: NodeId, write: &GroupWrite, removal: &Membership) {
        let at = usize::try_from(removal.index.0 - 1).expect("in memory");
        let due = self.committed.get(at).map(|entry| entry.term);
        let kept = write.hard_state.map(|state| state.term);
        assert!(
            kept >= due,
            "the lost replica of node {node} leaves group {} with term {kept:?}, by an entry of term {due:?}",
            write.group
        );
    }
}
