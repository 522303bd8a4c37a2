//! Repairs the log of a stopped node, so that the node can start with its intact groups.
//!
//! The log holds the entries of all groups in a sequence of *segment* files. [`plan_repair`] lists the *affected* groups, which may
//! have lost data. The operator confirms that list by passing it to [`repair`], which *quarantines* those groups: it discards their
//! entries, and each of these replicas must get its data back from the other members.
//!
//! A repair has three steps:
//!
//! 1. It finds the corrupt regions of all segments, the *holes*.
//! 2. It scans the log without the holes, and finds the groups that it cannot prove intact.
//! 3. It saves a durable copy of each corrupt segment. It then records the holes and the quarantined groups in the file `REPAIR`,
//!    with one atomic rename. Later scans of the log read that file, and skip the holes.
//!
//! A segment consists of *batches*, one for each write, with rising sequence numbers. A batch has a header, blocks of entries, and a list
//! of *items* that describe each group's changes. A batch is *lost* if its header or its item list is corrupt.
//!
//! A group is affected in each of these cases:
//!
//! - A block of entries is corrupt, and the group still needs that block.
//! - A batch is lost. Even its group ids may be wrong, so it may have changed any group. A group is exempt only if all its current data
//!   comes from later batches, and one of those has appended to its log.
//! - The group's entries have a gap.
//! - The group's *description* is missing. That is the metadata that the Raft engine stores for the group, such as its membership.
//!
//! The repair changes nothing until this analysis is complete, and it deletes no file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bytes::Bytes;
use multiraft_engine::types::GroupId;
use serde::Serialize;

use crate::damage::{DamagedRegion, Evidence, Walk};
use crate::directory;
use crate::disk::{Access, Disk, FsDisk};
use crate::error::Error;
use crate::index::{Index, Span};
use crate::inspect::Problem;
use crate::recover::{IndexFileUse, Scanner};
use crate::repair_file::{Loss, QuarantinedGroup, Repair, Repairs};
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

/// A callback that returns the new description of a quarantined group, given the group's last readable description, if any.
pub type Describe<'a> = &'a dyn Fn(GroupId, Option<&[u8]>) -> Bytes;

/// Finds the corruption in a stopped node's log, without changing anything.
///
/// # Errors
/// [`Error::Locked`] while a node runs, [`Error::MissingSegment`], and I/O errors. Corruption is reported in the plan.
pub fn plan_repair(dir: &Path) -> Result<RepairPlan, Error> {
    let (_lock, _, incarnation) = directory::open_existing(dir)?;
    let disk = FsDisk::new(dir, Access::ReadOnly);
    Ok(Survey::new(&disk, incarnation, Access::ReadOnly)?.plan())
}

/// Copies the corrupt segments into the directory `copies`, which it creates, and quarantines `groups`. The log then opens with
/// all other groups. An intact log is left unchanged. The repair is atomic across a crash, and calling again is safe.
///
/// Afterwards, the log holds only two things for a quarantined group: the description that `describe` returns, and the newest
/// readable term and vote.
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
    let (_lock, _, incarnation) = directory::open_existing(dir)?;
    let disk = FsDisk::new(dir, Access::ReadWrite);
    let survey = Survey::new(&disk, incarnation, Access::ReadWrite)?;
    survey.check(groups)?;
    if !survey.regions.is_empty() {
        directory::create_dir(copies).map_err(Error::io("making the directory for copies"))?;
        let copies = FsDisk::new(copies, Access::ReadWrite);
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
    /// Analyses the log on `disk`. `incarnation` is the log's random id.
    pub(crate) fn new(disk: &'a dyn Disk, incarnation: u64, access: Access) -> Result<Self, Error> {
        let scanner = Scanner {
            disk,
            incarnation,
            access,
            index_files: IndexFileUse::Ignored,
        };
        let earlier_repairs = Repairs::load(disk, incarnation)?;
        // The walk reads all segments, and finds the holes that no earlier repair has recorded.
        let findings = Walk::new(&scanner, &earlier_repairs)?.run()?;
        // The scan rebuilds the index of the groups' data. A provisional repair, which is never stored, makes it skip the new holes.
        let mut repairs = earlier_repairs.clone();
        let provisional = Repair {
            through: findings.end, // the sequence number of the log's last batch
            segment: 0,            // the segment of that batch, which this scan does not need
            oldest: findings.oldest.0,
            holes: findings
                .regions
                .iter()
                .map(|region| region.hole.clone())
                .collect(),
            groups: Vec::new(),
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
        survey.classify_groups(&findings.evidence, &findings.batches_with_corrupt_blocks);
        Ok(survey)
    }

    /// Classifies each group as intact or affected.
    ///
    /// - `evidence` has, for each group, the last readable batches that appended to it and that removed it.
    /// - `batches_with_corrupt_blocks` maps (segment id, offset) to the sequence number, for each batch with corrupt blocks.
    fn classify_groups(
        &mut self,
        evidence: &BTreeMap<GroupId, Evidence>,
        batches_with_corrupt_blocks: &BTreeMap<(u64, u64), u64>,
    ) {
        // A hole covers either whole batches (`Loss::Bytes`), or some blocks of one batch (`Loss::Blocks`). `next_sequence` is the first
        // batch after the hole. Only the newest lost batch matters: data that is newer than it is also newer than all other lost ones.
        let last_batch_of_each_hole =
            self.regions
                .iter()
                .filter_map(|region| match region.hole.loss {
                    Loss::Bytes { next_sequence, .. } => Some(next_sequence - 1),
                    Loss::Blocks { .. } => None,
                });
        let last_lost_batch = last_batch_of_each_hole.max();
        // The corrupt blocks, each as its batch's sequence number and its offset in that batch.
        let mut corrupt_blocks = BTreeSet::new();
        for DamagedRegion { hole, .. } in &self.regions {
            if let Loss::Blocks { offsets } = &hole.loss {
                let sequence = batches_with_corrupt_blocks[&(hole.segment, hole.offset)];
                corrupt_blocks.extend(offsets.iter().map(|&offset| (sequence, offset)));
            }
        }
        for (id, group) in self.index.groups_from(GroupId(0)) {
            let last_append_batch = evidence.get(&id).map_or(0, |seen| seen.appended_in);
            // All current data of the group must be newer than the lost batch. That batch may also have appended or truncated entries,
            // so only a later append shows where the group's log ends.
            let is_unaffected_by =
                |lost_batch| group.is_newer_than(lost_batch) && last_append_batch > lost_batch;
            // A span is a run of the group's entries that lies in one block, and `span.at` locates that block.
            let is_in_corrupt_block = |span: &Span| {
                let at = (span.at.sequence, span.at.offset);
                corrupt_blocks.contains(&at)
            };
            let is_intact = last_lost_batch.is_none_or(is_unaffected_by)
                && !group.spans().any(is_in_corrupt_block)
                && group.gap().is_none()
                && !group.state.meta.is_empty(); // `meta` is the description
            let set = if is_intact {
                &mut self.intact
            } else {
                &mut self.affected
            };
            set.insert(id);
        }
        // The remains of a lost batch may name groups that are not in the index. Such a group is affected too, unless it was removed
        // after the last lost batch. A region that lists no corrupt blocks consists of lost batches.
        let lost_regions = self
            .regions
            .iter()
            .filter(|region| region.damage.blocks.is_empty());
        for id in lost_regions.flat_map(|region| &region.damage.groups) {
            let removal_batch = evidence.get(id).map_or(0, |seen| seen.removed_in);
            let is_removed_later = last_lost_batch.is_some_and(|lost| lost < removal_batch);
            if self.index.group(*id).is_none() && !is_removed_later {
                self.affected.insert(*id);
            }
        }
    }

    /// Whether whole batches are lost. They may have held the only items of a group.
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
            let hard_state = state.map(|state| state.hard_state).unwrap_or_default();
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
        repairs.store(disk, self.scanner.incarnation)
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
