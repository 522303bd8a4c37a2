//! Whether the members of a group have the same data: compared in the background, through the group's log.
//!
//! Who leads a group begins, a small part at a time and one a second for all groups of the node; [`compare`] says what
//! comes of it. A member whose data is not that of the majority refuses its clients, until an operator has it join anew.
//!
//! [`compare`]: multiraft_kv::compare

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::types::GroupId;
use multiraft_kv::command::{Request, encode_command};
use multiraft_kv::compare::{Comparisons, Decision, Due};
use multiraft_kv::machine::AppliedCheck;
use multiraft_proto::etcdserverpb::alarm_request::AlarmAction;
use multiraft_proto::etcdserverpb::{AlarmRequest, AlarmType};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, MissedTickBehavior};

use super::backend::Backend;
use super::gate::Gate;

/// Bytes of history that are compared at a time, about.
const PART_BYTES: usize = 4 << 20;
/// Between two parts.
const PART_PERIOD: Duration = Duration::from_secs(1);
/// Between two looks at which groups are due, at least.
const LOOK_PERIOD: Duration = Duration::from_secs(5);
/// So long members that are away may come back and decide who is right, where the others differ.
const ABSENCE: Duration = Duration::from_secs(60);
/// A node that starts has other things to do first.
const START_PAUSE: Duration = Duration::from_secs(60);

/// Compares the groups of this node with their other members: those that it leads at least each `period`, if they
/// change, and never for zero. Never ends itself.
pub async fn watch<B: Backend>(gate: Gate<B>, period: Duration) {
    let mut checks = gate.backend().machine().checks();
    let member = gate.backend().header_info().member_id;
    let begins = !period.is_zero();
    let most = if begins { period } else { Duration::MAX };
    let start = Instant::now() + most.min(START_PAUSE);
    let every = |period: Duration| {
        let mut interval = tokio::time::interval_at(start, most.min(period));
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        interval
    };
    let (mut looks, mut parts) = (every(LOOK_PERIOD), every(PART_PERIOD));
    let mut node = Comparing {
        gate,
        period,
        comparisons: Comparisons::new(member, ABSENCE),
        due: VecDeque::new(),
    };
    loop {
        tokio::select! {
            applied = checks.recv() => match applied {
                Ok(applied) => node.answer(applied).await,
                Err(RecvError::Lagged(_)) => {} // there will be others
                Err(RecvError::Closed) => return,
            },
            _ = looks.tick(), if begins => node.look().await,
            _ = parts.tick(), if begins => node.begin_next().await,
        }
    }
}

struct Comparing<B> {
    gate: Gate<B>,
    period: Duration,
    comparisons: Comparisons,
    due: VecDeque<Next>,
}

/// A group that is to be compared.
struct Next {
    group: GroupId,
    /// From this revision on.
    first: i64,
    has_alarm: bool,
}

impl<B: Backend> Comparing<B> {
    /// Another member, or this one, has told what it has.
    async fn answer(&mut self, applied: AppliedCheck) {
        let group = applied.group;
        if let Some(part) = self.comparisons.note(&applied) {
            let hashed = self.gate.ask(group, move |m| m.hash_of(group, part));
            match hashed.await {
                Ok(Some(hash)) => self.comparisons.found(group, hash),
                Ok(None) => return, // compacted meanwhile
                Err(status) => {
                    tracing::debug!(%group, %status, "nothing to compare with the other members");
                    return;
                }
            }
        }
        let alarmed = self.gate.ask(group, move |m| m.corrupt_members(group));
        let Ok(alarmed) = alarmed.await else {
            return;
        };
        let voters = self.gate.backend().voters(group);
        match self.comparisons.decide(group, &voters, &alarmed) {
            Decision::Nothing => {}
            Decision::Say(check) => self.propose(group, Request::Check(check)).await,
            Decision::Raise => {
                tracing::error!(
                    %group,
                    "the members of the group have different data, and no majority agrees: it is refused until one of \
                     them is removed, and joins again"
                );
                self.alarm(group, AlarmAction::Activate).await;
            }
            Decision::Yield => {
                tracing::error!(
                    %group,
                    "this member's data is not that of the majority: it is refused here until this node has left the \
                     group and joined again"
                );
                self.alarm(group, AlarmAction::Activate).await;
            }
            Decision::End => {
                tracing::info!(%group, "this member's data is that of the majority again");
                self.alarm(group, AlarmAction::Deactivate).await;
            }
        }
    }

    /// Finds the groups that are due, once those found before have had their turn. Those whose members differ come first.
    async fn look(&mut self) {
        if !self.due.is_empty() {
            return;
        }
        let backend = Arc::clone(self.gate.backend());
        let looking = move || backend.machine().comparable(&backend.led());
        let groups = tokio::task::spawn_blocking(looking).await;
        for (group, revision, has_alarm) in groups.unwrap_or_default() {
            let next = |first| Next {
                group,
                first,
                has_alarm,
            };
            match self.comparisons.due(group, has_alarm) {
                Due::Again(first) => self.due.push_front(next(first)),
                Due::Next(first) => self.due.push_back(next(first)),
                Due::Done(last, since) if since >= self.period && last != revision => {
                    self.due.push_back(next(0));
                }
                Due::Done(..) => {}
            }
        }
    }

    /// Tells the members of the first of them what this one has of its next part.
    async fn begin_next(&mut self) {
        let Some(next) = self.due.pop_front() else {
            return;
        };
        let (group, first) = (next.group, next.first);
        if next.has_alarm {
            self.forget_gone(group).await;
        }
        let Some(attendance) = self.gate.backend().attendance(group) else {
            return;
        };
        // Nobody else has the data: a member alone can only find that its alarm is over.
        if attendance.connected == 1 && !next.has_alarm {
            return;
        }
        let hashed = self
            .gate
            .ask(group, move |m| m.next_part(group, first, PART_BYTES));
        match hashed.await {
            Ok(Some(hashed)) => {
                let check = self.comparisons.begin(&hashed, attendance);
                self.propose(group, Request::Check(check)).await;
                if !hashed.is_end {
                    let first = hashed.part.last + 1;
                    self.due.push_front(Next { first, ..next });
                }
            }
            Ok(None) => self.due.push_back(next), // compacted meanwhile
            Err(status) => tracing::debug!(%group, %status, "a group is not compared"),
        }
    }

    /// The alarm of a member that has left the group ends.
    async fn forget_gone(&self, group: GroupId) {
        let alarmed = self.gate.ask(group, move |m| m.corrupt_members(group));
        for member in alarmed.await.unwrap_or_default() {
            if !self.gate.backend().is_member(group, member) {
                self.alarm_of(member, group, AlarmAction::Deactivate).await;
            }
        }
    }

    async fn alarm(&self, group: GroupId, action: AlarmAction) {
        let own = self.gate.backend().header_info().member_id;
        self.alarm_of(own, group, action).await;
    }

    async fn alarm_of(&self, member_id: u64, group: GroupId, action: AlarmAction) {
        let alarm = AlarmRequest {
            action: action.into(),
            member_id,
            alarm: AlarmType::Corrupt.into(),
        };
        self.propose(group, Request::Alarm(alarm)).await;
    }

    /// What fails is tried again with the next comparison.
    async fn propose(&self, group: GroupId, request: Request) {
        let command = match encode_command(request) {
            Ok(command) => command,
            Err(refusal) => {
                tracing::error!(%group, %refusal, "a check is not encoded");
                return;
            }
        };
        if let Err(error) = self.gate.backend().propose(group, command, None).await {
            tracing::debug!(%group, %error, "the other members are not told");
        }
    }
}
