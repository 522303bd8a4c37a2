//! Repairs the log of a stopped node, so that the node can start with its intact groups.
//!
//! The log holds the entries of all groups in a sequence of *segment* files. A segment consists of *batches*, one for each write, with
//! rising sequence numbers. Corruption may destroy only some entries of a batch, or make the whole batch unreadable (*lost*).
//!
//! [`plan_repair`] lists the *affected* groups, which may have lost data. The operator confirms that list by passing it to [`repair`],
//! which *quarantines* those groups: it discards their entries, and each of these replicas must get its data back from the other members.
//!
//! A repair has three steps:
//!
//! 1. It finds the corrupt regions of all segments, the *holes* ([`crate::damage`]).
//! 2. It scans the log, skipping the holes, and finds the groups that it cannot prove intact ([`classify`]).
//! 3. It saves a durable copy of each corrupt segment. It then records the holes and the quarantined groups in the file `REPAIR`,
//!    with one atomic rename. Later scans of the log read that file, and skip the holes.
//!
//! The repair changes nothing until the first two steps are complete, and it deletes no file.

mod classify;

use std::collections::BTreeSet;
use std::path::Path;

use bytes::Bytes;
use multiraft_engine::types::GroupId;
use serde::Serialize;

use crate::damage::{DamagedRegion, Walk};
use crate::directory;
use crate::disk::{Access, Disk, FsDisk};
use crate::error::Error;
use crate::index::Index;
use crate::inspect::Problem;
use crate::recover::{IndexFileUse, Scanner};
use crate::repair_file::{Loss, QuarantinedGroup, Repair, Repairs};
use crate::seeds::Seeds;
use crate::segment::SegmentId;

/// Bytes copied at a time.
const COPY_BYTES: u64 = 1 << 20;

/// The corruption in a log, and the groups that a repair would quarantine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct RepairPlan {
    /// The corrupt regions in log order, or none if the log needs no repair. Their group ids are read from bytes that
    /// may themselves be corrupt.
    pub problems: Vec<Problem>,
    /// The ids of the affected groups, which may have lost data. All of them have to be quarantined.
    pub hurt: Vec<u32>,
    /// The ids of the intact groups.
    pub whole: Vec<u32>,
    /// Whether a group may be missing from both `hurt` and `whole`, because all its data may have been in lost batches.
    pub may_hide_groups: bool,
    /// The corrupt segments, whose files a repair copies.
    pub segments: Vec<SegmentId>,
}

/// A callback that returns the new *description* of a quarantined group, given the group's last readable one, if any. A description is
/// the metadata that the engine stores for a group, such as its membership. The log does not interpret it.
pub type Describe<'a> = &'a dyn Fn(GroupId, Option<&[u8]>) -> Bytes;

/// Finds the corruption in a stopped node's log, without changing anything.
///
/// # Errors
/// [`Error::Locked`] while a node runs, [`Error::MissingSegment`], and I/O errors. Corruption is reported in the plan.
pub fn plan_repair(dir: &Path) -> Result<RepairPlan, Error> {
    let (_lock, _, seeds) = directory::open_existing(dir)?;
    let disk = FsDisk::new(dir, Access::ReadOnly);
    Ok(Survey::new(&disk, seeds, Access::ReadOnly)?.plan())
}

/// Copies the corrupt segments into the directory `copies`, which it creates, and quarantines `groups`. The log then opens with
/// all other groups. An intact log is left unchanged.
///
/// The repair is atomic across a crash. A retry needs a new `copies` directory: an existing copy is never overwritten, so the call
/// fails if the earlier attempt has left one there.
///
/// Afterwards, the log holds only two things for a quarantined group: the description that `describe` returns, and the newest
/// readable term and vote. The newest readable node record stays. If a header or items are lost, the log reports that the node
/// [may have forgotten](multiraft_engine::traits::StoredNode::may_have_forgotten) writes.
///
/// # Errors
/// - The errors of [`plan_repair`].
/// - [`Error::NotNamed`] if `groups` lacks an affected group ([`RepairPlan::hurt`]).
/// - [`Error::NotHurt`] if `groups` has a group that is not affected. A group that the log does not know is accepted, however, if
///   [`RepairPlan::may_hide_groups`] is set.
pub fn repair(
    dir: &Path,
    copies: &Path,
    groups: &BTreeSet<GroupId>,
    describe: Describe<'_>,
) -> Result<RepairPlan, Error> {
    let (_lock, _, seeds) = directory::open_existing(dir)?;
    let disk = FsDisk::new(dir, Access::ReadWrite);
    let survey = Survey::new(&disk, seeds, Access::ReadWrite)?;
    survey.check(groups)?;
    if !survey.regions.is_empty() {
        directory::create_dir(copies).map_err(Error::io("making the directory for copies"))?;
        let copies = FsDisk::new(copies, Access::ReadWrite);
        let last_file = survey.scanner.segment_ids()?.pop().unwrap_or_default();
        directory::raise_format(dir, last_file.next())?;
        survey.repair(&copies, groups, describe)?;
    }
    Ok(survey.plan())
}

/// The analysis of a corrupt log: its corrupt regions, and which groups they affect. `RepairPlan` is its public summary.
pub(crate) struct Survey<'a> {
    scanner: Scanner<'a>,
    /// The earlier repairs of this log.
    earlier_repairs: Repairs,
    /// The corrupt regions that no earlier repair covers. Each becomes a hole.
    regions: Vec<DamagedRegion>,
    affected: BTreeSet<GroupId>,
    intact: BTreeSet<GroupId>,
    /// The location of each group's state and entries, as far as they are readable.
    index: Index,
    /// The sequence number of the log's last batch.
    last_sequence: u64,
    /// The segment that holds that batch.
    last_segment: SegmentId,
    /// The oldest segment that is still needed.
    oldest: SegmentId,
}

impl<'a> Survey<'a> {
    /// Analyses the log on `disk`.
    pub(crate) fn new(disk: &'a dyn Disk, seeds: Seeds, access: Access) -> Result<Self, Error> {
        let scanner = Scanner {
            disk,
            seeds,
            access,
            index_files: IndexFileUse::Ignored,
        };
        let earlier_repairs = Repairs::load(disk, seeds.incarnation)?;
        // The walk reads all segments, and finds the holes that no earlier repair has recorded.
        let findings = Walk::new(&scanner, &earlier_repairs)?.run()?;
        // The scan rebuilds the index of the groups' data, and skips the holes of the repairs that it is given. The new holes are therefore
        // passed as a provisional repair, which is never stored. `through` is the sequence number of the last batch that it covers.
        let mut repairs = earlier_repairs.clone();
        let provisional = Repair {
            through: findings.last_sequence,
            segment: 0, // the segment of batch `through`, which this scan does not need
            oldest: findings.oldest.0,
            holes: findings
                .regions
                .iter()
                .map(|region| region.hole.clone())
                .collect(),
            groups: Vec::new(),
            flags_node: false,
        };
        if !findings.regions.is_empty() {
            repairs.list.push(provisional);
        }
        let scan = scanner.scan_with(repairs)?;
        let last_segment = scan.table.iter().last().map_or(SegmentId(1), |s| s.id);
        let mut survey = Self {
            scanner,
            earlier_repairs,
            regions: findings.regions,
            affected: BTreeSet::new(),
            intact: BTreeSet::new(),
            index: scan.index,
            last_sequence: scan.last_sequence,
            last_segment,
            oldest: scan.oldest,
        };
        survey.classify_groups(&findings.evidence, &findings.corrupt_blocks);
        Ok(survey)
    }

    /// Returns whether a range of bytes is lost, rather than single blocks. The batches in it may have held all the data of a group.
    fn may_hide_groups(&self) -> bool {
        let loses_batches = |region: &DamagedRegion| matches!(region.hole.loss, Loss::Bytes { .. });
        self.regions.iter().any(loses_batches)
    }

    fn corrupt_segments(&self) -> BTreeSet<SegmentId> {
        let segments = self
            .regions
            .iter()
            .map(|region| SegmentId(region.hole.segment));
        segments.collect()
    }

    pub(crate) fn plan(&self) -> RepairPlan {
        let problem = |region: &DamagedRegion| Problem {
            segment: SegmentId(region.hole.segment),
            offset: region.hole.offset,
            what: region.damage.what.to_owned(),
            groups: region.damage.groups.iter().map(|group| group.0).collect(),
        };
        let ids = |groups: &BTreeSet<GroupId>| groups.iter().map(|group| group.0).collect();
        RepairPlan {
            problems: self.regions.iter().map(problem).collect(),
            hurt: ids(&self.affected),
            whole: ids(&self.intact),
            may_hide_groups: self.may_hide_groups(),
            segments: self.corrupt_segments().into_iter().collect(),
        }
    }

    /// Checks that `groups` has all affected groups and no others. An extra group is accepted in two cases:
    ///
    /// - The log has no corrupt region, so that the repair does nothing.
    /// - The log does not know the group, but a lost batch may have held it.
    pub(crate) fn check(&self, groups: &BTreeSet<GroupId>) -> Result<(), Error> {
        let missing: Vec<_> = self.affected.difference(groups).copied().collect();
        if !missing.is_empty() {
            return Err(Error::NotNamed { groups: missing });
        }
        let may_be_hidden =
            |id: &GroupId| self.index.group(*id).is_none() && self.may_hide_groups();
        let extra = groups.difference(&self.affected).copied();
        let extra: Vec<_> = extra.filter(|id| !may_be_hidden(id)).collect();
        if extra.is_empty() || self.regions.is_empty() {
            Ok(())
        } else {
            Err(Error::NotHurt { groups: extra })
        }
    }

    /// Copies the corrupt segments, and then writes the repair file.
    pub(crate) fn repair(
        &self,
        copies: &dyn Disk,
        groups: &BTreeSet<GroupId>,
        describe: Describe<'_>,
    ) -> Result<(), Error> {
        let quarantine = |id: &GroupId| {
            let state = self.index.group(*id).map(|group| &group.state);
            let last_description = state
                .map(|state| &*state.meta)
                .filter(|meta| !meta.is_empty());
            let hard_state = state.map_or_default(|state| state.hard_state);
            QuarantinedGroup::new(*id, &describe(*id, last_description), hard_state)
        };
        let mut repairs = self.earlier_repairs.clone();
        repairs.list.push(Repair {
            through: self.last_sequence,
            segment: self.last_segment.0,
            oldest: self.oldest.0,
            holes: self
                .regions
                .iter()
                .map(|region| region.hole.clone())
                .collect(),
            groups: groups.iter().map(quarantine).collect(),
            flags_node: self.may_hide_groups(),
        });
        // Before anything is written, a trial scan checks that the repaired log has no gaps.
        let repaired = self.scanner.scan_with(repairs.clone())?;
        let gap = repaired.index.check_gapless();
        gap.map_err(|(group, index)| Error::Gap { group, index })?;
        let disk = self.scanner.disk;
        for segment in self.corrupt_segments() {
            copy(disk, copies, &segment.file_name())
                .map_err(Error::io("copying a damaged segment"))?;
        }
        copies
            .sync_dir()
            .map_err(Error::io("copying a damaged segment"))?;
        repairs.store(disk, self.scanner.seeds.incarnation)
    }
}

fn copy(from: &dyn Disk, to: &dyn Disk, name: &str) -> std::io::Result<()> {
    let source = from.open(name)?;
    let target = to.create_growing(name)?;
    let length = source.len()?;
    let mut at = 0;
    while at < length {
        let count = COPY_BYTES.min(length - at);
        let mut chunk = vec![0; usize::try_from(count).expect("a MiB at most")];
        source.read_exact_at(&mut chunk, at)?;
        target.write_all_at(&chunk, at)?;
        at += count;
    }
    target.sync_data()
}
