//! Uploads ("ships") a group's backup to the object store's bucket, and tracks where that backup ends.
//!
//! A group's leader first uploads a full copy, called a *base*. It then uploads the later changes in increments, called *slices*.
//! A base and its slices form a *chain*, which a restore reads in order. Each base or slice is one object, and a `Piece` is its name.
//!
//! One upload has these steps:
//! 1. The leader takes a *cut*, which is a consistent view of the group's state, and wraps it in a `Shipment`.
//! 2. `Archive::put_slice` uploads the changes since the chain's end, which a `Position` tracks.
//! 3. If a base is due, `Archive::put_base` uploads the same cut in full. That base starts the next chain.
//!
//! A group that loses its latest writes, as in a forced recovery from a lost quorum, uses their revisions again. The group then starts
//! a new *timeline*: a numbered branch of its history, with its own chains.

use multiraft_kv::backup::slice::Cut;

use crate::Error;
use crate::archive::Archive;
use crate::heartbeat::Claim;
use crate::name::{Kind, Listed, Piece, Timeline, group_folder};
use crate::object::{Header, Mark};
use crate::retention::Keep;
use crate::time::Time;

/// The number of slices after which a new base is due. It bounds the number of objects that a restore reads.
pub(crate) const MAX_SLICES: u64 = 10_000;
/// The fixed cost of requesting one slice. The request takes about as long as reading this many bytes of a base.
const SLICE_REQUEST_BYTES: u64 = 16 << 10;
/// A new base is due once the total size of the slices exceeds both this value and the size of the base.
pub(crate) const MIN_SLICE_BYTES: u64 = 64 << 20;

/// The end of the unbroken chain that starts at a timeline's newest base.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Position {
    /// The newest revision in the chain.
    pub revision: i64,
    /// The index of the last Raft log entry that the chain includes.
    pub index: u64,
    /// The time of the chain's last object.
    time: Time,
    /// The chain's last object.
    pub last: Option<Piece>,
    /// The checksum of the group's settings (leases, users and roles) in the last object.
    pub(crate) settings_sum: u64,
    /// Whether a slice is needed only to record the group's current *digest*, which is a checksum of its history.
    ///
    /// A new leader verifies the chain by the digest in the last object. A later compaction makes that digest outdated, and each new
    /// leader would then have to read the whole chain.
    pub(crate) needs_digest: bool,
    /// The size of the chain's base.
    base_bytes: u64,
    /// The number of slices after the base.
    slices: u64,
    /// The total size of the slices after the base.
    slice_bytes: u64,
    /// The time of the first slice after the base.
    first_slice_time: Option<Time>,
}

impl Position {
    /// Moves the position to the end of an uploaded object of this size.
    pub(crate) fn advance(&mut self, piece: Piece, bytes: u64) {
        (self.revision, self.index) = piece.end();
        (self.time, self.last, self.needs_digest) = (piece.time, Some(piece), false);
        if piece.is_base() {
            self.on_base(bytes);
        } else {
            self.slices += 1;
            self.slice_bytes = self.slice_bytes.saturating_add(bytes);
            self.first_slice_time.get_or_insert(piece.time);
        }
    }

    /// Records that a base of this size ends at this position, and resets the slice counters.
    pub fn on_base(&mut self, bytes: u64) {
        (
            self.base_bytes,
            self.slices,
            self.slice_bytes,
            self.first_slice_time,
        ) = (bytes, 0, 0, None);
    }

    /// Whether the next upload should include a base.
    ///
    /// A base is due in each of these cases:
    /// - The slices have reached `MAX_SLICES`, or their total size exceeds both the base and `MIN_SLICE_BYTES`.
    /// - Reading the slices costs as much as reading the base, and the first slice is older than `Keep::period` (a quarter of the
    ///   retention time, at most a day).
    /// - The first slice is older than the retention time `keep`. Old objects can be deleted only when a newer base replaces them.
    pub fn is_base_due(&self, Keep(keep): Keep, now: Time) -> bool {
        let is_first_slice_older_than = |age| {
            self.first_slice_time
                .is_some_and(|time| time <= now.minus(age))
        };
        let slice_read_cost = (self.slice_bytes).saturating_add(self.slices * SLICE_REQUEST_BYTES);
        self.slices >= MAX_SLICES
            || self.slice_bytes > self.base_bytes.max(MIN_SLICE_BYTES)
            || (slice_read_cost >= self.base_bytes
                && is_first_slice_older_than(Keep(keep).period()))
            || is_first_slice_older_than(keep)
    }

    /// Returns the group's entry ("claim") for the *heartbeat*, a status object that each node uploads periodically. The entry states
    /// that the backup ends here, and that the group had no further change until the time `complete`.
    pub fn claim(&self, timeline: Timeline, complete: Time) -> Claim {
        Claim {
            group: timeline.group,
            timeline: timeline.number,
            revision: self.revision,
            index: self.index,
            complete_millis: complete.0,
            written_millis: self.time.0,
        }
    }
}

/// The data and metadata of one upload.
pub struct Shipment {
    /// The timeline that gets the objects.
    pub timeline: Timeline,
    /// The group's state that is uploaded.
    pub cut: Cut,
    /// The time just after the cut was taken.
    pub time: Time,
    /// The times at which the group reached the uploaded revisions.
    pub marks: Vec<Mark>,
    /// Whether some of the `marks` were dropped to save memory during an outage of the bucket.
    pub is_thinned: bool,
    /// Whether the base of this upload's chain is still uploading.
    pub lacks_base: bool,
    /// The size of the group in bytes, which is the expected size of a base.
    pub bytes: u64,
}

impl Shipment {
    /// Returns the position that the backup has once this shipment is uploaded as a base.
    pub fn base_position(&self) -> Position {
        let (piece, header) = self.name_and_header(Kind::Base, self.cut.compacted());
        let mut position = Position {
            settings_sum: header.settings_sum,
            ..Position::default()
        };
        position.advance(piece, self.bytes);
        position
    }

    /// Returns the object's name and header. For a slice, `from` is the revision after which its changes begin. For a base, it is the
    /// group's compacted revision.
    fn name_and_header(&self, kind: Kind, from: i64) -> (Piece, Header) {
        let (revision, index) = self.cut.end();
        let header = Header {
            digest: self.cut.digest,
            settings_sum: self.cut.settings_sum(),
            marks: self.marks.clone(),
            // `after` is `Some` if the cut also holds a slice, which is uploaded before this base.
            follows_slices: kind == Kind::Base && self.cut.after().is_some(),
            lacks_base: kind == Kind::Slice && self.lacks_base,
            is_thinned: self.is_thinned,
        };
        (
            Piece {
                timeline: self.timeline,
                revision,
                index,
                kind,
                time: self.time,
                from,
            },
            header,
        )
    }
}

impl Archive {
    /// Uploads the slice that follows `position`, and advances the position. Uploads nothing if the group has not changed, unless the
    /// position needs a current digest.
    pub fn put_slice(&self, position: &mut Position, shipment: &Shipment) -> Result<(), Error> {
        assert_eq!(
            shipment.cut.after(),
            Some(position.revision),
            "a slice continues its chain"
        );
        let (piece, header) = shipment.name_and_header(Kind::Slice, position.revision);
        let is_unchanged =
            (piece.revision, header.settings_sum) == (position.revision, position.settings_sum);
        // A slice must end at a later log index than its predecessor, so a new digest has to wait for a new log entry.
        let renews_digest = position.needs_digest && piece.index > position.index;
        if is_unchanged && !renews_digest {
            return Ok(());
        }
        // The backup in the bucket is ahead of this replica, so a slice cannot continue it.
        if piece.revision < position.revision || piece.index <= position.index {
            return Err(Error::Ahead {
                group: piece.timeline.group,
                index: position.index,
            });
        }
        let uploaded_bytes = self.put(piece, &header, shipment.bytes, &|out| {
            shipment.cut.write_slice(out)
        })?;
        position.advance(piece, uploaded_bytes);
        position.settings_sum = header.settings_sum;
        Ok(())
    }

    /// Cleans up after an upload that has raced with the permanent deletion of its group:
    /// 1. The upload of the shipment starts.
    /// 2. The group is permanently deleted, and its folder is erased.
    /// 3. The upload finishes, and leaves an object in the folder.
    ///
    /// The call erases the folder again if it holds only this shipment and later objects. An older object shows that step 2 has not
    /// happened, so the folder then stays.
    pub fn retract(&self, shipment: &Shipment) -> Result<(), Error> {
        let objects: Vec<Listed> = self.list(&group_folder(shipment.timeline.group), None)?;
        // An object with the shipment's time belongs to the shipment. Any other object counts as later only if both its time and its
        // end (timeline, revision, log index) are later. The time alone is not enough: if this node's clock is behind, older objects
        // have later times too.
        let shipment_end = (shipment.timeline, shipment.cut.end());
        let is_shipment_or_later = |Listed { name, .. }: &Listed| {
            name.time == shipment.time
                || (name.time > shipment.time && (name.timeline, name.end()) > shipment_end)
        };
        if objects.iter().all(is_shipment_or_later) {
            self.erase(shipment.timeline.group)?;
        }
        Ok(())
    }

    /// Uploads the shipment as a base. If the shipment also continues a chain, `put_slice` must have uploaded it first, because the
    /// base's header then states that the slices reach this base (`follows_slices`).
    pub fn put_base(&self, shipment: &Shipment) -> Result<(), Error> {
        let (piece, header) = shipment.name_and_header(Kind::Base, shipment.cut.compacted());
        let body = |out: &mut dyn std::io::Write| shipment.cut.write_base(out);
        self.put(piece, &header, shipment.bytes, &body).map(drop)
    }
}
