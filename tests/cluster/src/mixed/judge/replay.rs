//! The history once more, by the model of the machine.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use multiraft_kv::Response;
use multiraft_kv::command::Request;
use multiraft_kv::model::{Keys, Model};
use multiraft_proto::etcdserverpb::LeaseRevokeRequest;
use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::response_op::Response as OpAnswer;
use multiraft_proto::mvccpb::event::EventType;
use multiraft_proto::mvccpb::{Event, KeyValue};

use super::timeline::{Seen, Timeline, put_serial, revision};
use super::{Violation, compactions};
use crate::history::Serial;
use crate::mixed::record::{Answer, Ask, Asked, History};
use crate::mixed::show;

/// The model, on its way through the history.
pub struct Replay<'a> {
    history: &'a History,
    timeline: &'a Timeline,
    model: Model,
    /// Who puts each value.
    writers: BTreeMap<Serial, &'a Asked>,
    /// By the revision that they tell: answers to reads, and to what has changed nothing.
    answers: BTreeMap<i64, Vec<&'a Asked>>,
    /// The leases that took keys with them, and at which revision.
    pub lease_ends: BTreeMap<i64, i64>,
}

impl<'a> Replay<'a> {
    /// Nothing has happened yet, but all leases are granted: the history does not show when.
    pub fn new(history: &'a History, timeline: &'a Timeline) -> Self {
        let mut replay = Self {
            history,
            timeline,
            model: Model::new(0),
            writers: BTreeMap::new(),
            answers: BTreeMap::new(),
            lease_ends: BTreeMap::new(),
        };
        for asked in &history.asked {
            let serial = asked.serial();
            replay.writers.extend(serial.map(|serial| (serial, asked)));
            let made = serial.and_then(|serial| timeline.revision_of(serial));
            if asked.is_answered() && made.is_none() {
                let answers = replay.answers.entry(asked.revision).or_default();
                answers.push(asked);
            }
            if let Ask::Change(request @ Request::LeaseGrant(_)) = &asked.ask {
                let granted = replay.model.apply(0, request);
                granted.expect("each lease has an id of its own");
            }
        }
        replay
    }

    /// Up to where all revisions are known.
    pub fn run(&mut self) -> Result<(), Violation> {
        self.check_answers(1)?;
        let timeline = self.timeline;
        for revision in 2..timeline.end {
            match timeline.revisions.get(&revision) {
                None => self.model.pass(),
                Some(seen) => self.repeat(revision, seen)?,
            }
            self.check_answers(revision)?;
        }
        self.check_befores()
    }

    /// Changes the model as the group was changed.
    fn repeat(&mut self, revision: i64, seen: &Seen) -> Result<(), Violation> {
        let before = self.model.keys(revision - 1).clone();
        let writer = match seen.events.iter().find_map(put_serial) {
            None => None,
            Some(serial) => Some(self.writer(revision, serial)?),
        };
        let request = match writer.map(|writer| &writer.ask) {
            Some(Ask::Change(request)) => request.clone(),
            Some(Ask::Range(_)) | None => self.lease_end(revision, seen, &before)?,
        };
        let shown = writer.map_or(String::new(), |writer| format!("\n    {writer}"));
        let violation = |text: String| Err(Violation::new(revision, text + &shown));
        let response = match self.model.apply(0, &request) {
            Ok(response) => response,
            Err(refusal) => return violation(format!("this had to be refused: {refusal}")),
        };
        if self.model.revision() != revision {
            return violation("this had to change nothing".to_owned());
        }
        let expected = events(&request, &response, &before, &self.model);
        if expected != seen.events {
            let expected: Vec<String> = expected.iter().map(show::event).collect();
            let expected = expected.join("; ");
            return violation(format!("revision {revision} had to be: {expected}"));
        }
        match writer.map(|writer| (writer.revision, &writer.answer)) {
            None | Some((_, Answer::Unknown(_))) => Ok(()),
            Some((_, Answer::Refused(_))) => {
                violation("this has happened, though it was refused".to_owned())
            }
            Some((told, _)) if told != revision => violation(format!(
                "this has happened at revision {revision}, and not where its answer says"
            )),
            Some((_, told)) if *told != Answer::Change(response.clone()) => {
                let expected = Answer::Change(response);
                violation(format!("the answer had to be: {expected}"))
            }
            Some(_) => Ok(()),
        }
    }

    /// Who has put a value at this revision.
    fn writer(&self, revision: i64, serial: Serial) -> Result<&'a Asked, Violation> {
        let writer = self.writers.get(&serial).copied();
        let writer =
            writer.ok_or_else(|| Violation::new(revision, "nobody has written this value"))?;
        if self.timeline.revision_of(serial) != Some(revision) {
            let text = format!("this has happened twice\n    {writer}");
            return Err(Violation::new(revision, text));
        }
        Ok(writer)
    }

    /// Clients delete nothing without a put beside it: only the end of a lease does.
    fn lease_end(
        &mut self,
        revision: i64,
        seen: &Seen,
        before: &Keys,
    ) -> Result<Request, Violation> {
        let first = seen.events.first().and_then(|event| event.kv.as_ref());
        let lease = first
            .and_then(|kv| before.get(&kv.key))
            .map_or(0, |kv| kv.lease);
        if lease == 0 {
            return Err(Violation::new(revision, "nobody has deleted this"));
        }
        self.lease_ends.insert(lease, revision);
        Ok(Request::LeaseRevoke(LeaseRevokeRequest { id: lease }))
    }

    /// The answers that tell of this revision, and have not made it.
    fn check_answers(&mut self, revision: i64) -> Result<(), Violation> {
        for asked in self.answers.remove(&revision).unwrap_or_default() {
            let expected = match &asked.ask {
                Ask::Range(range) => self.model.range(range).map(Answer::Range),
                Ask::Change(
                    Request::Compact(_) | Request::LeaseGrant(_) | Request::LeaseRenew(_),
                ) => continue, // they tell nothing of keys
                Ask::Change(Request::LeaseRevoke(lease))
                    if self.lease_ends.get(&lease.id) == Some(&revision) =>
                {
                    continue; // it has made the revision
                }
                Ask::Change(request) => self.model.apply(0, request).map(Answer::Change),
            };
            let text = match expected {
                _ if self.model.revision() != revision => {
                    "this was acknowledged, and no watcher is told of it".to_owned()
                }
                Ok(expected) if expected == asked.answer => continue,
                Ok(expected) => format!("the answer had to be: {expected}"),
                Err(refusal) => format!("this had to be refused: {refusal}"),
            };
            return Err(Violation::new(revision, format!("{text}\n    {asked}")));
        }
        Ok(())
    }

    /// What watchers were told that was there before. It may be missing where it is compacted.
    fn check_befores(&self) -> Result<(), Violation> {
        for stretch in &self.history.watched {
            for (at, event) in &stretch.told {
                let revision = revision(event);
                let key = event.kv.as_ref().map(|kv| &kv.key);
                if revision >= self.timeline.end {
                    continue;
                }
                let before = key.and_then(|key| self.model.keys(revision - 1).get(key));
                let is_gone =
                    |(start, compacted): (Duration, i64)| start < *at && compacted >= revision;
                if event.prev_kv.as_ref() != before
                    && !(event.prev_kv.is_none() && compactions(self.history).any(is_gone))
                {
                    let (told, stretch) = (show::event(event), stretch.to_string());
                    let text = format!("something else was there before: {told}\n    {stretch}");
                    return Err(Violation::new(revision, text));
                }
            }
        }
        Ok(())
    }
}

/// What watchers have to be told of a request, in the order of its operations.
fn events(request: &Request, response: &Response, before: &Keys, after: &Model) -> Vec<Event> {
    let keys_of = |kvs: &[KeyValue]| kvs.iter().map(|kv| kv.key.clone()).collect();
    let changed: Vec<Bytes> = match (request, response) {
        (Request::Put(put), _) => vec![put.key.clone()],
        (Request::Txn(txn), Response::Txn(answer)) => {
            let ops = if answer.succeeded {
                &txn.success
            } else {
                &txn.failure
            };
            let changed = |(op, answer): (&Option<Op>, &Option<OpAnswer>)| match (op, answer) {
                (Some(Op::RequestPut(put)), _) => vec![put.key.clone()],
                (_, Some(OpAnswer::ResponseDeleteRange(answer))) => keys_of(&answer.prev_kvs),
                _ => Vec::new(),
            };
            let ops = ops.iter().map(|op| &op.request);
            let answers = answer.responses.iter().map(|answer| &answer.response);
            ops.zip(answers).flat_map(changed).collect()
        }
        (Request::LeaseRevoke(lease), _) => {
            let leased = before.values().filter(|kv| kv.lease == lease.id);
            leased.map(|kv| kv.key.clone()).collect()
        }
        _ => Vec::new(),
    };
    let revision = after.revision();
    let event = |key: Bytes| match after.keys(revision).get(&key) {
        Some(kv) => Event {
            r#type: EventType::Put.into(),
            kv: Some(kv.clone()),
            prev_kv: None,
        },
        None => Event {
            r#type: EventType::Delete.into(),
            kv: Some(KeyValue {
                key,
                mod_revision: revision,
                ..KeyValue::default()
            }),
            prev_kv: None,
        },
    };
    changed.into_iter().map(event).collect()
}
