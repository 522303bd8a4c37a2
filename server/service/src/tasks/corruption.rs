//! Detects replicas whose data has diverged, by comparing the digests (checksums of the whole state) of each group's members.
//!
//! A *comparison* runs through the group's log, in `Check` entries ("checks"):
//! 1. One member proposes the check that begins the comparison. Each member takes its own digest when it applies that entry.
//! 2. The members report their digests in further checks, if [`compare`] decides that a report is needed.
//! 3. A member whose digest differs from the majority's raises the CORRUPT alarm. That member then refuses clients until an operator
//!    makes it join the group again.
//!
//! The leader begins one comparison per period if the group has changed. Any member also begins one after it has loaded the group
//! from disk. An idle group gets no further entries, so it stays quiesced (sends no heartbeats).
//!
//! The period is divided into phases, and a group's id selects its phase, so the groups of a node do not all compare at once.
//!
//! [`compare`]: multiraft_kv::compare

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::types::GroupId;
use multiraft_kv::command::{Request, encode_command};
use multiraft_kv::compare::{Comparisons, Decision};
use multiraft_kv::machine::AppliedCheck;
use multiraft_proto::etcdserverpb::alarm_request::AlarmAction;
use multiraft_proto::etcdserverpb::{AlarmRequest, AlarmType};
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use crate::groups::backend::Backend;
use crate::groups::gate::Gate;

/// The number of phases in a period.
const PHASES: u32 = 20;
/// The shortest phase, whatever the period.
const MIN_PHASE: Duration = Duration::from_millis(10);
/// How long a comparison waits for disconnected members, if the digests of the connected members differ and none has a majority.
const ABSENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// Takes part in the comparisons of this node's groups. Never returns.
///
/// The node begins a comparison in each `period` for each changed group that it leads. With a period of zero, it begins none.
/// `gate` gives access to each group's log and state.
pub async fn watch<B: Backend>(gate: Gate<B>, period: Duration) {
    let mut checks = gate.backend().machine().checks();
    let member = gate.backend().header_info().member_id;
    let mut phase_timer = tokio::time::interval((period / PHASES).max(MIN_PHASE));
    phase_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut phase = 0;
    let mut checker = Checker {
        missed: gate.backend().machine().take_missed_checks(),
        gate,
        comparisons: Comparisons::new(member, ABSENCE_TIMEOUT),
        proposals: JoinSet::new(),
    };
    loop {
        tokio::select! {
            applied = checks.recv() => match applied {
                Ok(applied) => checker.on_check(applied).await,
                Err(RecvError::Lagged(_)) => {} // a later comparison replaces the missed ones
                Err(RecvError::Closed) => return,
            },
            _ = phase_timer.tick(), if !period.is_zero() => {
                phase = (phase + 1) % PHASES;
                checker.begin_due_comparisons(phase).await;
            }
            Some(_) = checker.proposals.join_next() => {}
        }
    }
}

/// This node's part in the comparisons of all its groups.
struct Checker<B> {
    gate: Gate<B>,
    comparisons: Comparisons,
    /// The groups that applied a `Check` entry before this task started. Nothing evaluated that entry, so they are compared again.
    /// Otherwise a diverged replica of an idle group would go unnoticed.
    missed: BTreeSet<GroupId>,
    /// The proposals in flight. They run as tasks, so a group without a quorum does not delay the comparisons of the others.
    proposals: JoinSet<()>,
}

impl<B: Backend> Checker<B> {
    /// Handles an applied check, which begins a comparison or reports the digest of a member (possibly this one).
    async fn on_check(&mut self, applied: AppliedCheck) {
        let group = applied.group;
        // `begun_by` is 0 in the entry that begins a comparison.
        if applied.check.begun_by == 0 {
            self.missed.remove(&group);
        }
        self.comparisons.record_check(&applied);
        let Some(alarmed) = self.alarmed_members(group).await else {
            return;
        };
        let voters = self.gate.backend().voters(group);
        let own_id = self.gate.backend().header_info().member_id;
        match self.comparisons.decide(group, &voters, &alarmed) {
            Decision::Nothing => {}
            // This member reports its own digest.
            Decision::Say(check) => self.propose(group, Request::Check(check)),
            // The digests differ, and none has a majority.
            Decision::Raise => {
                tracing::error!(
                    %group,
                    "the members of the group have different data, and no majority agrees: it is refused until one of \
                     them is removed, and joins again"
                );
                self.propose_alarm(own_id, group, AlarmAction::Activate);
            }
            // A majority of the voters has another digest.
            Decision::Yield => {
                tracing::error!(
                    %group,
                    "this member's data is not that of the majority: it is refused here until this node has left the \
                     group and joined again"
                );
                self.propose_alarm(own_id, group, AlarmAction::Activate);
            }
            // This member has the alarm, but its digest now matches the majority's.
            Decision::End => {
                tracing::info!(%group, "this member's data is that of the majority again");
                self.propose_alarm(own_id, group, AlarmAction::Deactivate);
            }
        }
    }

    /// Begins a comparison for each group of this phase that is due, and that this node leads or has just loaded.
    ///
    /// A leader with the CORRUPT alarm also transfers its leadership, in any phase, because such a leader neither expires leases nor
    /// sends snapshots.
    async fn begin_due_comparisons(&mut self, phase: u32) {
        let backend = Arc::clone(self.gate.backend());
        let machine = backend.machine();
        let is_in_phase = |group: &GroupId| group.0 % PHASES == phase;
        // A group is due if it has changed, if its members differed last time, or if its last comparison was missed.
        let due_groups = machine.uncompared().into_iter();
        let due_groups = due_groups.chain(self.comparisons.differing());
        let due_groups = due_groups.chain(self.missed.iter().copied());
        // A corrupt replica is visited in every phase, but only for the transfer of its leadership.
        let due_groups =
            due_groups.filter(|group| is_in_phase(group) || machine.is_corrupt(*group));
        let due_groups: BTreeSet<GroupId> = due_groups.collect();
        if due_groups.is_empty() {
            return;
        }
        let led: BTreeSet<GroupId> = backend.led().into_iter().collect();
        for group in due_groups {
            let leads = led.contains(&group);
            // A follower begins a comparison only for a reason that the leader cannot know: the follower has missed a comparison, or
            // its replica is unverified (not compared since this node loaded it).
            if !leads && !machine.is_unverified(group) && !self.missed.contains(&group) {
                continue;
            }
            let alarmed = self.alarmed_members(group).await.unwrap_or_default();
            if leads && machine.is_corrupt(group) {
                // `hand_over` transfers the leadership to a member that does not have the alarm.
                backend.hand_over(group, &alarmed);
            }
            if is_in_phase(&group) {
                self.begin_comparison(group, &alarmed, leads);
            }
        }
    }

    /// Proposes a comparison. A leader first ends the alarms of members that have left the group.
    fn begin_comparison(&mut self, group: GroupId, alarmed: &BTreeSet<u64>, leads: bool) {
        let backend = Arc::clone(self.gate.backend());
        let has_left_group = |member: &&u64| leads && !backend.is_member(group, **member);
        for &former_member in alarmed.iter().filter(has_left_group) {
            self.propose_alarm(former_member, group, AlarmAction::Deactivate);
        }
        // The attendance counts the voters and the connected members, including this one. A member without connected peers begins a
        // comparison only if that could end an alarm.
        let attendance = backend.attendance(group);
        let attendance = attendance.filter(|counts| counts.connected > 1 || !alarmed.is_empty());
        if let Some(attendance) = attendance {
            let check = self.comparisons.begin(attendance);
            self.propose(group, Request::Check(check));
        }
    }

    /// Returns the members with the CORRUPT alarm, or `None` if the local replica cannot be read.
    async fn alarmed_members(&self, group: GroupId) -> Option<BTreeSet<u64>> {
        if !self.gate.backend().machine().has_alarm(group) {
            return Some(BTreeSet::new());
        }
        let alarmed = self
            .gate
            .ask(group, move |machine| machine.corrupt_members(group));
        alarmed.await.ok()
    }

    fn propose_alarm(&mut self, member_id: u64, group: GroupId, action: AlarmAction) {
        let alarm = AlarmRequest {
            action: action.into(),
            member_id,
            alarm: AlarmType::Corrupt.into(),
        };
        self.propose(group, Request::Alarm(alarm));
    }

    /// Proposes a request in the background. If the proposal fails, the next comparison repeats it.
    fn propose(&mut self, group: GroupId, request: Request) {
        let command = match encode_command(request) {
            Ok(command) => command,
            Err(refusal) => {
                tracing::error!(%group, %refusal, "a check is not encoded");
                return;
            }
        };
        let backend = Arc::clone(self.gate.backend());
        self.proposals.spawn(async move {
            if let Err(error) = backend.propose(group, command, None).await {
                tracing::debug!(%group, %error, "the other members are not told");
            }
        });
    }
}
