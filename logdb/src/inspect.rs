//! Read-only inspection and verification of a stopped node's log. Both fail while a running node has locked the log.
//!
//! The log consists of *segment* files, which hold numbered *batches*. A batch holds *items*, each of which is one change of a
//! group, such as appended entries or a new hard state (term, vote and commit index). An item is *live* until a later one
//! supersedes it. Each batch starts at a page boundary, and is padded with zeros to whole pages.

use std::collections::BTreeMap;
use std::path::Path;

use multiraft_engine::traits::StoredGroup;
use multiraft_engine::types::{GroupId, NodeId};
use serde::Serialize;

use crate::directory;
use crate::disk::{Access, Disk, FsDisk};
use crate::error::Error;
use crate::format::{PAGE_BYTES, Record};
use crate::index::Group;
use crate::recover::{IndexFileUse, Scanner};
use crate::repair_file::Repairs;
use crate::reserve::spare_number;
use crate::seeds::Seeds;
use crate::segment::{Segment, SegmentId};
use crate::segment_reader::SegmentReader;

/// A summary of a log's contents, from [`inspect`].
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// The id of the log's cluster.
    pub cluster_id: u64,
    /// The id of the log's node.
    pub node: u32,
    /// The random id of the log's directory.
    pub incarnation: u64,
    /// The sequence number of the last batch, or 0 if there is none.
    pub last_sequence: u64,
    /// The segments in use, oldest first.
    pub segments: Vec<SegmentReport>,
    /// The number of files without data: unused segments, and spare files that are kept for future segments.
    pub empty_files: usize,
    /// The groups, in order of their ids.
    pub groups: Vec<GroupReport>,
}

/// A summary of one segment.
#[derive(Debug, Clone, Serialize)]
pub struct SegmentReport {
    /// The segment's id.
    pub id: SegmentId,
    /// Length of the file.
    pub file_bytes: u64,
    /// The bytes from the start of the file to the end of its last batch.
    pub used_bytes: u64,
    /// The bytes of the segment's live items.
    pub live_bytes: u64,
    /// The number of batches.
    pub batches: usize,
    /// The number of groups with live items in the segment.
    pub groups: usize,
    /// The group with the most live bytes in the segment. Live items keep the whole segment, and all later ones, from being freed.
    pub pinned_by: Option<Pin>,
}

/// A group's live data in a segment, which keeps that segment from being freed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Pin {
    /// The group.
    pub group: u32,
    /// The bytes of the group's live items in the segment.
    pub bytes: u64,
}

/// A summary of one group.
#[derive(Debug, Clone, Serialize)]
pub struct GroupReport {
    /// The group's id.
    pub group: u32,
    /// The size of the metadata that the engine stores for the group, such as its membership.
    pub meta_bytes: usize,
    /// The newest term it has seen.
    pub term: u64,
    /// Its vote in that term; 0 for none.
    pub vote: u32,
    /// Its commit index, as last written.
    pub commit: u64,
    /// Index and term of the entry that was compacted last.
    pub compacted: (u64, u64),
    /// Its first entry; 0 without entries.
    pub first: u64,
    /// Its last entry; 0 without entries.
    pub last: u64,
    /// The bytes of its live items in all segments.
    pub live_bytes: u64,
    /// The oldest segment that it needs.
    pub oldest_segment: Option<SegmentId>,
    /// The first index, last index and term of each run of entries that have the same term.
    pub terms: Vec<(u64, u64, u64)>,
}

/// The result of [`verify`].
#[derive(Debug, Clone, Default, Serialize)]
pub struct VerifyReport {
    /// The number of segment files checked.
    pub segments: usize,
    /// The number of valid batches.
    pub batches: u64,
    /// The number of blocks (encoded runs of entries) in valid batches.
    pub blocks: u64,
    /// The total size of the valid batches.
    pub bytes: u64,
    /// The total size of the pages that neither belong to a valid batch nor have a batch header. Such a page was never written, for
    /// example.
    pub unused_bytes: u64,
    /// Corruption in data that was durable. Either the log does not open, or the affected entries cannot be read.
    pub problems: Vec<Problem>,
    /// Corruption that an earlier repair of the log has already dealt with, by giving up the data there. No live data depends on
    /// these bytes.
    pub given_up: Vec<Problem>,
    /// A batch that was being written when the node crashed. This is normal, and the next start discards it.
    pub torn_tail: Option<Problem>,
}

/// A location that fails verification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// The segment.
    pub segment: SegmentId,
    /// The offset in the segment, in bytes.
    pub offset: u64,
    /// A description of the problem.
    pub what: String,
    /// The affected groups, as far as the corrupt bytes identify them.
    pub groups: Vec<u32>,
}

/// Lists segments and groups.
///
/// # Errors
/// [`Error::Locked`] while a node runs. Also any error that would prevent a node's start, such as [`Error::Corrupt`].
pub fn inspect(dir: &Path) -> Result<Report, Error> {
    let (_lock, identity, seeds) = directory::open_existing(dir)?;
    let disk = FsDisk::new(dir, Access::ReadOnly);
    let scanner = scanner(&disk, seeds);
    let scan = scanner.scan()?;
    let file_names = disk.list().map_err(Error::io("listing segments"))?;
    let is_segment_or_spare =
        |name: &str| SegmentId::from_file_name(name).is_some() || spare_number(name).is_some();
    let file_count = file_names
        .iter()
        .filter(|name| is_segment_or_spare(name))
        .count();
    let mut segments: Vec<_> = scan.table.iter().map(segment_report).collect();
    let last_sequences: Vec<u64> = scan.table.iter().map(Segment::last_sequence).collect();
    let mut groups = Vec::new();
    // Both sequences are in order of group id. `stored` has a group's Raft state, and `group` locates its items.
    let stored_groups = scan.index.stored_groups();
    for (stored, (_, group)) in stored_groups.iter().zip(scan.index.groups_from(GroupId(0))) {
        let by_segment = live_bytes_by_segment(group, &last_sequences);
        for (at, bytes) in &by_segment {
            count_live_group(&mut segments[*at], stored.group, *bytes);
        }
        groups.push(GroupReport {
            live_bytes: by_segment.values().sum(),
            oldest_segment: by_segment.keys().next().map(|at| segments[*at].id),
            ..group_report(stored)
        });
    }
    Ok(Report {
        cluster_id: identity.cluster_id,
        node: identity.node.get(),
        incarnation: seeds.incarnation,
        last_sequence: scan.last_sequence,
        empty_files: file_count - segments.len(),
        segments,
        groups,
    })
}

fn segment_report(segment: &Segment) -> SegmentReport {
    SegmentReport {
        id: segment.id,
        file_bytes: segment.file_bytes,
        used_bytes: segment.end,
        live_bytes: segment.live_bytes,
        batches: segment.batches(),
        groups: 0,
        pinned_by: None,
    }
}

/// Returns a group's live bytes in each segment, keyed by the segment's position in `last_sequences`. That list has the sequence
/// number of each segment's last batch, in ascending order.
fn live_bytes_by_segment(group: &Group, last_sequences: &[u64]) -> BTreeMap<usize, u64> {
    let mut by_segment = BTreeMap::new();
    for (sequence, bytes) in group.live_items() {
        let at = last_sequences.partition_point(|last| *last < sequence);
        *by_segment.entry(at).or_default() += bytes;
    }
    by_segment
}

/// Counts a group with `bytes` of live items in the segment, and makes it `pinned_by` if it has the most so far.
fn count_live_group(segment: &mut SegmentReport, group: GroupId, bytes: u64) {
    segment.groups += 1;
    if segment
        .pinned_by
        .is_none_or(|largest| largest.bytes < bytes)
    {
        let group = group.0;
        segment.pinned_by = Some(Pin { group, bytes });
    }
}

/// Returns a group's summary, except for `live_bytes` and `oldest_segment`, which the caller fills in.
fn group_report(stored: &StoredGroup) -> GroupReport {
    let terms = stored
        .terms
        .iter()
        .map(|(first, last, term)| (first.0, last.0, term.0));
    GroupReport {
        group: stored.group.0,
        meta_bytes: stored.meta.len(),
        term: stored.hard_state.term.0,
        vote: stored.hard_state.vote.map_or(0, NodeId::get),
        commit: stored.hard_state.commit.0,
        compacted: (stored.compacted.0.0, stored.compacted.1.0),
        first: stored.terms.first().map_or(0, |(first, _, _)| first.0),
        last: stored.terms.last().map_or(0, |(_, last, _)| last.0),
        live_bytes: 0,
        oldest_segment: None,
        terms: terms.collect(),
    }
}

/// Verifies every byte of every batch, and continues after corruption.
///
/// # Errors
/// [`Error::Locked`] while a node runs, and I/O errors. Corruption is not an error: the report lists it.
pub fn verify(dir: &Path) -> Result<VerifyReport, Error> {
    let (_lock, _, seeds) = directory::open_existing(dir)?;
    let disk = FsDisk::new(dir, Access::ReadOnly);
    let scanner = scanner(&disk, seeds);
    let mut verifier = Verifier::default();
    for id in scanner.segment_ids()? {
        match scanner.load(id) {
            Ok(reader) => {
                verifier.check_segment(&reader);
                reader.check_read()?; // an I/O error must not be reported as corruption
            }
            Err(error @ Error::WrongLength { bytes, .. }) => {
                verifier.report_wrong_length(id, bytes, &error);
            }
            Err(error) => return Err(error),
        }
    }
    let mut report = verifier.finish();
    // A repair of the log records the corrupt regions that it gives up. Problems in those regions are listed separately.
    let repairs = Repairs::load(&disk, seeds.incarnation)?;
    let is_repaired = |p: &mut Problem| repairs.covers(p.segment, p.offset);
    report.given_up = report.problems.extract_if(.., is_repaired).collect();
    // The checks above look at single batches. Only the scan that a node runs at its start also finds missing files, and gaps in
    // a group's entries.
    if report.problems.is_empty() {
        match scanner.scan() {
            Ok(_) => {}
            Err(error @ Error::Io { .. }) => return Err(error),
            // This error concerns the whole log, so its segment and offset are zero.
            Err(error) => report.problems.push(Problem {
                segment: SegmentId(0),
                offset: 0,
                what: error.to_string(),
                groups: Vec::new(),
            }),
        }
    }
    Ok(report)
}

/// Returns a read-only scanner that reads the segments themselves, instead of the index files that summarize them.
pub(crate) fn scanner(disk: &FsDisk, seeds: Seeds) -> Scanner<'_> {
    Scanner {
        disk,
        seeds,
        access: Access::ReadOnly,
        index_files: IndexFileUse::Ignored,
    }
}

/// The state of [`verify`] while it reads the segments in order.
#[derive(Default)]
struct Verifier {
    report: VerifyReport,
    /// Each batch's header records the newest batch that was durable when it was written. This is the highest such sequence number
    /// so far. Damage up to that batch is corruption, and cannot be an interrupted write.
    last_durable_sequence: u64,
    /// The sequence number of the last valid batch.
    last_sequence: Option<u64>,
    /// The invalid batches that have a valid header, with their sequence numbers. Each is either corrupt, or was being written
    /// during a crash (the torn tail). [`Self::finish`] decides which.
    suspects: Vec<(u64, Problem)>,
}

impl Verifier {
    /// Checks all pages of one segment.
    fn check_segment(&mut self, reader: &SegmentReader) {
        self.report.segments += 1;
        let mut offset = 0;
        while offset < reader.len() {
            offset += self.check_page(reader, offset);
        }
    }

    /// Reports a file of the wrong length as one problem, because lost batches cannot be distinguished from unused space. `offset`
    /// is the file's actual length.
    fn report_wrong_length(&mut self, segment: SegmentId, offset: u64, error: &Error) {
        self.report.segments += 1;
        self.report.problems.push(Problem {
            segment,
            offset,
            what: error.to_string(),
            groups: Vec::new(),
        });
    }

    /// Checks the batch that starts at this page, if any. Returns the number of bytes to advance.
    fn check_page(&mut self, reader: &SegmentReader, offset: u64) -> u64 {
        let Some(header) = reader.header_at(offset) else {
            self.report.unused_bytes += PAGE_BYTES.min(reader.len() - offset);
            return PAGE_BYTES;
        };
        self.last_durable_sequence = self.last_durable_sequence.max(header.synced_through);
        let problem = |what: &str, groups: Vec<u32>| Problem {
            segment: reader.generation.segment,
            offset,
            what: what.to_owned(),
            groups,
        };
        let batch = match reader.batch_at(offset) {
            Ok(batch) => batch,
            Err(damage) => {
                let groups = damage.groups.iter().map(|g| g.0).collect();
                let problem = problem(damage.what, groups);
                self.suspects.push((header.sequence, problem));
                return PAGE_BYTES;
            }
        };
        // A gap in the sequence numbers is reported only if no invalid batch has been found that could explain it.
        if self
            .last_sequence
            .is_some_and(|last| last + 1 < header.sequence)
            && self.suspects.is_empty()
        {
            let problem = problem("batches before this one are missing", Vec::new());
            self.report.problems.push(problem);
        }
        if !is_padding_zero(
            reader,
            offset,
            header.unpadded_bytes(),
            header.padded_bytes(),
        ) {
            let problem = problem("padding is not zero", Vec::new());
            self.report.problems.push(problem);
        }
        self.last_sequence = Some(header.sequence);
        self.report.batches += 1;
        self.report.bytes += header.padded_bytes();
        let blocks = batch.records.iter().filter(|r| is_block(r)).count();
        self.report.blocks += blocks as u64;
        header.padded_bytes()
    }

    /// Classifies each suspect as corruption or as the torn tail, and returns the report.
    fn finish(mut self) -> VerifyReport {
        for (sequence, problem) in self.suspects {
            if sequence <= self.last_durable_sequence {
                self.report.problems.push(problem);
            } else {
                self.report.torn_tail = Some(problem);
            }
        }
        self.report
    }
}

fn is_block(record: &Record) -> bool {
    record.item.block().is_some()
}

fn is_padding_zero(reader: &SegmentReader, offset: u64, unpadded: u64, padded: u64) -> bool {
    let to_usize = |at: u64| usize::try_from(at).expect("it is in memory");
    let batch = reader.view(offset, padded);
    let padding = batch.get(to_usize(unpadded)..to_usize(padded));
    padding.is_none_or(|padding| padding.iter().all(|byte| *byte == 0))
}
