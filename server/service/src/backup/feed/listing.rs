//! Lists the backup's object storage (the *bucket*) to find where a group's uploads resume.
//!
//! The bucket stores a group as *chains* of objects: a full copy (a *base*), followed by incremental uploads (*slices*). The leader's
//! upload task, a `Feed`, lasts for one Raft term. It calls `list` at its start, and again whenever the bucket may have changed. `list`
//! compares the newest chain with the group's own history:
//! - If the history includes the chain's content, the next slice continues the chain. The chain's end becomes the feed's *position*.
//! - If the comparison is impossible, the next upload is a base.
//! - If the two differ, the next upload is a base on a new *timeline*, which is a branch of the group's history in the bucket.
//!
//! One cause of a difference is a *quorum recovery*, in which an operator makes a group continue without its lost members.

use std::sync::atomic::Ordering::SeqCst;

use multiraft_kv::backup::slice::Cut;
use multiraft_server_backup::Error;
use multiraft_server_backup::archive::Archive;
use multiraft_server_backup::descent::{Descent, Tip};
use multiraft_server_backup::name::Timeline;
use multiraft_server_backup::ship::Position;

use super::{Feed, Progress, RoundKind};
use crate::backup::{QUORUM_TIMEOUT, Shipper};

/// The result of a listing.
pub(super) enum Listing {
    /// The feed's timeline and position are set. The position is `None` if the next upload must be a base.
    Complete,
    /// Nothing is set, because this replica may be stale, or is not allowed to upload.
    ReplicaNotReady,
    /// Nothing is set, because the comparison must download the whole chain. That work is left to the loop that uploads bases, which has
    /// been woken.
    AwaitsBaseLoop,
}

impl Feed {
    /// Lists the bucket, and sets the timeline and the position at which uploads resume.
    ///
    /// `archive` is this cluster's part of the bucket, and `shipper` holds the node's backup state. `kind` says whether the calling
    /// upload attempt (a *round*) may make transfers as large as a base.
    pub(super) fn list(
        &self,
        shipper: &Shipper,
        archive: &Archive,
        progress: &mut Progress,
        kind: RoundKind,
    ) -> Result<Listing, Error> {
        // The tip is the end of the newest chain in the bucket.
        let mut tip = archive.tip(Timeline::of_term(self.group.0, self.term.0))?;
        let chain_end = |position: Option<Position>| {
            let last_object = position?.last?;
            Some((last_object.timeline, last_object.end(), last_object.time))
        };
        let ends_at_own_position =
            tip.position.is_some() && chain_end(tip.position) == chain_end(progress.position);
        // `Descent` says whether the group's history includes the chain. A chain that ends where this feed left it needs no check.
        let descent = if ends_at_own_position {
            Some(Descent::Proven)
        } else {
            self.compare_histories(shipper, archive, &mut tip, kind)?
        };
        // `unproven_end` is the last revision of a chain that may not belong to this group's history. No slice may continue it.
        let (timeline, position, unproven_end) = match descent {
            None => return Ok(Listing::ReplicaNotReady),
            // The comparison must download the whole chain and merge ("join") its objects. A `SliceOnly` round leaves that to the loop
            // that uploads bases.
            Some(Descent::NeedsJoin) => {
                self.slices_are_blocked.store(true, SeqCst);
                self.wake_base_loop.notify_one();
                return Ok(Listing::AwaitsBaseLoop);
            }
            Some(Descent::Proven) => (tip.timeline, tip.position, None),
            // The data for the comparison is compacted or unreadable, so the next upload is a base on the same timeline.
            Some(Descent::Unknown) => (tip.timeline, None, tip.revision()),
            // The group has lost entries that the bucket has, or has a different history.
            Some(Descent::Behind | Descent::Diverged) => {
                (self.new_timeline(shipper, &tip)?, None, None)
            }
        };
        *self.timeline.lock() = timeline;
        *progress = Progress {
            position,
            unproven_end,
            version: None,
        };
        Ok(Listing::Complete)
    }

    /// Compares the group's history with the newest chain in the bucket. Returns `None` if this replica may be stale, or is not allowed
    /// to upload.
    ///
    /// A replica that seems to be behind the bucket may only be stale. It therefore requests a read index, and compares again. That
    /// second comparison counts only if the replica has applied the read index. The rule prevents this sequence:
    /// 1. A leader is deposed without noticing it.
    /// 2. Its successor uploads newer changes.
    /// 3. The old leader finds itself behind the bucket, and begins a newer timeline with older data.
    fn compare_histories(
        &self,
        shipper: &Shipper,
        archive: &Archive,
        tip: &mut Tip,
        kind: RoundKind,
    ) -> Result<Option<Descent>, Error> {
        let host = &shipper.node.host;
        let compare = || -> Result<(Descent, Cut), Error> {
            // A cut is a consistent view of the local replica. This one has a digest (a checksum) for the comparison with the tip.
            let cut = host.machine().cut_with_digest(self.group, tip.revision());
            let cut = cut.map_err(|error| Error::Replica(error.into()))?;
            Ok((tip.descent(&cut)?, cut))
        };
        let (mut descent, mut cut) = compare()?;
        if descent == Descent::Behind {
            let read_index = archive
                .bucket
                .wait(host.read_index_within(self.group, QUORUM_TIMEOUT))?;
            (descent, cut) = compare()?;
            let (_, applied_index) = cut.end();
            if !read_index.is_ok_and(|index| index.0 <= applied_index) {
                return Ok(None);
            }
        }
        // An upload requires that the replica has applied an entry of this feed's term, and that no quorum recovery has followed.
        if !self.may_ship(&cut) {
            return Ok(None);
        }
        // `descent_by_join` rebuilds the state from the chain's objects, which downloads as much data as a base has. Only a
        // round that may upload a base holds the permit for such a large transfer.
        if descent == Descent::NeedsJoin && kind == RoundKind::MayUploadBase {
            descent = archive.descent_by_join(tip, &cut)?;
        }
        Ok(Some(descent))
    }

    /// Returns the new timeline for a group whose history differs from that in the bucket.
    ///
    /// If the bucket shows a quorum recovery after this feed's term, the cluster's metadata must confirm that this node is still a member.
    /// The rule prevents this sequence:
    /// 1. The members that were declared lost start again.
    /// 2. They elect a leader among themselves.
    /// 3. Their old data becomes the group's newest restore point.
    fn new_timeline(&self, shipper: &Shipper, tip: &Tip) -> Result<Timeline, Error> {
        if tip.follows_recovery_after(self.term.0) && !shipper.is_confirmed_member(self.group) {
            return Err(Error::Ahead {
                group: self.group.0,
                index: tip.index(),
            });
        }
        let timeline = tip.next_timeline();
        if timeline != self.timeline() {
            tracing::warn!(group = %self.group, timeline = timeline.number, "the bucket has another history of the group, so a new timeline begins");
        }
        Ok(timeline)
    }
}
