//! Lists the bucket to find where a group's continuous backup resumes. The group's upload task (`Feed`) calls it.
//!
//! The bucket (the backup's object storage) stores a group as chains of objects. A chain starts with a full copy (a *base*), and
//! continues with incremental uploads (*slices*). The group may add slices to the newest chain only if its own history includes that
//! chain's content.
//!
//! If the two histories differ, the backup starts a new *timeline*, which is a new branch of history in the bucket.

use std::sync::atomic::Ordering::SeqCst;

use multiraft_kv::backup::slice::{Cut, Streams};
use multiraft_server_backup::Error;
use multiraft_server_backup::archive::Archive;
use multiraft_server_backup::descent::{Descent, Tip};
use multiraft_server_backup::name::Timeline;
use multiraft_server_backup::ship::Position;

use super::{Feed, Outcome, Progress};
use crate::backup::{QUORUM_TIMEOUT, Shipper};

impl Feed {
    /// Sets the timeline and the position at which uploads resume, and returns `None`.
    ///
    /// If that cannot be decided yet, returns the outcome with which the current upload attempt ends.
    pub(super) fn list(
        &self,
        shipper: &Shipper,
        archive: &Archive,
        progress: &mut Progress,
        streams: Streams,
    ) -> Result<Option<Outcome>, Error> {
        // The tip is the end of the newest chain in the bucket.
        let mut tip = archive.tip(Timeline::of_term(self.group.0, self.term.0))?;
        let chain_end =
            |position: Option<Position>| position?.last.map(|it| (it.timeline, it.end(), it.time));
        // `Descent` says how the group's history relates to the chain. A chain that ends where this feed left it needs no check.
        let descent =
            if tip.position.is_some() && chain_end(tip.position) == chain_end(progress.position) {
                Some(Descent::Proven)
            } else {
                self.descent(shipper, archive, &mut tip, streams)?
            };
        // `unproven` is the last revision of a chain that may not belong to this group's history. No slice may continue it.
        let (timeline, position, unproven) = match descent {
            None => return Ok(Some(Outcome::NotReady)),
            // The comparison must download the whole chain and merge ("join") its objects. Only an attempt that may upload a base
            // can do that, so such an attempt is requested.
            Some(Descent::NeedsJoin) => {
                self.has_gap.store(true, SeqCst);
                self.base_is_due.notify_one();
                return Ok(Some(Outcome::AwaitsBase));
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
            unproven,
            version: None,
        };
        Ok(None)
    }

    /// Compares the group's history with the newest chain in the bucket. Returns `None` if this replica may be stale.
    ///
    /// A group counts as behind the bucket only if it is still behind after a read index that was requested after the listing.
    /// Otherwise: 1. a leader is deposed; 2. its successor uploads; 3. the old leader begins a newer timeline with older data.
    fn descent(
        &self,
        shipper: &Shipper,
        archive: &Archive,
        tip: &mut Tip,
        streams: Streams,
    ) -> Result<Option<Descent>, Error> {
        let host = &shipper.node.host;
        let compare = || -> Result<(Descent, Cut), Error> {
            // A cut is a consistent view of the local replica.
            let cut = host.machine().cut_with_digest(self.group, tip.revision());
            let cut = cut.map_err(|error| Error::Replica(error.into()))?;
            Ok((tip.descent(&cut)?, cut))
        };
        let (mut descent, mut cut) = compare()?;
        if descent == Descent::Behind {
            let confirmed = archive
                .bucket
                .wait(host.read_index_within(self.group, QUORUM_TIMEOUT))?;
            (descent, cut) = compare()?;
            // The replica must have applied the read index. `cut.end().1` is the index of its last applied entry.
            if !confirmed.is_ok_and(|index| index.0 <= cut.end().1) {
                return Ok(None);
            }
        }
        // The replica must not upload before it has applied an entry of this feed's term, or after a quorum recovery (a forced
        // recovery from a lost quorum) has begun a new timeline.
        if !self.may_ship(&cut) {
            return Ok(None);
        }
        // `descent_by_join` rebuilds the state from the chain's objects, which downloads as much data as a base has. Only an
        // attempt that may upload a base (`Streams::Both`) holds the permit for such a large transfer.
        if descent == Descent::NeedsJoin && streams == Streams::Both {
            descent = archive.descent_by_join(tip, &cut)?;
        }
        Ok(Some(descent))
    }

    /// Returns the new timeline for a group whose history differs from that in the bucket.
    ///
    /// If the bucket shows a later quorum recovery, the cluster's metadata must confirm that this node is still a member.
    /// Otherwise: 1. the members that were declared lost start again; 2. they elect a leader among themselves; 3. their
    /// old data becomes the group's newest restore point.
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
