//! Decides whether a node is ready. The node's periodic health evaluation (`Health::step`) calls it, and `/readyz` shows the result.
//!
//! A rolling update or a drain stops the next node as soon as this node is ready. If this node were still behind, its groups would
//! take no writes until it had caught up. Time alone therefore never makes a node ready.
//!
//! A node is ready if all of these conditions hold. `Readiness::step` reports the first one that fails.
//! 1. The node is usable: it is not retired, failed, stuck or isolated.
//! 2. Its *seat* is *healed*, if it has a seat. A seat is a machine's fixed number, under which each new disk gets a new node id.
//!    After a lost disk, the seat is healed once its groups have replaced the former id (`docs/internals/cluster.md#seats`).
//! 3. No replica is *withdrawn*: barred from serving although it has data, for example because its disk was rolled back.
//! 4. Its copy of the records of the *directory* (the cluster's metadata group) does not conflict with its peers' copies.
//! 5. Its replicas have caught up since its start.
//! 6. It has proved that it still has the disk that its peers know. Either the node is *enrolled*: the directory has recorded it with
//!    its disk. Or each replica is *admitted*: the group's leader has confirmed it as a member.
//! 7. No group waits for the replacement of a replica that this node has lost (`lost_replicas.rs`).
//!
//! A replica announces its admission with the event `member_ready`, on which external controllers wait.

use std::fmt;
use std::time::Duration;

use multiraft_engine::state_machine::Withdrawal;
use multiraft_engine::types::GroupId;

use super::timing::FirstSeenTimes;
use super::{Action, Admission, Enrolment, FreeSpace, Replica, Standing, StepContext, Verdicts};
use crate::internal::leading::divergent_histories_error;
use crate::internal::seats::Unhealed;

/// How long a node that serves other groups waits for a replica that cannot catch up.
const STARTUP_GRACE_TIME: Duration = Duration::from_secs(120);
/// How long a replica waits for a first response from its group before it sends the event `member_ready` anyway. The time exceeds
/// the transport's interval between two connection attempts.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a node is not ready. Its text is the body of `/readyz`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unready {
    /// The node has left the cluster for good.
    Retired,
    /// The node is failed, stuck or isolated. The text comes from [`Verdicts::unusable_reason`].
    Unusable(&'static str),
    /// The cluster has not yet replaced the replicas that were lost with this machine's previous disk.
    Unhealed(Unhealed),
    /// Some replicas are withdrawn. The fields are the most serious reason, the first group with that reason, and the number of such
    /// groups.
    Withdrawn(Withdrawal, GroupId, usize),
    /// Peers have a divergent history of the directory's records.
    ConflictingRecords,
    /// The node is starting, or a replica has not caught up since the start.
    CatchingUp,
    /// No leader of this group has admitted the local replica.
    NotAdmitted(GroupId),
    /// This group has lost its voter on this node. The number counts all such groups.
    LostReplica(GroupId, usize),
}

/// The state that the readiness check keeps between its steps.
#[derive(Debug, Default)]
pub(super) struct Readiness {
    /// The time at which the node had started all its services. All times are on the clock of `StepContext::now`.
    started_at: Option<Duration>,
    /// The replicas that existed at startup, and have not caught up yet.
    not_caught_up: Vec<GroupId>,
    /// The last time at which any of those replicas was able to catch up: it had a leader on another node, and there was disk space.
    could_catch_up_at: Duration,
    /// Whether the seat is known to be healed. It is not checked again after that.
    is_healed: bool,
    /// The time since which each replica has waited for its admission.
    unadmitted: FirstSeenTimes<GroupId>,
}

impl Readiness {
    /// Returns the most serious reason why the node is not ready, or `None` if it is ready. `group_lacking_voter` is a group that
    /// has lost its voter on this node, and keeps the node unready (see `lost_replicas.rs`).
    pub fn step(
        &mut self,
        context: StepContext,
        verdicts: &Verdicts,
        group_lacking_voter: Option<GroupId>,
        actions: &mut Vec<Action>,
    ) -> Option<Unready> {
        self.unadmitted.update(
            context.now,
            context.observed.unsettled.unadmitted.keys().copied(),
        );
        actions.extend(self.announce_leaderless(context));
        self.track_startup(context, verdicts);
        let unhealed = self.check_seat(context).err();
        let is_catching_up = self.started_at.is_none() || !self.not_caught_up.is_empty();
        (context.observed.is_retired.then_some(Unready::Retired))
            .or(verdicts.unusable_reason().map(Unready::Unusable))
            .or(unhealed.map(Unready::Unhealed))
            .or_else(|| worst_withdrawal(context))
            .or(context
                .observed
                .has_conflicting_records
                .then_some(Unready::ConflictingRecords))
            .or(is_catching_up.then_some(Unready::CatchingUp))
            .or_else(|| {
                self.group_awaiting_admission(context)
                    .map(Unready::NotAdmitted)
            })
            .or(group_lacking_voter
                .map(|group| Unready::LostReplica(group, verdicts.lost_replicas.len())))
    }

    /// Whether the node is still starting, or has started less than `STARTUP_GRACE_TIME` ago.
    fn is_starting(&self, now: Duration) -> bool {
        self.started_at
            .is_none_or(|at| now < at + STARTUP_GRACE_TIME)
    }

    /// Fails until the seat is healed.
    fn check_seat(&mut self, context: StepContext) -> Result<(), Unhealed> {
        if !self.is_healed {
            context.observed.lookups.check_seat()?;
            // The check has used this node's copy of the records. On an old disk, that copy lacks the seat's later node ids. The
            // result is therefore final only if the directory's leader has just confirmed the copy.
            self.is_healed = context.observed.enrolment == Enrolment::Confirmed;
        }
        Ok(())
    }

    /// Updates the list of replicas that have not caught up since startup.
    ///
    /// The list is cleared early if `STARTUP_GRACE_TIME` has passed, none of its replicas can catch up, and the node can serve other
    /// groups. Otherwise one group without a quorum, or disks that are all full, would keep all nodes from serving their other clients.
    ///
    /// The replicas must have been unable to catch up for `settling_time` (a few election timeouts), so one election does not end the wait.
    fn track_startup(&mut self, context: StepContext, verdicts: &Verdicts) {
        let lookups = context.observed.lookups;
        if self.started_at.is_none() && context.observed.has_started {
            self.started_at = Some(context.now);
            self.not_caught_up = lookups.groups();
        }
        let has_remote_leader = |replica: Replica| {
            replica
                .leader
                .is_some_and(|leader| leader != context.settings.node)
        };
        self.not_caught_up.retain(|group| {
            let replica = lookups.replica(*group);
            // `Puts` means that the disk has space for all kinds of writes.
            let has_space = context.observed.disk.free_space == FreeSpace::Puts;
            if must_catch_up(replica) && has_remote_leader(replica) && has_space {
                self.could_catch_up_at = context.now;
            }
            must_catch_up(replica)
        });
        let cannot_catch_up =
            context.now > self.could_catch_up_at + context.settings.settling_time();
        if !self.not_caught_up.is_empty()
            && !self.is_starting(context.now)
            && cannot_catch_up
            && can_serve(context, verdicts)
        {
            self.not_caught_up.clear();
        }
    }

    /// Returns a group whose leader must admit the local replica before this node is ready.
    ///
    /// An unadmitted replica blocks readiness in either of two cases:
    /// - No replica of this node is admitted yet.
    /// - The replica still withholds its event `member_ready`, and either the node is starting or the admission is overdue.
    ///
    /// A newly created group therefore does not take a serving node out of its load balancer.
    fn group_awaiting_admission(&self, context: StepContext) -> Option<GroupId> {
        if context.observed.enrolment != Enrolment::None {
            // The enrolment proves that the node has the disk that its peers know.
            return None;
        }
        // `unsettled` describes the replicas that are not in normal service.
        let unsettled = &context.observed.unsettled;
        let blocking = unsettled.unadmitted.iter().find(|(group, admission)| {
            let is_overdue = self.unadmitted.age(context.now, **group) > 2 * FIRST_CONTACT_TIMEOUT;
            let is_withheld = **admission == Admission::Withheld;
            !unsettled.has_admitted
                || (is_withheld && (self.is_starting(context.now) || is_overdue))
        });
        blocking.map(|(group, _)| *group)
    }

    /// Returns the action that sends `member_ready` early, for the replicas that have waited too long for a leader. Otherwise:
    /// 1. an external controller starts one initial member, and waits for its event before it starts the next;
    /// 2. the event waits for a leader;
    /// 3. one member cannot elect a leader, so both wait for ever.
    fn announce_leaderless(&self, context: StepContext) -> Option<Action> {
        let leaderless: Vec<_> = self
            .unadmitted
            .older_than(context.now, FIRST_CONTACT_TIMEOUT)
            .map(|(group, _)| group)
            .filter(|group| context.observed.unsettled.unadmitted[group] == Admission::Withheld)
            .filter(|group| context.observed.lookups.replica(*group).leader.is_none())
            .collect();
        // A node is "shut out" if its peers refuse its connections.
        let may_announce = context.observed.has_started && !context.observed.is_shut_out;
        (may_announce && !leaderless.is_empty()).then_some(Action::Announce(leaderless))
    }
}

/// Whether a replica still has to catch up. A witness stores no data, so it only needs to know a leader.
fn must_catch_up(replica: Replica) -> bool {
    match replica.standing {
        Standing::Absent | Standing::Current => false,
        Standing::Witness => replica.leader.is_none(),
        Standing::NoState | Standing::Replaying => true,
    }
}

/// Whether the node can serve some group. An enrolled node in contact with the directory's leader can, because it forwards calls.
/// Any other node needs a replica that has caught up, and whose leader it reaches.
fn can_serve(context: StepContext, verdicts: &Verdicts) -> bool {
    let serves = |group| {
        let replica = context.observed.lookups.replica(group);
        !must_catch_up(replica)
            && replica
                .leader
                .is_some_and(|leader| verdicts.reached.contains(&leader))
    };
    context.observed.enrolment == Enrolment::Confirmed
        || context.observed.lookups.groups().into_iter().any(serves)
}

/// Returns the most serious reason for which replicas are withdrawn, if any are.
fn worst_withdrawal(context: StepContext) -> Option<Unready> {
    let withdrawn = &context.observed.unsettled.withdrawn;
    // The variants of `Withdrawal` are ordered with the most serious first.
    let (group, worst) = withdrawn
        .iter()
        .min_by_key(|(_, withdrawal)| **withdrawal)?;
    let count = withdrawn.values().filter(|it| *it == worst).count();
    Some(Unready::Withdrawn(*worst, *group, count))
}

impl Unready {
    /// Whether two reasons differ at most in the groups that they name.
    pub(super) fn is_same_kind(self, other: Self) -> bool {
        match (self, other) {
            (Self::Withdrawn(one, ..), Self::Withdrawn(other, ..)) => one == other,
            (Self::NotAdmitted(_), Self::NotAdmitted(_))
            | (Self::LostReplica(..), Self::LostReplica(..))
            | (
                Self::Unhealed(Unhealed::MissingVoter(_)),
                Self::Unhealed(Unhealed::MissingVoter(_)),
            ) => true,
            (one, other) => one == other,
        }
    }
}

impl fmt::Display for Unready {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        match *self {
            Self::Retired => f.write_str(
                "RETIRED: this node has left the cluster for good: stop it, and start the machine with an empty data directory and a \
                 new id if you need it again\n",
            ),
            Self::Unusable(reason) => f.write_str(reason),
            Self::LostReplica(group, count) => writeln!(
                f,
                "REFILLING: group {group} (1 of {count}) has lost its replica on this node: stop no other node\n\
                 `multiraft cluster plan` shows the refill, or what blocks it. A pinned group needs `multiraft group manage`. \
                 A paused planner needs `multiraft cluster resume`."
            ),
            Self::Unhealed(unhealed) => f.write_str(&unhealed_text(unhealed)),
            Self::Withdrawn(withdrawal, group, count) => {
                let status_code = match withdrawal {
                    Withdrawal::Conflict => "CONFLICT",
                    Withdrawal::Kept => "EXPORTING",
                    Withdrawal::InDoubt | Withdrawal::Uncounted => "REJOINING",
                };
                let (cause, remedy) = (withdrawal.cause(), withdrawal.remedy());
                writeln!(
                    f,
                    "{status_code}: group {group} (1 of {count}): {cause}\n{remedy}"
                )
            }
            Self::ConflictingRecords => {
                writeln!(f, "CONFLICT: {}", divergent_histories_error().message())
            }
            Self::CatchingUp => f.write_str("CATCHING_UP"),
            Self::NotAdmitted(group) => writeln!(
                f,
                "NOT_ADMITTED: no leader of group {group} has admitted this replica: check that the other members run the same version, \
                 that no other process has this node's id, and that no directory has bound the id to a former disk"
            ),
        }
    }
}

fn unhealed_text(unhealed: Unhealed) -> String {
    match unhealed {
        Unhealed::Unenrolled => {
            "NOT_ENROLLED: this seat has no records of a directory yet\n".to_owned()
        }
        Unhealed::FormerVoter(id) => format!(
            "HEALING: groups still count on node {id}, this seat's lost disk: `multiraft node retire {id}` skips --dead-after\n"
        ),
        Unhealed::LaterVoter(id) => format!(
            "HEALING: groups count on node {id}, this seat's later disk: start the seat with that disk, or with an empty one\n"
        ),
        Unhealed::MissingVoter(group) => format!(
            "HEALING: group {group} lacks a voter: `multiraft cluster plan` shows the moves, or what blocks them\n"
        ),
    }
}
