//! The names of the objects in a backup bucket. They are relative to the cluster's folder.
//!
//! The bucket holds three kinds of objects. The numbers in the last path segment have 20 digits, so names sort numerically. A name
//! of any other form is ignored.
//!
//! # A group's data (`Piece`)
//! ```text
//! groups/ID/TIMELINE/base/REVISION-INDEX-COMPACTED-TIME
//! groups/ID/TIMELINE/slice/REVISION-INDEX-AFTER-TIME
//! ```
//! - A *base* is a full copy of a group. It has no history before the revision `COMPACTED`.
//! - A *slice* is an incremental upload. It has the changes after the revision `AFTER`.
//! - `REVISION` and `INDEX` are the key-value revision and the log index at which the object ends.
//! - A *timeline* is one branch of a group's history. A new timeline begins when the group loses writes that the bucket already has.
//!
//! # The directory's records (`RecordsName`)
//! ```text
//! records/GENERATION-REVISION-TERM-TIME
//! ```
//! The *directory* is the cluster's metadata group. `GENERATION` packs two counters:
//! - The lower 16 bits are the *generation*, which rises with each recovery of the directory.
//! - The upper 16 bits are the records' timeline, which rises when the directory loses records that the bucket already has.
//!
//! A later timeline thus sorts last.
//!
//! # A node's heartbeat (`HeartbeatName`)
//! ```text
//! nodes/NODE-SLOT
//! ```
//! A *heartbeat* is a node's periodic progress report.

use std::fmt::{self, Display};

use multiraft_engine::raft::recovery::TERM_LEAP;

use crate::time::Time;

/// The name of an object.
pub trait Name: Display + Copy + Ord {
    /// Reverses `Display`. Returns `None` if the text is no name of this kind.
    fn parse(text: &str) -> Option<Self>;
}

/// One history of a group. A forced recovery from a lost quorum, or a rollback of the disks to earlier copies, makes the group reuse
/// revisions. Each such event therefore begins another timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timeline {
    /// The group's id.
    pub group: u32,
    /// The timeline's number. A later timeline of the group has a higher one.
    pub number: u64,
}

impl Timeline {
    /// Returns the lowest timeline that a group can have in this term.
    ///
    /// Each forced recovery raises the term by the large step `TERM_LEAP`, so the term shows the number of recoveries. It does not show
    /// rollbacks of the disks, after which the actual timeline may be higher.
    pub fn of_term(group: u32, term: u64) -> Self {
        Self {
            group,
            number: term / TERM_LEAP,
        }
    }

    pub(crate) fn folder(self, kind: Kind) -> String {
        let kind = match kind {
            Kind::Slice => "slice",
            Kind::Base => "base",
        };
        format!("{}/{}/{kind}", group_folder(self.group), self.number)
    }
}

pub(crate) const RECORDS: &str = "records";
pub(crate) const HEARTBEATS: &str = "nodes";
pub(crate) const GROUPS: &str = "groups";

pub(crate) fn group_folder(group: u32) -> String {
    format!("{GROUPS}/{group}")
}

/// An incremental upload (slice) or a full copy (base). A base sorts after the slice that ends at the same log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The changes since the previous object of the chain.
    Slice,
    /// The group's whole state.
    Base,
}

/// The name of a base or a slice. Names sort in the order of the group's history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Piece {
    /// The timeline to which the object belongs.
    pub timeline: Timeline,
    /// The newest revision that the content includes.
    pub revision: i64,
    /// The index of the last log entry that the content includes.
    pub index: u64,
    /// Whether the object is a base or a slice.
    pub kind: Kind,
    /// The writer's time, just after it read the content.
    pub time: Time,
    /// For a slice, the revision after which its changes begin. For a base, the revision at which it is compacted.
    pub from: i64,
}

impl Piece {
    /// Returns the revision and the log index at which the object ends.
    pub fn end(&self) -> (i64, u64) {
        (self.revision, self.index)
    }

    /// Whether the object is a full copy.
    pub fn is_base(&self) -> bool {
        self.kind == Kind::Base
    }
}

/// Parses exactly `COUNT` numbers that are separated by hyphens.
fn numbers<const COUNT: usize>(text: &str) -> Option<[u64; COUNT]> {
    let numbers: Option<Vec<u64>> = text.split('-').map(|number| number.parse().ok()).collect();
    numbers?.try_into().ok()
}

impl Name for Piece {
    fn parse(text: &str) -> Option<Self> {
        let [_, group, number, kind, file_name] =
            text.split('/').collect::<Vec<_>>().try_into().ok()?;
        let [revision, index, from, time] = numbers(file_name)?;
        let piece = Self {
            timeline: Timeline {
                group: group.parse().ok()?,
                number: number.parse().ok()?,
            },
            revision: revision.try_into().ok()?,
            index,
            kind: if kind == "base" {
                Kind::Base
            } else {
                Kind::Slice
            },
            time: Time(time),
            from: from.try_into().ok()?,
        };
        // The revision must be positive and at least `from`. Only the canonical spelling of a name is accepted.
        ((piece.from.max(1)..i64::MAX).contains(&piece.revision) && piece.to_string() == text)
            .then_some(piece)
    }
}

impl Display for Piece {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            revision,
            index,
            from,
            time: Time(time),
            ..
        } = self;
        write!(
            f,
            "{}/{revision:020}-{index:020}-{from:020}-{time:020}",
            self.timeline.folder(self.kind)
        )
    }
}

/// The version of the directory's records: `((generation, revision), term of the directory's leader)`.
pub type RecordsPosition = ((u32, u64), u64);

/// The number of bits for the generation. 16 bits suffice, because each generation needs its own group id, and only a small range of ids is
/// reserved for the directory.
const GENERATION_BITS: u32 = 16;

/// The name of an object with all records of the directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordsName {
    /// The version of the records. Its first number has the timeline in its upper bits, and the generation in its lower bits.
    pub position: RecordsPosition,
    /// The writer's time.
    pub time: Time,
}

impl RecordsName {
    pub(crate) fn new(
        timeline: u32,
        ((generation, revision), term): RecordsPosition,
        time: Time,
    ) -> Self {
        let position = (((timeline << GENERATION_BITS) | generation, revision), term);
        Self { position, time }
    }

    /// Returns the timeline: the number of times that the directory has lost records which the bucket already had.
    pub fn timeline(self) -> u32 {
        let ((timeline_and_generation, _), _) = self.position;
        timeline_and_generation >> GENERATION_BITS
    }

    /// Returns the version as the directory counts it, without the timeline.
    pub fn in_directory(self) -> RecordsPosition {
        let ((timeline_and_generation, revision), term) = self.position;
        let generation = timeline_and_generation % (1 << GENERATION_BITS);
        ((generation, revision), term)
    }
}

impl Name for RecordsName {
    fn parse(text: &str) -> Option<Self> {
        let [timeline_and_generation, revision, term, time] = numbers(text.split_once('/')?.1)?;
        let name = Self {
            position: ((timeline_and_generation.try_into().ok()?, revision), term),
            time: Time(time),
        };
        (name.to_string() == text).then_some(name)
    }
}

impl Display for RecordsName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (((timeline_and_generation, revision), term), Time(time)) = (self.position, self.time);
        write!(
            f,
            "{RECORDS}/{timeline_and_generation:020}-{revision:020}-{term:020}-{time:020}"
        )
    }
}

/// The name of a heartbeat. A node overwrites its two slots in turn, so one of them is always intact.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HeartbeatName {
    /// The writer's node id.
    pub node: u32,
    /// Which of the node's two objects this is: `false` for slot 0, and `true` for slot 1.
    pub slot: bool,
}

impl Name for HeartbeatName {
    fn parse(text: &str) -> Option<Self> {
        let [node, slot] = numbers(text.split_once('/')?.1)?;
        let (node, slot) = (node.try_into().ok()?, slot == 1);
        Some(Self { node, slot }).filter(|name| name.to_string() == text)
    }
}

impl Display for HeartbeatName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (node, slot) = (self.node, u8::from(self.slot));
        write!(f, "{HEARTBEATS}/{node:020}-{slot:020}")
    }
}

/// An entry of a listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listed<N = Piece> {
    /// The object's name.
    pub name: N,
    /// The object's size in the bucket.
    pub bytes: u64,
    /// The time of the upload, by the bucket's clock.
    pub stored: Time,
}
