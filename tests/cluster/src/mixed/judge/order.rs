//! Revisions and time: whoever asks learns of all that somebody was told before.

use std::fmt;
use std::time::Duration;

use super::Violation;
use super::timeline::Timeline;
use crate::history::{Answer, Ask, Record};
use crate::mixed::record::{Asked, History};

/// Something that tells a revision.
#[derive(Clone, Copy)]
struct Moment<'a> {
    start: Duration,
    end: Duration,
    revision: i64,
    /// It has made that revision, so that all who were answered before were told an earlier one.
    is_change: bool,
    /// It must know of all that was told before.
    is_linearizable: bool,
    what: What<'a>,
}

#[derive(Clone, Copy)]
enum What<'a> {
    Asked(&'a Asked),
    Record(&'a Record),
    Event(i64),
}

impl fmt::Display for What<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Asked(asked) => write!(f, "{asked}"),
            Self::Record(record) => write!(f, "{record}, revision {}", record.revision),
            Self::Event(revision) => write!(f, "a watcher is told of revision {revision}"),
        }
    }
}

/// `None`: it tells nothing.
fn asked<'a>(asked: &'a Asked, timeline: &Timeline) -> Option<Moment<'a>> {
    let made = asked
        .serial()
        .and_then(|serial| timeline.revision_of(serial));
    let (revision, end) = match made {
        _ if asked.is_answered() => (asked.revision, asked.end),
        Some(made) => (made, Duration::MAX), // nobody was answered, and yet it has happened
        None => return None,
    };
    Some(Moment {
        start: asked.start,
        end,
        revision,
        is_change: made == Some(revision),
        is_linearizable: asked.is_linearizable(),
        what: What::Asked(asked),
    })
}

fn record(record: &Record) -> Option<Moment<'_>> {
    let Answer::Found(found) = record.answer else {
        return None;
    };
    Some(Moment {
        start: record.start,
        end: record.end,
        revision: record.revision,
        is_change: match record.ask {
            Ask::Get => false,
            Ask::Put(_) => true,
            Ask::Delete => found != 0,
        },
        is_linearizable: true,
        what: What::Record(record),
    })
}

/// Nothing that begins after an answer has a lower revision; a change has a higher one.
pub fn check(history: &History, timeline: &Timeline) -> Result<(), Violation> {
    let events = timeline.revisions.iter().map(|(&revision, seen)| Moment {
        start: seen.at,
        end: seen.at,
        revision,
        is_change: false,
        is_linearizable: false,
        what: What::Event(revision),
    });
    let asked = history.asked.iter().filter_map(|a| asked(a, timeline));
    let records = history.records.iter().filter_map(record);
    let mut told: Vec<Moment<'_>> = asked.chain(records).chain(events).collect();
    let mut begun: Vec<Moment<'_>> = told.clone();
    begun.retain(|moment| moment.is_linearizable);
    begun.sort_by_key(|moment| moment.start);
    told.sort_by_key(|moment| moment.end);
    let mut told = told.into_iter().peekable();
    let mut newest: Option<Moment<'_>> = None;
    for later in begun {
        while let Some(before) = told.next_if(|before| before.end < later.start) {
            newest = newest
                .filter(|newest| newest.revision >= before.revision)
                .or(Some(before));
        }
        let lowest = newest.map_or(0, |newest| newest.revision + i64::from(later.is_change));
        if let Some(before) = newest.filter(|_| later.revision < lowest) {
            let text = format!(
                "an answer does not know of what was told before\n    {}\n    {}",
                before.what, later.what
            );
            return Err(Violation::new(later.revision, text));
        }
    }
    Ok(())
}
