//! The lives of leases: none ends before its time, and none comes back.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft_kv::command::Request;
use multiraft_kv::{Refusal, Response};
use multiraft_proto::etcdserverpb::request_op::Request as Op;

use super::Violation;
use super::timeline::Timeline;
use crate::mixed::record::{Answer, Ask, Asked, History};

/// A lease, for how many seconds it lives, and who was told so.
type Told<'a> = (i64, i64, &'a Asked);

/// The lease that a request is about.
fn lease_of(ask: &Ask) -> Option<i64> {
    let Ask::Change(request) = ask else {
        return None;
    };
    let lease = match request {
        Request::LeaseGrant(request) => request.id,
        Request::LeaseRenew(request) => request.id,
        Request::LeaseRevoke(request) => request.id,
        Request::Put(put) => put.lease,
        Request::Txn(txn) => match txn.success.first().map(|op| &op.request) {
            Some(Some(Op::RequestPut(put))) => put.lease,
            _ => 0,
        },
        _ => 0,
    };
    Some(lease).filter(|&lease| lease != 0)
}

fn revocations(history: &History, id: i64) -> impl Iterator<Item = &Asked> {
    let is_revocation = move |asked: &&Asked| {
        let revokes =
            matches!(&asked.ask, Ask::Change(Request::LeaseRevoke(lease)) if lease.id == id);
        revokes && !matches!(asked.answer, Answer::Refused(_))
    };
    history.asked.iter().filter(is_revocation)
}

/// Whether somebody may have ended it.
pub fn is_revoked(history: &History, id: i64) -> bool {
    revocations(history, id).next().is_some()
}

/// What an answer says of a lease: for how many seconds it lives from some moment after the question on; 0: it is over.
fn life(asked: &Asked) -> Option<i64> {
    match &asked.answer {
        Answer::Change(Response::LeaseGrant(answer)) => Some(answer.ttl),
        Answer::Change(Response::LeaseRenew(answer)) => Some(answer.ttl),
        Answer::Change(Response::LeaseRevoke(_)) => Some(0),
        Answer::Refused(why) if why.contains(&Refusal::LeaseNotFound.to_string()) => Some(0),
        _ => None,
    }
}

/// `ends` are the revisions at which leases took their keys with them.
pub fn check(
    history: &History,
    ends: &BTreeMap<i64, i64>,
    timeline: &Timeline,
) -> Result<(), Violation> {
    let asked = history.asked.iter();
    let told: Vec<Told<'_>> = asked
        .filter_map(|asked| Some((lease_of(&asked.ask)?, life(asked)?, asked)))
        .collect();
    let leases: BTreeSet<i64> = told.iter().map(|(id, ..)| *id).collect();
    for id in leases {
        let told = told.iter().filter(|(of, ..)| *of == id);
        let (alive, over): (Vec<&Told<'_>>, Vec<&Told<'_>>) =
            told.partition(|(_, ttl, _)| *ttl > 0);
        let revision = ends.get(&id).copied();
        let deleted = revision.map(|revision| timeline.revisions[&revision].at);
        let over = over.iter().map(|(.., asked)| asked.end).chain(deleted);
        let Some(over) = over.min() else {
            continue;
        };
        let is_revoked = revocations(history, id).any(|asked| asked.start < over);
        for (_, ttl, asked) in alive {
            let end = asked.start + Duration::from_secs(ttl.unsigned_abs());
            let rule = if asked.start > over {
                "lives again"
            } else if end > over && !is_revoked {
                "has ended too early"
            } else {
                continue;
            };
            let over = over.as_secs_f64();
            let text = format!("lease {id} {rule}: it was over at {over:.6} s\n    {asked}");
            return Err(Violation::new(revision.unwrap_or(asked.revision), text));
        }
    }
    Ok(())
}
