//! The file `REPAIR`, which lets a corrupt log be opened again.
//!
//! The log is a sequence of numbered batches, which are stored in segment files. A batch holds *items*, each of which is one change of
//! one group. If some batches are corrupt, an operator runs a *repair* on the stopped node. A repair records two things in this file,
//! as JSON with a checksum:
//! - The *holes*: the corrupt regions. Recovery, which reads the log at each start, skips them from then on.
//! - The *quarantined* groups, which may have lost data in a hole. Their entries are discarded. Each keeps only its term, its vote and
//!   its *description* (the replica's metadata), and must get its data from its peers.
//!
//! Rules:
//! - One rename puts the whole file into effect. If the holes took effect without the quarantines, the log would open and silently
//!   lack data.
//! - A hole is skipped for ever, even if its bytes become valid again, because the node has continued without them.
//! - A repair changes no segment, and deletes no file of the log.
//!
//! A repair stays in this file until it is obsolete:
//! 1. The repair notes the log's last batch (`Repair::through`), for example batch 40.
//! 2. Each recovery reads up to batch 40, and then resets the quarantined groups, as if that batch had items that do so.
//! 3. Newer batches supersede those items, and the segment that holds batch 40 is freed. This makes the repair obsolete.
//! 4. The next start deletes the file if all its repairs are obsolete.

use bytes::Bytes;
use crc32fast::Hasher;
use multiraft_engine::types::{GroupId, HardState, Index as LogIndex, NodeId, Term};
use serde::{Deserialize, Serialize};

use crate::disk::Disk;
use crate::error::Error;
use crate::format::Item;
use crate::segment::SegmentId;

const NAME: &str = "REPAIR";
const NAME_TMP: &str = "REPAIR.tmp";

/// A corrupt region of the log that recovery skips.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hole {
    pub(crate) segment: u64,
    /// The offset in the segment at which a batch started, or should have started.
    pub(crate) offset: u64,
    pub(crate) loss: Loss,
}

/// The data that is lost in a hole.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Loss {
    /// All bytes up to offset `end`, and with them the batches `first_sequence..next_sequence`. That range is empty
    /// if no batch is known to have been there.
    Bytes {
        end: u64,
        first_sequence: u64,
        next_sequence: u64,
    },
    /// Some blocks of entries in a batch that is otherwise valid. The offsets are relative to the start of the batch.
    Blocks { offsets: Vec<u32> },
}

/// The state that a quarantined group keeps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QuarantinedGroup {
    pub(crate) group: u32,
    /// The replica's description after the repair, which is opaque to the log.
    description: Vec<u8>,
    /// The newest term that was still readable.
    term: u64,
    /// The vote in that term, or 0 for none.
    vote: u32,
}

impl QuarantinedGroup {
    pub(crate) fn new(group: GroupId, description: &[u8], hard_state: HardState) -> Self {
        Self {
            group: group.0,
            description: description.to_vec(),
            term: hard_state.term.0,
            vote: hard_state.vote.map_or(0, NodeId::get),
        }
    }

    /// Returns the items of the quarantine. They remove the group, and create it again with only its description, term and vote.
    pub(crate) fn items(&self) -> [Item; 3] {
        let hard_state = HardState {
            term: Term(self.term),
            vote: NodeId::new(self.vote),
            commit: LogIndex::ZERO,
        };
        [
            Item::Remove,
            Item::Meta(Bytes::copy_from_slice(&self.description)),
            Item::HardState(hard_state),
        ]
    }
}

/// One repair that an operator has run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Repair {
    /// The sequence number of the last batch at the time of the repair.
    pub(crate) through: u64,
    /// The segment that holds batch `through`.
    pub(crate) segment: u64,
    /// The oldest segment that the log still needed at the time of the repair.
    pub(crate) oldest: u64,
    pub(crate) holes: Vec<Hole>,
    pub(crate) groups: Vec<QuarantinedGroup>,
    /// Whether a header or items are lost, and with them perhaps a node record or a whole group. The node may then have forgotten writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) flags_node: bool,
}

/// All repairs of a log, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Repairs {
    pub(crate) list: Vec<Repair>,
}

/// The JSON contents of the file.
#[derive(Serialize, Deserialize)]
struct RepairFile {
    /// The checksum of the serialized repairs. It also covers the log's incarnation (its random id), so another log rejects it.
    checksum: u32,
    repairs: Vec<Repair>,
}

fn checksum(repairs: &[Repair], incarnation: u64) -> u32 {
    let mut hasher = Hasher::new();
    hasher.update(&incarnation.to_le_bytes());
    hasher.update(&serde_json::to_vec(repairs).expect("numbers and text have a text form"));
    hasher.finalize()
}

impl Repairs {
    /// Reads the repair file. A log without that file has no repairs.
    pub(crate) fn load(disk: &dyn Disk, incarnation: u64) -> Result<Self, Error> {
        let failed = "reading REPAIR";
        let names = disk.list().map_err(Error::io(failed))?;
        if !names.iter().any(|name| name == NAME) {
            return Ok(Self::default());
        }
        let file = disk.open(NAME).map_err(Error::io(failed))?;
        let length = file.len().map_err(Error::io(failed))?;
        let mut text = vec![0; usize::try_from(length).expect("it fits into memory")];
        file.read_exact_at(&mut text, 0)
            .map_err(Error::io(failed))?;
        let parsed: RepairFile =
            serde_json::from_slice(&text).map_err(|_| Error::RepairFileDamaged)?;
        let list = parsed.repairs;
        if checksum(&list, incarnation) == parsed.checksum {
            Ok(Self { list })
        } else {
            Err(Error::RepairFileDamaged)
        }
    }

    /// Replaces the repair file, atomically and durably.
    pub(crate) fn store(&self, disk: &dyn Disk, incarnation: u64) -> Result<(), Error> {
        let failed = "writing REPAIR";
        let file = RepairFile {
            checksum: checksum(&self.list, incarnation),
            repairs: self.list.clone(),
        };
        let text = serde_json::to_vec(&file).expect("numbers and text have a text form");
        let write = || {
            if disk.list()?.iter().any(|name| name == NAME_TMP) {
                disk.remove(NAME_TMP)?; // left by a crash
            }
            let file = disk.create_growing(NAME_TMP)?;
            file.write_all_at(&text, 0)?;
            file.sync_data()?;
            disk.rename(NAME_TMP, NAME)?;
            disk.sync_dir()
        };
        write().map_err(Error::io(failed))
    }

    /// Deletes the file if all its repairs are obsolete. `oldest` is the oldest segment that the log still needs, as recorded in the
    /// header of a durable batch.
    pub(crate) fn delete_if_obsolete(
        &self,
        disk: &dyn Disk,
        oldest: SegmentId,
    ) -> Result<(), Error> {
        let is_obsolete = |repair: &Repair| repair.segment < oldest.0;
        if self.list.is_empty() || !self.list.iter().all(is_obsolete) {
            return Ok(());
        }
        disk.remove(NAME)
            .and_then(|()| disk.sync_dir())
            .map_err(Error::io("removing REPAIR"))
    }

    /// Returns the loss of the newest hole that starts at this offset, if any.
    pub(crate) fn loss_at(&self, segment: SegmentId, offset: u64) -> Option<&Loss> {
        let holes = self.list.iter().flat_map(|repair| &repair.holes);
        let mut here = holes.filter(|hole| (hole.segment, hole.offset) == (segment.0, offset));
        here.next_back().map(|hole| &hole.loss)
    }

    /// Returns whether a hole covers this offset, at which a verification of the log has found a problem. A hole's end counts as
    /// covered, because a verification reports missing batches at the first batch after them.
    pub(crate) fn covers(&self, segment: SegmentId, offset: u64) -> bool {
        let mut holes = self.list.iter().flat_map(|repair| &repair.holes);
        holes.any(|hole| {
            let is_covered = match hole.loss {
                Loss::Bytes { end, .. } => (hole.offset..=end).contains(&offset),
                Loss::Blocks { .. } => offset == hole.offset,
            };
            hole.segment == segment.0 && is_covered
        })
    }

    /// Returns the sequence number of the last batch at the time of the latest repair, or 0. All batches up to it were durable.
    pub(crate) fn through(&self) -> u64 {
        self.list.last().map_or(0, |repair| repair.through)
    }

    /// Returns the oldest needed segment at the time of the latest repair.
    pub(crate) fn oldest(&self) -> SegmentId {
        SegmentId(self.list.last().map_or(0, |repair| repair.oldest))
    }
}
