//! The rules for a campaign's history. They use the order of calls, and never a duration.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use super::record::{Ask, Backup, Binding, Call, ClusterId, History, Reply, Value};
use crate::history::{self, Answer, Record, Register};
use crate::judge::Porcupine;
use crate::run::explain;

type Verdict = Result<(), String>;

/// Returns the first violation of each rule.
pub fn judge(history: &History, porcupine: Option<&Porcupine>) -> Vec<String> {
    let each = |check: fn(&History, &Call, &Reply) -> Verdict| {
        history.answered().try_for_each(|(call, reply)| {
            check(history, call, reply).map_err(|text| format!("{text}\n    {call}"))
        })
    };
    let verdicts = [
        ("isolation", each(check_binding)),
        ("isolation", each(check_writers)),
        ("credentials", each(check_credentials)),
        ("watch", each(|_, call, reply| check_gapless(call, reply))),
        ("one history", check_revisions(history)),
        ("past", check_past(history)),
        ("stale start", check_starts(history)),
        ("restore", check_restores(history)),
        ("linearizability", check_registers(history, porcupine)),
    ];
    let broken = |(rule, verdict): (&str, Verdict)| Some(format!("{rule}: {}", verdict.err()?));
    verdicts.into_iter().filter_map(broken).collect()
}

fn bindings<'a>(
    history: &'a History,
    call: &Call,
    group: ClusterId,
) -> impl Iterator<Item = &'a Binding> {
    history
        .bindings
        .iter()
        .filter(move |it| it.selector == call.selector && it.group == group)
}

/// The backup that brought a revision into a group.
fn backup_with(history: &History, group: ClusterId, revision: i64) -> Option<&Backup> {
    let backup = history.groups.get(&group)?.backup.as_ref();
    backup.filter(|it| revision <= it.revision)
}

/// The group in which a value was written.
fn origin(history: &History, group: ClusterId, value: &Value) -> ClusterId {
    backup_with(history, group, value.revision).map_or(group, |it| origin(history, it.of, value))
}

fn writer<'a>(history: &'a History, value: &Value) -> Option<&'a Call> {
    let position = usize::try_from(value.serial).ok()?.checked_sub(1)?;
    history
        .calls
        .get(position)
        .filter(|it| it.ask == Ask::Put(value.key))
}

/// The group that answers had the name or the certificate during the call. A replica that is cut off cannot know that a
/// binding has ended, so a call that needs no quorum may reach an earlier group.
fn check_binding(history: &History, call: &Call, reply: &Reply) -> Verdict {
    let mut begun =
        bindings(history, call, reply.group).filter(|it| it.during.start <= call.during.end);
    if begun.any(|it| call.during.start <= it.during.end || !call.ask.is_linearizable()) {
        return Ok(());
    }
    let times: Vec<_> = bindings(history, call, reply.group)
        .map(|it| &it.during)
        .collect();
    Err(format!(
        "another tenant's group answers; it had this selector during {times:.3?}"
    ))
}

/// Each value comes from a put that had the right to reach this group.
fn check_writers(history: &History, _: &Call, reply: &Reply) -> Verdict {
    for value in &reply.values {
        let group = origin(history, reply.group, value);
        let put = writer(history, value).ok_or_else(|| format!("nobody wrote {value:?}"))?;
        let is_own = if let Ok(written) = &put.outcome {
            written.group == group
        } else {
            bindings(history, put, group).any(|it| put.during.start <= it.during.end)
                && !history.is_intrusion(put, group)
        };
        if !is_own {
            return Err(format!(
                "a client sees a value that is not its tenant's\n    {put}"
            ));
        }
    }
    Ok(())
}

/// A replica that lags may show what was public, but nothing that was written under protection.
fn check_credentials(history: &History, call: &Call, reply: &Reply) -> Verdict {
    if history.is_intrusion(call, reply.group)
        && let Some((since, revision)) = history.groups[&reply.group].protected
        && (call.ask.is_linearizable()
            || reply.revision > revision
            || reply.values.iter().any(|it| it.revision > revision))
    {
        return Err(format!(
            "a group is open that has authentication since {since:.3?}, revision {revision}"
        ));
    }
    Ok(())
}

/// Each revision is one put, so a watch of all keys counts up by one.
fn check_gapless(call: &Call, reply: &Reply) -> Verdict {
    let first = match call.ask {
        Ask::Watch(0) => reply.revision + 1,
        Ask::Watch(from) => from,
        Ask::Put(_) | Ask::Get(_) | Ask::SerializableGet(_) => return Ok(()),
    };
    match (first..)
        .zip(&reply.values)
        .find(|(due, it)| it.revision != *due)
    {
        Some((due, event)) => Err(format!(
            "revision {} comes in place of {due}",
            event.revision
        )),
        None => Ok(()),
    }
}

/// All responses agree on the put of each revision, and no put has two revisions.
fn check_revisions(history: &History) -> Verdict {
    let (mut by_revision, mut by_serial) = (BTreeMap::new(), BTreeMap::new());
    for (call, reply) in history.answered() {
        let seen = reply
            .values
            .iter()
            .map(|it| (origin(history, reply.group, it), it.revision, it.serial));
        let written =
            matches!(call.ask, Ask::Put(_)).then_some((reply.group, reply.revision, call.serial));
        for change @ (group, revision, serial) in seen.chain(written) {
            let known = [
                *by_revision
                    .entry((group, revision))
                    .or_insert((change, call)),
                *by_serial.entry(serial).or_insert((change, call)),
            ];
            if let Some((_, other)) = known.iter().find(|it| it.0 != change) {
                return Err(format!(
                    "two responses disagree on put {serial} at revision {revision}\n    {other}\n    {call}"
                ));
            }
        }
    }
    Ok(())
}

/// Fails if a response has a lower revision than one of its scope that ended before its `horizon`.
fn check_order<S: Ord>(
    history: &History,
    scope: impl Fn(&Reply) -> S,
    horizon: impl Fn(&Call, &Reply) -> Option<Duration>,
) -> Verdict {
    let mut answered: Vec<_> = history.answered().collect();
    answered.sort_by_key(|(call, _)| call.during.end);
    let mut peaks: BTreeMap<S, Vec<(&Call, i64)>> = BTreeMap::new();
    for (call, reply) in answered {
        let (peaks, horizon) = (peaks.entry(scope(reply)).or_default(), horizon(call, reply));
        let higher = peaks.partition_point(|&(_, revision)| revision <= reply.revision);
        match peaks.get(higher) {
            Some((earlier, _)) if Some(earlier.during.end) < horizon => {
                return Err(format!("the revision goes back\n    {earlier}\n    {call}"));
            }
            Some(_) => {}
            None => peaks.push((call, reply.revision)),
        }
    }
    Ok(())
}

/// No replica goes back behind a revision that it has served.
fn check_past(history: &History) -> Verdict {
    check_order(
        history,
        |reply| (reply.group, reply.member),
        |call, _| Some(call.during.start),
    )
}

/// A replica serves nothing older than what its group had served before the node started.
fn check_starts(history: &History) -> Verdict {
    let last_start = |call: &Call, reply: &Reply| {
        let starts = history
            .starts
            .iter()
            .filter(|it| u64::from(it.0) == reply.member);
        starts
            .map(|it| it.1)
            .filter(|&at| at < call.during.start)
            .max()
    };
    check_order(history, |reply| reply.group, last_start)
}

/// A restored group begins above all revisions of the group that it replaces.
fn check_restores(history: &History) -> Verdict {
    let revisions = |group| {
        history
            .answered()
            .filter(move |it| it.1.group == group)
            .map(|it| it.1.revision)
    };
    for (&cluster_id, group) in &history.groups {
        if let Some(last) = group.backup.as_ref().and_then(|it| revisions(it.of).max())
            && let Some(first) = revisions(cluster_id).find(|&it| it <= last)
        {
            return Err(format!(
                "group {} has revision {first}, and its predecessor had {last}",
                group.id
            ));
        }
    }
    Ok(())
}

fn check_registers(history: &History, porcupine: Option<&Porcupine>) -> Verdict {
    let records = registers(history);
    let judgement = crate::judge::judge(&records, porcupine).map_err(|it| it.to_string())?;
    if let Some(violation) = explain(&records, &judgement).into_iter().next() {
        return Err(violation);
    }
    if judgement.undecided > 0 {
        return Err(format!("{} keys are undecided", judgement.undecided));
    }
    let start = |call: &Call, _: &Reply| call.ask.is_linearizable().then_some(call.during.start);
    check_order(history, |reply| reply.group, start)
}

/// The history as operations on registers. A failed put counts in the group in which its value was seen. A restored
/// value counts as a read of the old group during the export, and as the first write of the new one.
fn registers(history: &History) -> Vec<Record> {
    use history::Ask::{Get, Put};
    let mut records = Vec::new();
    let mut add = |node, (group, key), ask, answer, during: &Range<Duration>| {
        let group = history.groups.get(&group).map_or(0, |it| it.id);
        let (register, start, end) = (Register { group, key }, during.start, during.end);
        records.push(Record {
            client: 0,
            node,
            register,
            ask,
            answer,
            revision: 0,
            start,
            end,
        });
    };
    let (mut unknown, mut restored) = (BTreeSet::new(), BTreeSet::new());
    for (call, reply) in history.answered() {
        for value in &reply.values {
            if let Some(put) = writer(history, value)
                && let Err(cause) = &put.outcome
                && unknown.insert(put.serial)
            {
                let register = (origin(history, reply.group, value), value.key);
                add(
                    put.node,
                    register,
                    Put(put.serial),
                    Answer::Unknown(cause.clone()),
                    &put.during,
                );
            }
        }
        let (key, ask) = match call.ask {
            Ask::Put(key) => (key, Put(call.serial)),
            Ask::Get(key) => (key, Get),
            Ask::SerializableGet(_) | Ask::Watch(_) => continue,
        };
        let (found, revision) = reply
            .values
            .first()
            .map_or((0, 0), |it| (it.serial, it.revision));
        let mut group = reply.group;
        add(
            call.node,
            (group, key),
            ask,
            Answer::Found(found),
            &call.during,
        );
        while let Some(backup) = backup_with(history, group, revision)
            && restored.insert((group, key, found))
        {
            add(
                0,
                (group, key),
                Put(found),
                Answer::Found(0),
                &(Duration::ZERO..Duration::from_nanos(1)),
            );
            add(
                0,
                (backup.of, key),
                Get,
                Answer::Found(found),
                &backup.during,
            );
            group = backup.of;
        }
    }
    records
}
