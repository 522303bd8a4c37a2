//! The one history that the events of all watchers make.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft_proto::mvccpb::Event;
use multiraft_proto::mvccpb::event::EventType;

use super::{Violation, compactions};
use crate::history::{FOREIGN, Serial};
use crate::mixed::record::{Ending, History, Stretch, serial};
use crate::mixed::show;

/// A revision that has changed something.
#[derive(Debug)]
pub struct Seen {
    /// When the first watcher was told.
    pub at: Duration,
    /// In their order, without what was there before.
    pub events: Vec<Event>,
}

/// All that watchers have seen.
#[derive(Debug, Default)]
pub struct Timeline {
    pub revisions: BTreeMap<i64, Seen>,
    /// Watchers have seen all revisions before this one.
    pub end: i64,
    /// The first revision at which each value was put.
    serials: BTreeMap<Serial, i64>,
}

/// The revision of an event.
pub fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// The value that an event puts; `None`: it deletes.
pub fn put_serial(event: &Event) -> Option<Serial> {
    let is_put = event.r#type == EventType::Put as i32;
    let kv = event.kv.as_ref().filter(|_| is_put);
    kv.map(|kv| serial(&kv.value).unwrap_or(FOREIGN))
}

/// The events of each revision, in the order in which a watcher was told.
fn by_revision(stretch: &Stretch) -> impl Iterator<Item = (i64, Duration, Vec<Event>)> {
    let of_one =
        |(_, a): &(Duration, Event), (_, b): &(Duration, Event)| revision(a) == revision(b);
    stretch.told.chunk_by(of_one).map(|told| {
        let plain = |(_, event): &(Duration, Event)| Event {
            prev_kv: None,
            ..event.clone()
        };
        let (at, first) = &told[0];
        (revision(first), *at, told.iter().map(plain).collect())
    })
}

impl Timeline {
    /// Puts together what watchers were told. Where they contradict each other, the first one counts.
    pub fn of(watched: &[Stretch]) -> Self {
        let mut timeline = Self {
            end: 1,
            ..Self::default()
        };
        for (revision, at, events) in watched.iter().flat_map(by_revision) {
            for serial in events.iter().filter_map(put_serial) {
                let first = timeline.serials.entry(serial).or_insert(revision);
                *first = revision.min(*first);
            }
            let seen = timeline.revisions.entry(revision);
            let seen = seen.or_insert(Seen { at, events });
            seen.at = at.min(seen.at);
        }
        let mut stretches: Vec<(i64, i64)> = watched.iter().map(|s| (s.from, s.end)).collect();
        stretches.sort_unstable();
        for (from, end) in stretches {
            if from <= timeline.end {
                timeline.end = end.max(timeline.end);
            }
        }
        timeline
    }

    /// Where a value was put first.
    pub fn revision_of(&self, serial: Serial) -> Option<i64> {
        self.serials.get(&serial).copied()
    }

    /// Each watcher was told each event of its part of the history once, and in order.
    pub fn check(&self, history: &History) -> Result<(), Violation> {
        for stretch in &history.watched {
            self.check_stretch(stretch)?;
            let why = match &stretch.ending {
                Ending::Left => continue,
                Ending::Compacted(at) => {
                    let is_asked = compactions(history).any(|(_, revision)| revision == *at);
                    if is_asked && *at > stretch.end {
                        continue;
                    }
                    "nobody has compacted that"
                }
                Ending::Canceled(_) => "a watcher is canceled that could go on",
            };
            return Err(Violation::new(stretch.end, format!("{why}\n    {stretch}")));
        }
        Ok(())
    }

    fn check_stretch(&self, stretch: &Stretch) -> Result<(), Violation> {
        let mut next = stretch.from;
        for (revision, _, events) in by_revision(stretch) {
            if revision < next || revision >= stretch.end {
                let text = format!(
                    "a watcher is told of revision {revision} where {next} or a later one has to come\n    {stretch}"
                );
                return Err(Violation::new(revision, text));
            }
            self.check_gap(stretch, next, revision)?;
            if events != self.revisions[&revision].events {
                let events: Vec<String> = events.iter().map(show::event).collect();
                let text = format!(
                    "a watcher is told something else of revision {revision} than others: {}\n    {stretch}",
                    events.join("; ")
                );
                return Err(Violation::new(revision, text));
            }
            next = revision + 1;
        }
        self.check_gap(stretch, next, stretch.end)
    }

    /// Nothing has happened from `next` on and before `end`.
    fn check_gap(&self, stretch: &Stretch, next: i64, end: i64) -> Result<(), Violation> {
        match self.revisions.range(next..end).next() {
            None => Ok(()),
            Some((&lost, _)) => Err(Violation::new(
                lost,
                format!("a watcher is not told of revision {lost}\n    {stretch}"),
            )),
        }
    }
}
