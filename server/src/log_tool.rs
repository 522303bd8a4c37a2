//! Runs `log inspect`, `log verify` and `log dump`, which read the Raft log of a stopped node.
//!
//! All groups share the log, which consists of segment files. A batch is one durable write, and a block holds the entries of one
//! group in a batch. Entries are live while their group still needs them. A group pins a segment if its live entries keep that
//! segment from being deleted.

use comfy_table::Table;
use comfy_table::presets::UTF8_HORIZONTAL_ONLY;
use indicatif::HumanBytes;
use multiraft_engine::block::{Block, Entry, EntryKind};
use multiraft_engine::traits::StoredGroup;
use multiraft_engine::types::{GroupId, Index};
use multiraft_logdb::{Report, StoppedLog, VerifyReport, inspect, verify};
use serde::Serialize;

use crate::cli::table::fitted;
use crate::cli::{
    Failure, LogArgs, LogCommand, LogDirArgs, LogDumpArgs, escape, print_line, print_message,
};
use crate::log_files::{log_dir, print_json, problem_text};
use crate::log_repair;

/// The number of bytes of entries that `log dump` reads at a time.
const DUMP_READ_BYTES: usize = 1 << 20;
/// Upper bound for the payload bytes in a line of text. The JSON output has the whole payload.
const MAX_PRINTED_BYTES: usize = 64;

/// Runs a subcommand of `multiraft log`.
pub(crate) fn run(args: LogArgs) -> Result<(), Failure> {
    match args.command {
        LogCommand::Inspect(LogDirArgs { dir, json }) => {
            let report = inspect(&log_dir(&dir));
            let report = report.map_err(|error| Failure::node("log inspect", error))?;
            if json {
                print_json(&report)
            } else {
                print_message(&tables(&report))
            }
        }
        LogCommand::Repair(args) => log_repair::run(&args),
        LogCommand::Verify(LogDirArgs { dir, json }) => {
            let report = verify(&log_dir(&dir));
            let report = report.map_err(|error| Failure::node("log verify", error))?;
            if json {
                print_json(&report)?;
            } else {
                print_message(&verify_report_text(&report))?;
            }
            match report.problems.len() {
                0 => Ok(()),
                problems => Err(Failure::LogDamaged { problems }),
            }
        }
        LogCommand::Dump(args) => dump(&args),
    }
}

/// One log entry in the JSON output of `log dump`.
#[derive(Serialize)]
struct DumpedEntry {
    group: u32,
    index: u64,
    term: u64,
    kind: &'static str,
    payload_bytes: usize,
    payload_hex: String,
}

fn dump(args: &LogDumpArgs) -> Result<(), Failure> {
    let failed = |error| Failure::node("log dump", error);
    let log = StoppedLog::open(&log_dir(&args.log.dir)).map_err(failed)?;
    let is_selected =
        |stored: &&StoredGroup| args.group.is_none_or(|group| group == stored.group.0);
    let groups: Vec<&StoredGroup> = log.groups().iter().filter(is_selected).collect();
    if let (Some(group), []) = (args.group, groups.as_slice()) {
        let message =
            format!("group {group} is not in this log; `multiraft log inspect` lists them");
        let what = "log dump";
        return Err(Failure::Refused { what, message });
    }
    for stored in groups {
        // Each item of `terms` describes consecutive entries of one term.
        let first = stored.terms.first().map(|&(first_index, _, _)| first_index);
        let last = stored.terms.last().map(|&(_, last_index, _)| last_index);
        let mut next = args.from.map(Index).or(first).unwrap_or(Index(1));
        let Some(to) = args.to.map(Index).or(last) else {
            continue; // the group has no entries
        };
        while next <= to {
            let blocks = log.read(stored.group, next, to, DUMP_READ_BYTES);
            let blocks = blocks.map_err(|error| Failure::node("log dump", error))?;
            for entry in blocks.iter().flat_map(Block::entries) {
                print_entry(stored.group, &entry, args.log.json)?;
                next = entry.index.next();
            }
        }
    }
    Ok(())
}

fn print_entry(group: GroupId, entry: &Entry, json: bool) -> Result<(), Failure> {
    let kind = match entry.kind {
        EntryKind::Normal => "normal",
        EntryKind::Noop => "noop",
        EntryKind::ConfChange => "conf-change",
    };
    let payload = &entry.payload;
    if json {
        return print_json(&DumpedEntry {
            group: group.0,
            index: entry.index.0,
            term: entry.term.0,
            kind,
            payload_bytes: payload.len(),
            payload_hex: format!("{payload:x}"),
        });
    }
    let payload_text = escape(&payload[..payload.len().min(MAX_PRINTED_BYTES)]);
    let ellipsis = if payload.len() > MAX_PRINTED_BYTES {
        "…"
    } else {
        ""
    };
    print_line(&format!(
        "group {group} index {} term {} {kind} {} bytes: {payload_text}{ellipsis}",
        entry.index,
        entry.term,
        payload.len()
    ))
}

fn verify_report_text(report: &VerifyReport) -> String {
    let mut lines = vec![format!(
        "checked {} bytes: {} batches, {} entry blocks in {} segments; no batch is in {} more bytes",
        report.bytes, report.batches, report.blocks, report.segments, report.unused_bytes
    )];
    for problem in &report.problems {
        lines.push(format!("damaged: {}", problem_text(problem)));
    }
    // `log repair` has already abandoned these damaged parts, so no live data depends on them.
    for problem in &report.given_up {
        lines.push(format!("given up by a repair: {}", problem_text(problem)));
    }
    // A torn tail is an incomplete last write, as a crash leaves it. It does not count as damage.
    if let Some(torn) = &report.torn_tail {
        lines.push(format!(
            "torn tail, which the next start cuts off: {}",
            problem_text(torn)
        ));
    }
    if report.problems.is_empty() {
        lines.push("ok: no damage".to_owned());
    }
    lines.join("\n")
}

/// Renders the output of `log inspect`: a table of the segments, and a table of the groups.
fn tables(report: &Report) -> String {
    let mut segments = Table::new();
    segments.load_style(UTF8_HORIZONTAL_ONLY);
    segments.set_header([
        "SEGMENT",
        "BYTES",
        "USED",
        "LIVE",
        "BATCHES",
        "GROUPS",
        "PINNED MOST BY",
    ]);
    for segment in &report.segments {
        let batches = segment.batches as u64;
        let numbers = [
            segment.file_bytes,
            segment.used_bytes,
            segment.live_bytes,
            batches,
        ]
        .map(|number| number.to_string());
        let pin = segment.pinned_by.map_or_else(String::new, |pin| {
            format!("group {}: {}", pin.group, HumanBytes(pin.bytes))
        });
        let row = std::iter::once(segment.id.to_string()).chain(numbers);
        segments.add_row(row.chain([segment.groups.to_string(), pin]));
    }
    let mut groups = Table::new();
    groups.load_style(UTF8_HORIZONTAL_ONLY);
    groups.set_header([
        "GROUP",
        "FIRST",
        "LAST",
        "TERM",
        "VOTE",
        "COMMIT",
        "LIVE",
        "OLDEST SEGMENT",
        "ENTRIES BY TERM",
    ]);
    for group in &report.groups {
        let term_ranges: Vec<String> = group
            .terms
            .iter()
            .map(|(first, last, term)| format!("{first}–{last}: {term}"))
            .collect();
        let numbers = [
            u64::from(group.group),
            group.first,
            group.last,
            group.term,
            u64::from(group.vote),
            group.commit,
            group.live_bytes,
        ];
        let oldest = group
            .oldest_segment
            .map_or_else(String::new, |id| id.to_string());
        groups.add_row(
            numbers
                .map(|number| number.to_string())
                .into_iter()
                .chain([oldest, term_ranges.join(", ")]),
        );
    }
    // `fitted` hides the named columns if the terminal is too narrow.
    let segments = fitted(segments, &["BATCHES", "USED"]);
    let groups = fitted(groups, &["OLDEST SEGMENT", "VOTE", "LIVE"]);
    format!("{segments}\n\n{groups}")
}
