//! Whether all that the clients of a group were told can be true.
//!
//! 1. The watchers' events make one history, and each watcher is told a part of it without gaps (`timeline`).
//! 2. No answer tells a lower revision than what was known when it was asked for (`order`).
//! 3. The model of the machine repeats the history, revision by revision: it makes the same events, and gives each answer
//!    that was given at that revision (`replay`).
//! 4. No lease ends before its time (`leases`).

mod leases;
mod order;
mod replay;
#[cfg(test)]
mod tests;
mod timeline;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use multiraft_kv::Refusal;
use multiraft_kv::command::Request;
use multiraft_proto::etcdserverpb::request_op::Request as Op;

use super::record::{Answer, Ask, Asked, Ending, History};
use super::show;
use replay::Replay;
use timeline::Timeline;

/// Revisions that are shown before and behind the one that a violation is about.
const SHOWN: i64 = 3;

/// What a judge has looked at.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// Events that watchers were told.
    Events,
    /// Transactions that were answered.
    Transactions,
    /// Ranges that were answered.
    Reads,
    /// Watches that went on where another one had ended.
    Resumes,
    /// Watchers that were told that the history which they want is compacted.
    Compactions,
    /// Leases that ended by themselves, and whose keys went with them.
    LeaseEnds,
}

impl Check {
    /// Each of them.
    pub const ALL: [Self; 6] = [
        Self::Events,
        Self::Transactions,
        Self::Reads,
        Self::Resumes,
        Self::Compactions,
        Self::LeaseEnds,
    ];
}

/// What cannot be true.
#[derive(Debug)]
struct Violation {
    /// Of which rule, with the operations that show it.
    text: String,
    /// The revision that it is about.
    revision: i64,
}

impl Violation {
    fn new(revision: i64, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { text, revision }
    }
}

/// Judges one group. Gives how much was looked at, and what cannot be true.
pub fn judge(history: &History) -> (BTreeMap<Check, u64>, Vec<String>) {
    let timeline = Timeline::of(&history.watched);
    let mut replay = Replay::new(history, &timeline);
    // What is told wrongly makes all that follows wrong as well.
    let replayed = timeline.check(history).and_then(|()| replay.run());
    let violations = [
        replayed,
        order::check(history, &timeline),
        check_refusals(history),
        leases::check(history, &replay.lease_ends, &timeline),
    ];
    let violations = violations.into_iter().filter_map(Result::err);
    let explain = |violation| explain(history.group, &timeline, &violation);
    let counted = |check| (check, count(history, &replay, check));
    (
        Check::ALL.map(counted).into(),
        violations.map(explain).collect(),
    )
}

fn count(history: &History, replay: &Replay<'_>, check: Check) -> u64 {
    let watched = history.watched.iter();
    let answered = history.asked.iter().filter(|asked| asked.is_answered());
    let is_txn = |asked: &&Asked| matches!(asked.ask, Ask::Change(Request::Txn(_)));
    let count = match check {
        Check::Events => watched.map(|stretch| stretch.told.len()).sum(),
        Check::Transactions => answered.filter(is_txn).count(),
        Check::Reads => answered
            .filter(|asked| matches!(asked.ask, Ask::Range(_)))
            .count(),
        Check::Resumes => watched.filter(|s| 1 < s.from && s.from < s.end).count(),
        Check::Compactions => watched
            .filter(|stretch| matches!(stretch.ending, Ending::Compacted(_)))
            .count(),
        Check::LeaseEnds => {
            let ended = replay.lease_ends.keys();
            ended
                .filter(|&&id| !leases::is_revoked(history, id))
                .count()
        }
    };
    count as u64
}

/// The violation, and what happened around its revision.
fn explain(group: u32, timeline: &Timeline, violation: &Violation) -> String {
    let Violation { text, revision } = violation;
    let mut text = format!("group {group}: {text}");
    let around = (revision - SHOWN).max(0)..=revision.saturating_add(SHOWN);
    for (revision, seen) in timeline.revisions.range(around) {
        let events: Vec<String> = seen.events.iter().map(show::event).collect();
        let (at, events) = (seen.at.as_secs_f64(), events.join("; "));
        write!(
            text,
            "\n    revision {revision}, told at {at:.6} s: {events}"
        )
        .expect("a string takes all");
    }
    text
}

/// The compactions that may have happened: when each was asked for, and up to which revision.
fn compactions(history: &History) -> impl Iterator<Item = (Duration, i64)> {
    let asked = history.asked.iter();
    asked.filter_map(|asked| match (&asked.ask, &asked.answer) {
        (_, Answer::Refused(_)) => None,
        (Ask::Change(Request::Compact(request)), _) => Some((asked.start, request.revision)),
        _ => None,
    })
}

/// Clients ask only for revisions that somebody was told of: only a read that may be old can find them in the future. And
/// history is gone only where somebody has asked for that.
fn check_refusals(history: &History) -> Result<(), Violation> {
    for asked in &history.asked {
        let Answer::Refused(why) = &asked.answer else {
            continue;
        };
        let oldest = oldest_read(&asked.ask);
        if asked.is_linearizable() && why.contains(&Refusal::FutureRevision.to_string()) {
            let text =
                format!("a revision that was told before is said to be in the future\n    {asked}");
            return Err(Violation::new(oldest, text));
        }
        let is_gone = |(start, revision): (Duration, i64)| start < asked.end && revision > oldest;
        if why.contains(&Refusal::Compacted.to_string())
            && !matches!(asked.ask, Ask::Change(Request::Compact(_)))
            && !compactions(history).any(is_gone)
        {
            let text = format!("history is gone that nobody has compacted\n    {asked}");
            return Err(Violation::new(oldest, text));
        }
    }
    Ok(())
}

/// The oldest revision that a request reads.
fn oldest_read(ask: &Ask) -> i64 {
    let revisions: Vec<i64> = match ask {
        Ask::Range(range) => vec![range.revision],
        Ask::Change(Request::Txn(txn)) => {
            let ops = txn.success.iter().chain(&txn.failure);
            let revision = |op: &multiraft_proto::etcdserverpb::RequestOp| match &op.request {
                Some(Op::RequestRange(range)) => Some(range.revision),
                Some(_) | None => None,
            };
            ops.filter_map(revision).collect()
        }
        Ask::Change(_) => Vec::new(),
    };
    let old = revisions.into_iter().filter(|&revision| revision > 0);
    old.min().unwrap_or(i64::MAX)
}
