#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use multiraft_kv::model::Model;
use multiraft_kv::{Refusal, Response};
use multiraft_proto::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, RangeRequest,
    RequestOp, TxnRequest,
};
use multiraft_proto::mvccpb::event::EventType;
use multiraft_proto::mvccpb::{Event, KeyValue};

use super::timeline::revision;
use super::*;
use crate::history::{self, Record, Register};
use crate::mixed::draw::{key, op, put, whole};
use crate::mixed::record::Stretch;

const LEASE: i64 = 70;

/// A group that does all as it should, one thing a second.
struct Bench {
    model: Model,
    history: History,
    told: Vec<(Duration, Event)>,
    now: Duration,
}

impl Bench {
    /// What watchers are told, for changes in the order of their keys.
    fn apply(&mut self, request: &Request) -> Response {
        let revision = self.model.revision();
        let before = self.model.keys(revision).clone();
        let response = self.model.apply(0, request).unwrap();
        let after = self.model.keys(self.model.revision());
        for key in (1..=9).map(key) {
            let (before, after) = (before.get(&key), after.get(&key));
            let deleted = KeyValue {
                key,
                mod_revision: revision + 1,
                ..KeyValue::default()
            };
            let (kind, kv) = match (before, after) {
                (_, Some(kv)) if kv.mod_revision > revision => (EventType::Put, kv.clone()),
                (Some(_), None) => (EventType::Delete, deleted),
                _ => continue,
            };
            let event = Event {
                r#type: kind.into(),
                kv: Some(kv),
                prev_kv: before.cloned(),
            };
            self.told.push((self.now, event));
        }
        response
    }

    fn note(&mut self, ask: Ask, mut answer: Answer) {
        let revision = answer.take_revision();
        self.history.asked.push(Asked {
            client: 1,
            node: 1,
            ask,
            answer,
            revision,
            start: self.now,
            end: self.now + Duration::from_millis(100),
        });
        self.now += Duration::from_secs(1);
    }

    fn change(&mut self, request: Request) {
        let response = self.apply(&request);
        self.note(Ask::Change(request), Answer::Change(response));
    }

    fn read(&mut self, range: RangeRequest) {
        let answer = self.model.range(&range).unwrap();
        self.note(Ask::Range(range), Answer::Range(answer));
    }
}

fn txn(success: Vec<Op>) -> Request {
    let success: Vec<RequestOp> = success.into_iter().map(op).collect();
    Request::Txn(TxnRequest {
        success,
        ..TxnRequest::default()
    })
}

fn stretch(watcher: u32, (from, end): (i64, i64), told: &[(Duration, Event)]) -> Stretch {
    let inside = |(_, event): &&(Duration, Event)| (from..end).contains(&revision(event));
    Stretch {
        watcher,
        node: watcher,
        from,
        end,
        told: told.iter().filter(inside).cloned().collect(),
        ending: Ending::Left,
    }
}

const RENEWAL: usize = 4;
const OLD_READ: usize = 5;
const UNKNOWN: usize = 6;
const LAST_READ: usize = 7;

/// Revision 2: a put; 3: a transaction; 4: a key of others; 5: two keys with a lease; 6: the lease ends; 7: nobody knows
/// whether this transaction was done, and it was.
fn sound() -> History {
    let mut bench = Bench {
        model: Model::new(0),
        history: History {
            group: 1,
            ..History::default()
        },
        told: Vec::new(),
        now: Duration::from_secs(1),
    };
    bench.change(Request::Put(put(1, 1, 0)));
    let puts = vec![Op::RequestPut(put(1, 2, 0)), Op::RequestPut(put(2, 2, 0))];
    bench.change(txn(puts));
    bench.model.pass();
    bench.history.records.push(Record {
        client: 9,
        node: 1,
        register: Register { group: 1, key: 1 },
        ask: history::Ask::Put(1),
        answer: history::Answer::Found(0),
        revision: 4,
        start: bench.now.saturating_sub(Duration::from_millis(500)),
        end: bench.now.saturating_sub(Duration::from_millis(400)),
    });
    bench.change(Request::LeaseGrant(LeaseGrantRequest { id: LEASE, ttl: 3 }));
    let puts = [7, 8].map(|number| Op::RequestPut(put(number, 3, LEASE)));
    bench.change(txn(puts.to_vec()));
    bench.change(Request::LeaseRenew(LeaseKeepAliveRequest { id: LEASE }));
    bench.read(whole());
    bench.now += Duration::from_secs(3);
    bench.apply(&Request::LeaseRevoke(LeaseRevokeRequest { id: LEASE }));
    let request = txn(vec![Op::RequestPut(put(3, 4, 0))]);
    bench.apply(&request);
    let unknown = Answer::Unknown("no answer".to_owned());
    bench.note(Ask::Change(request), unknown);
    bench.read(whole());
    let told = std::mem::take(&mut bench.told);
    bench.history.watched = vec![
        stretch(1, (1, 8), &told),
        stretch(2, (1, 4), &told),
        stretch(2, (4, 8), &told),
    ];
    bench.history
}

/// Where the changed history is rejected for this reason.
fn assert_rejected(why: &str, change: impl FnOnce(&mut History)) {
    let mut history = sound();
    change(&mut history);
    let (_, violations) = judge(&history);
    let is_named = violations.iter().any(|text| text.contains(why));
    assert!(is_named, "{why}: {violations:#?}");
}

/// Changes what all watchers are told.
fn for_all(history: &mut History, mut change: impl FnMut(&mut Vec<(Duration, Event)>)) {
    for stretch in &mut history.watched {
        change(&mut stretch.told);
    }
}

/// One event of this revision is not told.
fn lose_first(told: &mut Vec<(Duration, Event)>, wanted: i64) {
    let first = told.iter().position(|(_, event)| revision(event) == wanted);
    if let Some(first) = first {
        told.remove(first);
    }
}

#[test]
fn a_sound_history_is_accepted_and_counted() {
    let (checked, violations) = judge(&sound());
    assert_eq!(violations, Vec::<String>::new());
    let counts: Vec<u64> = checked.into_values().collect();
    assert_eq!(counts, [16, 2, 2, 1, 0, 1], "{:?}", Check::ALL);
}

#[test]
fn watchers_are_told_each_event_once_and_in_order() {
    assert_rejected("is not told of revision 3", |history| {
        history.watched[0].told.remove(1);
        history.watched[0].told.remove(1);
    });
    assert_rejected("something else of revision 3", |history| {
        history.watched[1].told.remove(1);
    });
    assert_rejected("is told of revision 2 where 4", |history| {
        let first = history.watched[1].told[0].clone();
        history.watched[1].told.push(first);
    });
    assert_rejected("is not told of revision 2", |history| {
        history.watched[1].told.rotate_left(1);
    });
    assert_rejected("is told of revision 3 where 4", |history| {
        let before = history.watched[1].told[2].clone();
        history.watched[2].told.insert(0, before);
    });
    assert_rejected("something else was there before", |history| {
        history.watched[1].told[1].1.prev_kv = None;
    });
    assert_rejected("nobody has compacted that", |history| {
        history.watched[1].ending = Ending::Compacted(5);
    });
    assert_rejected("is canceled", |history| {
        history.watched[1].ending = Ending::Canceled("no reason".to_owned());
    });
}

#[test]
fn a_compaction_explains_what_is_missing() {
    let mut history = sound();
    let compact = Ask::Change(Request::Compact(CompactionRequest {
        revision: 6,
        physical: false,
    }));
    history.asked.push(Asked {
        ask: compact,
        answer: Answer::Unknown("no answer".to_owned()),
        start: Duration::ZERO,
        ..history.asked[0].clone()
    });
    history.watched[1].ending = Ending::Compacted(6);
    history.watched[2].from = 6;
    history.watched[2]
        .told
        .retain(|(_, event)| revision(event) >= 6);
    history.watched[2].told[0].1.prev_kv = None;
    let (_, violations) = judge(&history);
    assert_eq!(violations, Vec::<String>::new());
}

#[test]
fn writes_are_where_their_answers_say_and_whole() {
    assert_rejected("no watcher is told of it", |history| {
        for_all(history, |told| {
            told.retain(|(_, event)| revision(event) != 3);
        });
    });
    assert_rejected("revision 3 had to be", |history| {
        for_all(history, |told| lose_first(told, 3));
    });
    assert_rejected("nobody has written this value", |history| {
        for_all(history, |told| {
            for (_, event) in told.iter_mut().filter(|(_, event)| revision(event) == 2) {
                event.kv.as_mut().unwrap().value = "99".into();
            }
        });
    });
    assert_rejected("this has happened twice", |history| {
        let mut again = history.watched[0].told.last().unwrap().clone();
        again.1.kv.as_mut().unwrap().mod_revision = 8;
        history.watched[0].told.push(again);
        history.watched[0].end = 9;
    });
    assert_rejected("though it was refused", |history| {
        history.asked[UNKNOWN].answer = Answer::Refused("Unavailable: not accepted".to_owned());
    });
    assert_rejected("not where its answer says", |history| {
        history.asked[1].revision = 4;
    });
    assert_rejected("the answer had to be", |history| {
        let Answer::Change(Response::Txn(answer)) = &mut history.asked[1].answer else {
            unreachable!("it is a transaction");
        };
        answer.succeeded = false;
    });
}

#[test]
fn only_reads_that_may_be_old_are_old_and_all_are_true() {
    let reread = |history: &mut History, is_serializable| {
        let Asked {
            answer, revision, ..
        } = history.asked[OLD_READ].clone();
        let last = &mut history.asked[LAST_READ];
        (last.answer, last.revision) = (answer, revision);
        last.ask = Ask::Range(RangeRequest {
            serializable: is_serializable,
            ..whole()
        });
    };
    assert_rejected("does not know of what was told before", |history| {
        reread(history, false);
    });
    let mut history = sound();
    reread(&mut history, true);
    assert_eq!(judge(&history).1, Vec::<String>::new());
    assert_rejected("the answer had to be", |history| {
        reread(history, true);
        let Answer::Range(answer) = &mut history.asked[LAST_READ].answer else {
            unreachable!("it is a read");
        };
        answer.kvs.pop();
    });
    assert_rejected("does not know of what was told before", |history| {
        history.records[0].revision = 3; // a put cannot have the revision of the transaction before it
    });
    let refuse = |refusal: Refusal| {
        move |history: &mut History| {
            history.asked[LAST_READ].answer = Answer::Refused(refusal.to_string());
            history.asked[LAST_READ].ask = Ask::Range(RangeRequest {
                revision: 2,
                ..whole()
            });
        }
    };
    assert_rejected("in the future", refuse(Refusal::FutureRevision));
    assert_rejected("nobody has compacted", refuse(Refusal::Compacted));
}

#[test]
fn leases_end_in_time_and_as_a_whole() {
    assert_rejected("has ended too early", |history| {
        history.asked[RENEWAL].start += Duration::from_secs(3);
    });
    assert_rejected("lives again", |history| {
        history.asked[RENEWAL].start += Duration::from_secs(10);
    });
    assert_rejected("revision 6 had to be", |history| {
        for_all(history, |told| lose_first(told, 6));
    });
    assert_rejected("nobody has deleted this", |history| {
        for_all(history, |told| {
            for (_, event) in told.iter_mut().filter(|(_, event)| revision(event) == 6) {
                event.kv.as_mut().unwrap().key = key(1);
            }
        });
    });
}
