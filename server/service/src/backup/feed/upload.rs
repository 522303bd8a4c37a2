//! Uploads a group's state to the backup's object storage (the *bucket*). This code runs on a thread that may block.
//!
//! A group's backup is a *chain* of objects: one full copy (a *base*), followed by incremental uploads (*slices*). The *position* is the
//! end of that chain. Each call of `Feed::upload` is one *round*, with these steps:
//! 1. It lists the bucket if necessary, to find the position.
//! 2. It takes a *cut*, which is a consistent view of the group between two log entries. A `Shipment` is a cut with its metadata.
//! 3. It uploads the changes between the position and the cut as the next slice.
//! 4. It also uploads the cut as a base, if one is due or if no slice can continue the chain.

use std::sync::atomic::Ordering::SeqCst;

use multiraft_server_backup::Error;
use multiraft_server_backup::archive::Archive;
use multiraft_server_backup::ship::{Position, Shipment};
use multiraft_server_backup::time::Time;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use super::listing::Listing;
use super::{Feed, Outcome, Progress, RoundKind};
use crate::backup::{Shipper, Trigger};

impl Feed {
    /// Runs the steps of one round. If a base is needed but `kind` is `SliceOnly`, the round wakes the loop that uploads bases instead.
    ///
    /// `archive` is this cluster's part of the bucket, and `shipper` holds the node's backup state.
    pub(super) fn upload(
        &self,
        shipper: &Shipper,
        archive: &Archive,
        mut progress: OwnedMutexGuard<Progress>,
        kind: RoundKind,
        trigger: Trigger,
    ) -> Result<Outcome, Error> {
        let is_beginning_chain = self.is_beginning_chain.load(SeqCst);
        // `is_beginning_chain` means that another round is still uploading the base of a new chain. The listing waits for that base.
        if !is_beginning_chain && self.take_listing_due(archive, progress.position) {
            let listing = self.list(shipper, archive, &mut progress, kind);
            // The next round repeats a listing that has failed or is incomplete.
            if !matches!(listing, Ok(Listing::Complete)) {
                self.needs_listing.store(true, SeqCst);
            }
            match listing? {
                Listing::Complete => {}
                Listing::ReplicaNotReady => return Ok(Outcome::NotReady),
                Listing::AwaitsBaseLoop => return Ok(Outcome::AwaitsBase),
            }
        }
        let Some(shipment) = self.take_cut(shipper, progress.position, kind, is_beginning_chain)?
        else {
            return Ok(Outcome::NotReady);
        };
        // A slice needs a position, and all changes after it. A compaction may have dropped some of those changes.
        let has_all_changes = shipment.cut.after().is_some();
        let slice_start = progress.position.filter(|_| has_all_changes);
        self.slices_are_blocked.store(slice_start.is_none(), SeqCst);
        let Some(mut position) = slice_start else {
            if kind == RoundKind::SliceOnly {
                self.wake_base_loop.notify_one();
                return Ok(Outcome::AwaitsBase);
            }
            return self.begin_chain(shipper, archive, progress, &shipment);
        };
        archive.put_slice(&mut position, &shipment)?;
        // The group may have been purged (permanently deleted) during the upload. The new object is then deleted too.
        shipper.retract_if_purged(archive, &shipment)?;
        let is_base_due = trigger == Trigger::RequestForBase
            || self.has_failed_base.load(SeqCst)
            || position.is_base_due(shipper.settings.keep, Time::now());
        let uploads_base = is_base_due && kind == RoundKind::MayUploadBase;
        if uploads_base {
            // The position counts the slices since the last base, to decide when the next one is due. This resets that count.
            position.on_base(shipment.bytes);
        } else if is_base_due {
            self.wake_base_loop.notify_one();
        }
        progress.advance_to(position, &shipment);
        // The slice cannot be restored until the base of its chain is in the bucket.
        if is_beginning_chain {
            return Ok(Outcome::AwaitsBase);
        }
        self.on_shipped(shipper, position, &shipment);
        // Unlocking lets other rounds upload slices during the upload of the base.
        drop(progress);
        if uploads_base {
            return self.put_base(shipper, archive, &shipment);
        }
        Ok(Outcome::Shipped(position.revision))
    }

    /// Returns whether a listing was requested, or the chain's last object is missing. Clears the request.
    fn take_listing_due(&self, archive: &Archive, position: Option<Position>) -> bool {
        let last_object = position.and_then(|position| position.last);
        self.needs_listing.swap(false, SeqCst)
            || last_object.is_some_and(|object| archive.has_vanished(object))
    }

    /// Begins a new chain with a base, because no slice can continue the previous chain.
    ///
    /// Later slices continue from the base's cut without waiting for its upload. If they waited, this could happen:
    /// 1. the upload takes longer than the group keeps its history;
    /// 2. the base's last revision is compacted before the upload ends;
    /// 3. another base is needed, and this repeats forever.
    fn begin_chain(
        &self,
        shipper: &Shipper,
        archive: &Archive,
        mut progress: OwnedMutexGuard<Progress>,
        shipment: &Shipment,
    ) -> Result<Outcome, Error> {
        let previous_end = progress
            .position
            .map(|position| position.revision)
            .or(progress.unproven_end);
        let position = shipment.base_position();
        progress.advance_to(position, shipment);
        self.is_beginning_chain.store(true, SeqCst);
        drop(progress);
        let outcome = self.put_base(shipper, archive, shipment);
        self.needs_listing.fetch_or(outcome.is_err(), SeqCst);
        self.is_beginning_chain.store(false, SeqCst);
        let outcome = outcome?;
        // The revisions between the previous chain's end and the compaction point are in no object, and can never be restored.
        if let Some(previous_end) = previous_end.filter(|end| end + 1 < shipment.cut.compacted()) {
            shipper.gaps.inc();
            tracing::warn!(group = %self.group, after = previous_end, before = shipment.cut.compacted(), "the backup has a gap");
        }
        self.on_shipped(shipper, position, shipment);
        Ok(outcome)
    }

    /// Takes a cut that continues from `position`, and adds the metadata for its upload.
    ///
    /// Returns `None` if the cut must not be uploaded, for example because the leader has not applied an entry of its term yet.
    fn take_cut(
        &self,
        shipper: &Shipper,
        position: Option<Position>,
        kind: RoundKind,
        is_beginning_chain: bool,
    ) -> Result<Option<Shipment>, Error> {
        let machine = shipper.node.host.machine();
        let cut = machine.cut(
            self.group,
            position.map(|position| position.revision),
            kind.streams(),
        );
        let cut = cut.map_err(|error| Error::Replica(error.into()))?;
        if !self.may_ship(&cut) {
            return Ok(None);
        }
        let (time, (revision, _)) = (Time::now(), cut.end());
        // `marks` holds samples of the group's revision over time, by which a restore finds the revision for a given time. The cut needs
        // a sample of its own. Otherwise a restore would assume that nothing changed between the last sample and the cut.
        // `is_thinned` says whether samples were dropped to limit their number.
        let (marks, is_thinned) = {
            let mut marks = self.marks.lock();
            marks.sample(time, Some(revision));
            (marks.up_to(revision), marks.is_thinned())
        };
        Ok(Some(Shipment {
            timeline: self.timeline(),
            cut,
            time,
            marks,
            is_thinned,
            lacks_base: is_beginning_chain,
            bytes: machine.bytes_now(self.group),
        }))
    }

    /// Uploads the cut as a base. After a failure, the base stays due.
    fn put_base(
        &self,
        shipper: &Shipper,
        archive: &Archive,
        shipment: &Shipment,
    ) -> Result<Outcome, Error> {
        let (started_at, put) = (Instant::now(), archive.put_base(shipment));
        shipper.retract_if_purged(archive, shipment)?;
        self.has_failed_base.store(put.is_err(), SeqCst);
        shipper.record_job_result(self.group, "the base", put.as_ref().err());
        let (revision, _) = shipment.cut.end();
        put.map(|()| Outcome::ShippedBase {
            revision,
            upload_time: started_at.elapsed(),
        })
    }

    /// Records that the group can be restored from the bucket up to the end of this shipment.
    fn on_shipped(&self, shipper: &Shipper, position: Position, shipment: &Shipment) {
        // A claim is the group's entry in the status object that the node uploads periodically.
        shipper.record_claim(position.claim(shipment.timeline, shipment.time));
        self.marks
            .lock()
            .on_shipped(shipment.time, position.revision);
    }
}
