//! Searches a replica's log for client commands, to decide whether the replica can be deleted without a loss of data.
//!
//! A group that is bootstrapped twice, or restored from old disks, can have two logs that contradict each other: two **histories**. A
//! peer with the other history is a **rival**. A replica that has rivals keeps a `Conflict`, which lists them and holds the progress
//! of the search.
//!
//! 1. `search_for_client_data` reads the log in small steps.
//! 2. If the log has no client command, the replica may be deleted and join the other history (`rival_membership_to_join`).

use bytes::Bytes;

use super::{Conflict, Rival};
use crate::block::{Block, EntryKind};
use crate::raft::Group;
use crate::raft::effects::Source;
use crate::raft::membership::Membership;
use crate::types::Index;

/// The bytes of the log that one step of the search for a client command reads.
const SEARCH_BYTES: usize = 16 << 10;

impl Group {
    /// Whether `search_for_client_data` has covered the whole log, and has found no client command.
    fn is_proven_free_of_client_data(&self, conflict: &Conflict) -> bool {
        let end = (self.log.last(), self.log.last_term());
        // A quarantined replica has lost its log. Its state machine may still have client data.
        !conflict.may_have_client_data && conflict.searched_up_to == end && !self.is_quarantined()
    }

    /// Whether the conflict can be attributed to a wipe of this node's disk. That requires two facts:
    ///
    /// - The replica has no client data.
    /// - A rival has recorded another *incarnation* (id of the data directory) for this node.
    pub(crate) fn rivals_show_disk_was_wiped(&self) -> bool {
        let has_other_incarnation = |rival: &Rival| {
            rival
                .membership
                .has_other_incarnation(self.node, self.incarnation)
        };
        let conflict = self.history.conflict.as_ref();
        conflict.is_some_and(|conflict| {
            self.is_proven_free_of_client_data(conflict)
                && conflict.rivals.values().any(has_other_incarnation)
        })
    }

    /// Returns the membership of the other history, if this replica should be deleted and join that history. That requires three facts:
    ///
    /// - A quorum of the other history reports this membership.
    /// - The replica has no client data.
    /// - The replica has stopped serving because of the conflict.
    pub(crate) fn rival_membership_to_join(&self) -> Option<&Membership> {
        let conflict = self.history.conflict.as_ref()?;
        let reported = conflict.membership_of_rival_quorum();
        reported.filter(|_| {
            self.is_proven_free_of_client_data(conflict) && self.is_stopped_by_conflict()
        })
    }

    /// Runs one step of the search, if the replica has rivals. A compacted or unreadable entry is assumed to be a client command.
    ///
    /// `source` reads the entries that are not in memory. `is_maintenance` returns true for a *maintenance command*: an internal
    /// command of the state machine, which holds no client data.
    pub(crate) fn search_for_client_data(
        &mut self,
        source: &mut dyn Source,
        is_maintenance: &dyn Fn(&Bytes) -> bool,
    ) {
        let conflict = self.history.conflict.as_mut();
        let Some(conflict) = conflict.filter(|conflict| !conflict.may_have_client_data) else {
            return;
        };
        let (searched_index, searched_term) = conflict.searched_up_to;
        if self.log.term(searched_index) != Some(searched_term) {
            conflict.searched_up_to = Default::default(); // The searched entries were replaced or compacted, so the search restarts.
        }
        let (resume_after, _) = conflict.searched_up_to;
        let (next, last) = (resume_after.next(), self.log.last());
        let is_log_compacted = self.log.first() > Index(1);
        conflict.may_have_client_data = is_log_compacted;
        // A replica with a leader keeps serving and is not deleted, so the search pauses while there is a leader.
        if conflict.may_have_client_data || next > last || self.leader.is_some() {
            return;
        }
        match self.log.blocks(next, last, SEARCH_BYTES, source) {
            Ok(blocks) => {
                conflict.may_have_client_data = blocks
                    .iter()
                    .any(|block| has_client_command(block, is_maintenance));
                let end = blocks.last().map(|block| (block.last(), block.term()));
                conflict.searched_up_to = end.unwrap_or(conflict.searched_up_to);
            }
            Err(_) => conflict.may_have_client_data = true,
        }
    }
}

/// Whether the block (a run of log entries) has a client command: a normal entry that is neither empty nor a maintenance command.
///
/// A witness (a voter without data) stores only the headers of entries, so all its commands count as client commands. The witness is
/// therefore not deleted while the other replicas of its history need its vote.
fn has_client_command(block: &Block, is_maintenance: &dyn Fn(&Bytes) -> bool) -> bool {
    let mut commands = block
        .entries()
        .filter(|entry| entry.kind == EntryKind::Normal);
    commands.any(|entry| {
        block.is_headers_only() || !(entry.payload.is_empty() || is_maintenance(&entry.payload))
    })
}
