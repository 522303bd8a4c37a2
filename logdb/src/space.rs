//! A report of the log's disk usage by group, for operators whose disk is filling up.
//!
//! All groups share one log, which is a sequence of files called *segments*. Only the newest one, the *active* segment, is written.

use std::collections::BTreeMap;
use std::sync::Arc;

use multiraft_engine::space::Account;
use multiraft_engine::types::GroupId;

use crate::LogDb;
use crate::segment::Segment;

/// The disk usage of a log at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LogSpace {
    /// The total size of the segments in use, in bytes.
    pub file_bytes: u64,
    /// The bytes in those segments that some group still needs. Such bytes are called *live*.
    pub live_bytes: u64,
    /// The bytes of each group's live entries. Groups without entries are omitted.
    pub groups: BTreeMap<GroupId, u64>,
    /// The group with the most live bytes in the oldest segment, and those bytes. The log frees only its oldest segment, and only
    /// as a whole, so this group is the main obstacle to freeing space.
    pub pinned_by: Option<(GroupId, u64)>,
    /// The free bytes of the file system, or zero if they are unknown.
    pub free_bytes: u64,
}

impl LogDb {
    /// Returns the tracker of the free space on the log's volume. A state machine on the same volume shares it.
    pub fn account(&self) -> &Arc<Account> {
        &self.shared.reserve.account
    }

    /// Returns the log's disk usage. The call visits every group under the log's lock, so it is too slow for a hot path.
    pub fn space(&self) -> LogSpace {
        let state = self.shared.state.lock();
        let (file_bytes, live_bytes) = state.table.used_and_live_bytes();
        let active = state.table.active().id;
        // The sequence number of the last write in the oldest segment. It is `None` if that segment is still active.
        let oldest_segment_end = {
            let oldest = state.table.iter().next().filter(|s| s.id != active);
            oldest.map(Segment::last_sequence)
        };
        let mut space = LogSpace {
            file_bytes,
            live_bytes,
            ..LogSpace::default()
        };
        for (id, group) in state.index.groups_from(GroupId(0)) {
            let (entry_bytes, bytes_in_oldest) = group.needed_bytes(oldest_segment_end);
            if entry_bytes > 0 {
                space.groups.insert(id, entry_bytes);
            }
            if bytes_in_oldest > space.pinned_by.map_or(0, |pin| pin.1) {
                space.pinned_by = Some((id, bytes_in_oldest));
            }
        }
        drop(state);
        space.free_bytes = self.shared.reserve.free_bytes();
        space
    }
}
