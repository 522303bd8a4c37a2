//! The decision whether to rewrite the *victim*, which is the oldest segment (log file) that the log still needs.
//!
//! A record is *live* until a later one supersedes it. A *rewrite* appends the victim's live records again, so that its file can be
//! freed. The compactor makes this decision in each *turn*, which is one bounded step of its work.
//!
//! The victim is rewritten only while the log is *oversized*:
//!
//! ```text
//! used bytes > SPACE_FACTOR * live bytes + SPACE_SEGMENTS * segment size
//! ```
//!
//! An earlier rewrite would usually be wasted, because the victim's records are nearly always superseded before then. Without any
//! rewrite, one old record of an idle group would keep its segment and all later ones on disk.

use super::{Compactor, SPACE_FACTOR, SPACE_SEGMENTS};
use crate::segment::{Segment, SegmentId};
use crate::state::State;

/// A victim whose rewrite has found unreadable records. The rewrite is not tried again until the victim's live bytes decrease.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct UnreadableVictim {
    id: SegmentId,
    /// The victim's live bytes at the end of that attempt.
    live_bytes: u64,
}

impl UnreadableVictim {
    pub(super) fn of(victim: &Segment) -> Self {
        Self {
            id: victim.id,
            live_bytes: victim.live_bytes,
        }
    }
}

/// Returns the oldest segment that the log still needs.
pub(super) fn find_victim(state: &State) -> Option<&Segment> {
    let id = state.table.oldest_needed(state.durable);
    state.table.iter().find(|segment| segment.id == id)
}

/// The progress of shrinking an oversized log. A *round* takes many turns, and rewrites each segment once. The log can still be
/// oversized afterwards, if its records fill segments poorly. `Suspended` then keeps the same bytes from being moved for ever.
#[derive(Debug, Clone, Copy)]
pub(super) enum Round {
    /// The log is within its size limit.
    NotNeeded,
    /// Each segment up to `last` is being rewritten once.
    Rewriting { last: SegmentId },
    /// The log is still oversized after a round. The next round starts when the segment that is being written (`active`) is full, or
    /// the live bytes fall below `min_live_bytes`.
    Suspended {
        active: SegmentId,
        min_live_bytes: u64,
    },
}

impl Round {
    /// Returns the next state, given that the log is oversized. `oldest` is the victim, `active` is the segment that is being written, and
    /// `live` is the log's live bytes.
    fn next(self, oldest: SegmentId, active: SegmentId, live: u64, segment_bytes: u64) -> Self {
        match self {
            Self::NotNeeded => Self::Rewriting { last: active },
            Self::Rewriting { last } if oldest > last => Self::Suspended {
                active,
                min_live_bytes: live.saturating_sub(segment_bytes),
            },
            Self::Suspended {
                active: suspended_at,
                min_live_bytes,
            } if active > suspended_at || live < min_live_bytes => Self::Rewriting { last: active },
            Self::Rewriting { .. } | Self::Suspended { .. } => self,
        }
    }
}

impl Compactor {
    /// Decides whether this turn rewrites the victim, and updates `round` and `is_throttled`. Returns the sequence number of the
    /// victim's last batch, or `None` if nothing is to be rewritten.
    pub(super) fn select_victim(&mut self, state: &State) -> Option<u64> {
        let active = state.table.active();
        let is_active_nearly_full = active.end >= active.file_bytes / 4 * 3;
        let victim = find_victim(state)?;
        let is_unreadable = self.unreadable_victim == Some(UnreadableVictim::of(victim));
        if victim.id == active.id || victim.live_bytes == 0 || is_unreadable {
            return None;
        }
        let (used, live) = state.table.used_and_live_bytes();
        // A nearly full active segment means that the log will soon grow by another one, so the allowance is one segment smaller.
        // The allowance shrinks only this late, because a later rewrite has fewer live records to move.
        let allowed_segments = SPACE_SEGMENTS - u64::from(is_active_nearly_full);
        let segment_bytes = self.shared.options.segment_bytes;
        let allowance = allowed_segments * segment_bytes;
        let is_oversized = used > live * SPACE_FACTOR + allowance;
        self.round = if is_oversized {
            self.round.next(victim.id, active.id, live, segment_bytes)
        } else {
            Round::NotNeeded
        };
        let is_due = matches!(self.round, Round::Rewriting { .. });
        // A throttled turn is small and pauses, which leaves more time for appends. That is too slow for a log far above its limit.
        let is_far_behind = used > live * SPACE_FACTOR + (SPACE_SEGMENTS + 1) * segment_bytes;
        self.is_throttled = is_due && self.may_throttle && !is_far_behind;
        is_due.then(|| victim.last_sequence())
    }
}
