//! Lists the bucket to find where a group's backup continues: its timeline (branch of history) and its position.
//!
//! A chain is a base (a whole copy of the group) and the slices of later changes. The tip is the end of the newest chain, and a cut
//! is a consistent view of the local replica. To "join" a chain is to rebuild the state from its objects.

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
    /// Sets the timeline and the progress. Returns the round's outcome instead if a later round has to decide.
    pub(super) fn list(
        &self,
        shipper: &Shipper,
        archive: &Archive,
        progress: &mut Progress,
        streams: Streams,
    ) -> Result<Option<Outcome>, Error> {
        let mut tip = archive.tip(Timeline::of_term(self.group.0, self.term.0))?;
        let chain_end =
            |position: Option<Position>| position?.last.map(|it| (it.timeline, it.end(), it.time));
        let descent =
            if tip.position.is_some() && chain_end(tip.position) == chain_end(progress.position) {
                Some(Descent::Proven)
            } else {
                self.descent(shipper, archive, &mut tip, streams)?
            };
        // `unproven` is the last revision of a chain that may not belong to this group's history. No slice may continue it.
        let (timeline, position, unproven) = match descent {
            None => return Ok(Some(Outcome::NotReady)),
            Some(Descent::NeedsJoin) => {
                self.has_gap.store(true, SeqCst);
                self.base_is_due.notify_one();
                return Ok(Some(Outcome::AwaitsBase));
            }
            Some(Descent::Proven) => (tip.timeline, tip.position, None),
            Some(Descent::Unknown) => (tip.timeline, None, tip.revision()),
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
    /// A group counts as behind the bucket only if it is still behind after a read index that follows the listing.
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
            if !confirmed.is_ok_and(|index| index.0 <= cut.end().1) {
                return Ok(None);
            }
        }
        if !self.may_ship(&cut) {
            return Ok(None);
        }
        // Rebuilding the chain's state downloads as much data as a base has, so it needs the permits of a base.
        if descent == Descent::NeedsJoin && streams == Streams::Both {
            descent = archive.descent_by_join(tip, &cut)?;
        }
        Ok(Some(descent))
    }

    /// Returns the new timeline for a group whose history differs from that in the bucket.
    ///
    /// If the bucket shows a later quorum recovery, the directory must confirm that this node is still a member.
    /// Otherwise: 1. the members that were declared lost start again; 2. they elect a leader among themselves; 3. their
    /// old data becomes the tenant's newest restore point.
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
