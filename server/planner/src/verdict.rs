//! Decides whether a replica move that a group needs can start now, and whether a move in progress must be undone.
//! `Planner::round` asks for this decision for each group that has changed. A move adds, removes or replaces one voter.
//!
//! The rules are:
//! - A move starts only while a majority of the group's voters is live.
//! - A move other than *healing* (replacing a dead or failed voter) also waits until all remaining voters are up.
//! - No move starts during a *mass failure*, in which many nodes that share groups fail at once. A `Guard` reports that state.
//!
//! A node has two independent states:
//! - Its `Health` worsens with the time since its last report: up, late, silent, absent, dead.
//! - Its `Wish` is what the operator has requested: active, in maintenance, leaving, or retired (gone for good).
//!
//! A node is *live* if it is up and not retired. A single replica can *fail* while its node is live.

use crate::cell::Guard;
use crate::choice::Choice;
use crate::needs::{GroupCheck, Need};
use crate::{Blocked, Group, Health, Hold, Move, Obstacle, Planner, Reason, Wish};

/// The planner's decision for one group.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Verdict {
    /// The group needs no move, is already moving, is still being created, or waits to see whether its late nodes return.
    Idle,
    /// The move in progress must be undone.
    Undo,
    /// This move starts now.
    Start(Move),
    /// The move waits because the group's leader is sending too many snapshots for other moves.
    WaitForLeader(Reason),
    /// The move waits because its target is busy with other moves. The number is the target's node id.
    WaitForTarget(Reason, u32),
    /// The move is blocked until the group or a node changes, or the planner is resumed after a pause.
    Blocked(Blocked),
    /// Like `Blocked`, but a change of disk use may also end the obstacle. The group is therefore examined in every round.
    BlockedBySpace(Blocked),
}

impl Planner {
    /// Decides what to do with a group. `reserved` has the target nodes that more urgent moves are waiting for.
    pub(crate) fn verdict(&self, id: u32, reserved: &[u32]) -> Verdict {
        // A group's `hold` is a reason not to move it. A group that is still being created gets no decision.
        let Some(entry) = self
            .groups
            .get(&id)
            .filter(|entry| entry.group.hold != Some(Hold::Creating))
        else {
            return Verdict::Idle;
        };
        let check = GroupCheck {
            planner: self,
            id,
            group: &entry.group,
            reserved,
        };
        if !entry.is_undoing
            && entry
                .group
                .moving
                .is_some_and(|moving| self.should_undo(id, moving))
        {
            return Verdict::Undo;
        }
        check.verdict()
    }

    /// Returns the `NoQuorum` obstacle if at least half of the group's voters are retired, or are silent or worse. A voter that is only
    /// late does not count here, because it may report again at once.
    pub(crate) fn lack_of_quorum(&self, id: u32) -> Option<Blocked> {
        let group = &self
            .groups
            .get(&id)
            .filter(|entry| entry.group.hold != Some(Hold::Creating))?
            .group;
        let mut lost_voters = group.voters.iter().copied().filter(|voter| {
            let node = &self.hosts[voter].node;
            node.health >= Health::Silent || node.wish == Wish::Retired
        });
        (lost_voters.clone().count() * 2 >= group.voters.len()).then(|| Blocked {
            group: id,
            reason: Reason::Heal,
            from: lost_voters.next(),
            obstacle: Obstacle::NoQuorum,
        })
    }

    pub(crate) fn live_voter_count(&self, group: &Group) -> usize {
        group
            .voters
            .iter()
            .filter(|voter| self.hosts[voter].is_live())
            .count()
    }

    /// Whether a move should be undone, because its target is unusable or the dead voter that it replaces has returned.
    fn should_undo(&self, id: u32, moving: Move) -> bool {
        let host = |node: Option<u32>| node.map(|node| &self.hosts[&node]);
        // A move that a restore from a backup is waiting for is undone sooner when its target stops reporting.
        let undo_threshold = if self.needed_by_restore.contains(&id) {
            Health::Late
        } else {
            Health::Absent
        };
        let is_target_unusable = host(moving.to)
            .is_some_and(|to| to.node.health >= undo_threshold || !to.is_meant_to_stay());
        // Healing is no longer needed if the replaced voter's node is back, and its replica has not failed.
        let has_source_returned =
            host(moving.from).is_some_and(|from| from.is_live() && from.is_meant_to_stay());
        let source_replica_works = moving.from.is_none_or(|from| !self.has_failed(id, from));
        let is_needless_healing =
            moving.reason == Reason::Heal && has_source_returned && source_replica_works;
        is_target_unusable || is_needless_healing
    }
}

impl GroupCheck<'_> {
    /// Returns the decision for the group's most urgent need that can proceed, or else its first obstacle.
    fn verdict(&self) -> Verdict {
        if let Some(blocked) = self.planner.lack_of_quorum(self.id) {
            return Verdict::Blocked(blocked);
        }
        if self.group.moving.is_some() {
            return Verdict::Idle;
        }
        // The operator chooses the members of a pinned group, so a needed move is only reported.
        if self.group.hold == Some(Hold::Pinned) {
            // `Drain` is the reason for a move off a node that is leaving the cluster.
            let voters_to_replace = self.voters_to_replace().map(|voter| (Reason::Heal, voter));
            let leaving = self
                .voters_where(|host| !host.is_meant_to_stay())
                .map(|voter| (Reason::Drain, voter));
            let first = voters_to_replace.chain(leaving).next();
            return first.map_or(Verdict::Idle, |(reason, from)| {
                Verdict::Blocked(self.blocked(reason, Some(from), Obstacle::Pinned))
            });
        }
        // A *need* is a move that the group requires. A need that cannot be met does not block a less urgent need.
        let mut first_obstacle = Verdict::Idle;
        for need in self.needs() {
            match (self.check_need(need), first_obstacle) {
                (
                    verdict @ (Verdict::Undo
                    | Verdict::Start(_)
                    | Verdict::WaitForLeader(_)
                    | Verdict::WaitForTarget(..)),
                    _,
                ) => {
                    return verdict;
                }
                // `first_obstacle` is `Idle` until a need is blocked.
                (verdict, Verdict::Idle) => first_obstacle = verdict,
                // The first obstacle stays, but a change of disk use must now trigger another check.
                (Verdict::BlockedBySpace(_), Verdict::Blocked(blocked)) => {
                    first_obstacle = Verdict::BlockedBySpace(blocked);
                }
                // The obstacle of the more urgent need is the one reported.
                (Verdict::Idle | Verdict::Blocked(_) | Verdict::BlockedBySpace(_), _) => {}
            }
        }
        first_obstacle
    }

    /// Applies the safety rules and limits that hold for every move.
    fn check_need(&self, need: Need) -> Verdict {
        // `from` is the voter to remove, if any. `to` is the result of the search for a target, or `None` if the move adds no voter.
        let Need { reason, from, to } = need;
        let (planner, group) = (self.planner, self.group);
        let blocked = |obstacle| self.blocked(reason, from, obstacle);
        let is_needed_by_restore = planner.needed_by_restore.contains(&self.id);
        // The mass failure guard does not apply to the cluster's metadata group, or to a group that a restore is waiting for.
        let guard = if group.is_essential || is_needed_by_restore {
            Guard::Clear
        } else {
            planner.guard(&group.voters)
        };
        // The obstacle to report if the search has found no target. In a `Requested` move, the operator has chosen the destination.
        let no_target_obstacle = if reason == Reason::Zones {
            Obstacle::NoZone
        } else if reason == Reason::Requested {
            Obstacle::Destination
        } else {
            Obstacle::NoNode
        };
        // A voter that is down blocks the move, unless the move removes that voter. A move that only spreads the voters over zones
        // waits for all voters. A brief outage of a zone could otherwise cause such a move.
        let exempt_voter = from.filter(|_| reason != Reason::Zones);
        let is_other_voter_down = self
            .voters_where(|host| !host.is_live())
            .any(|voter| Some(voter) != exempt_voter);
        let lacks_live_majority = planner.live_voter_count(group) * 2 <= group.voters.len();
        // Healing normally proceeds while another voter is down. The exception is the removal of a failed replica from a live node,
        // without a replacement. That replica may still vote, so its removal could cost the group its quorum.
        let removes_live_vote =
            to.is_none() && from.is_some_and(|node| planner.hosts[&node].is_live());
        let needs_other_voters_up = reason != Reason::Heal || removes_live_vote;
        // The first matching arm decides, so the order of the arms is the precedence of the obstacles.
        match to {
            // `Tripped` means a mass failure. Healing always reports that obstacle. Any other move reports it unless the move lacks
            // a target, which the next two arms report instead.
            _ if guard == Guard::Tripped && (reason == Reason::Heal || need.has_node()) => {
                Verdict::Blocked(blocked(Obstacle::MassFailure))
            }
            Some(Choice::NoNode) => Verdict::Blocked(blocked(no_target_obstacle)),
            Some(Choice::NoSpace) => Verdict::BlockedBySpace(blocked(no_target_obstacle)),
            // `Suspected` means that a mass failure may be starting. Both conditions are caused by late nodes, so no obstacle is
            // reported yet. Those nodes soon become up or silent, and either change makes the planner examine the group again.
            _ if guard == Guard::Suspected || lacks_live_majority => Verdict::Idle,
            _ if needs_other_voters_up && is_other_voter_down => {
                Verdict::Blocked(blocked(Obstacle::VoterDown))
            }
            // `Stalled` means that the group's last move made no progress, and the group waits for a retry.
            _ if group.hold == Some(Hold::Stalled) => Verdict::Blocked(blocked(Obstacle::Stalled)),
            _ if planner.is_paused && !is_needed_by_restore => {
                Verdict::Blocked(blocked(Obstacle::Paused))
            }
            // `Busy` without a node means that the group's leader is busy, not the target.
            Some(Choice::Busy(None)) => Verdict::WaitForLeader(reason),
            Some(Choice::Busy(Some(target))) => Verdict::WaitForTarget(reason, target),
            Some(Choice::Node(to)) => Verdict::Start(Move {
                from,
                to: Some(to),
                reason,
            }),
            None => Verdict::Start(Move {
                from,
                to: None,
                reason,
            }),
        }
    }

    fn blocked(&self, reason: Reason, from: Option<u32>, obstacle: Obstacle) -> Blocked {
        Blocked {
            group: self.id,
            reason,
            from,
            obstacle,
        }
    }
}
