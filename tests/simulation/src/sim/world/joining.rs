//! What operators ask of memberships while something is broken: changes, nodes that leave and come back.

use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};
use multiraft_engine::raft::membership::{MemberRole, Membership};
use multiraft_engine::shard::{GroupStatus, ShardInput};
use multiraft_engine::types::{GroupId, NodeId};
use rand::RngExt;

use super::World;
use crate::sim::faults::Fault;
use crate::sim::invariants::Loss;
use crate::sim::trace::Kind;

/// Ticks, on average, until the operators let absent nodes come back to their groups.
const RETURN_TICKS: u64 = 40;
/// Ticks, on average, until they take the next step for a node that has lost something.
const REPAIR_TICKS: u64 = 15;
/// Ticks after which nothing is on its way any more of what was asked: longer than any pause and delay.
const CALM_TICKS: u64 = 150;
/// The same when everything works.
const HEALTHY_CALM_TICKS: u64 = 10;
/// Requests for changes of one group under way at once: with more, nobody could tell what comes of them.
const MAX_REQUESTS: usize = 3;

/// A change of a membership that somebody was asked for.
pub(super) struct Request {
    change: ConfChange,
    /// A node that asks for it again and again.
    leaver: Option<NodeId>,
    /// When it is over. A leaver is told to stay before that.
    until: u64,
}

impl World {
    /// Whether a group can bear a loss now, whatever becomes of all that was asked for. That includes the vote that the
    /// losing node may have asked for.
    pub(super) fn can_bear(&self, group: GroupId, loss: Loss) -> bool {
        let join = match loss {
            Loss::Everything(id) | Loss::State(id) => self.pending_join(group, id),
            Loss::Nothing => None,
        };
        self.can_bear_with(group, loss, join.as_ref())
    }

    /// Whether a change of the membership that somebody asked for may still come.
    pub(super) fn has_requests(&self, group: GroupId) -> bool {
        let requests = self.requests.get(&group).into_iter().flatten();
        requests
            .into_iter()
            .any(|request| request.until > self.tick)
    }

    fn can_bear_with(&self, group: GroupId, loss: Loss, change: Option<&ConfChange>) -> bool {
        if self.recoveries.contains_key(&group) {
            return false;
        }
        let requests = self.requests.get(&group).into_iter().flatten();
        let requests = requests.filter(|request| request.until > self.tick);
        let asked = requests.map(|request| &request.change).chain(change);
        let asked: Vec<ConfChange> = asked.cloned().collect();
        let has_state = |id| self.has_state(group, id);
        self.invariants.can_bear(group, loss, &asked, has_state)
    }

    /// Whether a change leaves a joint configuration in a healthy cluster. Each earlier loss and request has allowed for that.
    ///
    /// A second estimate could refuse it for good. A node that was once wiped counts as forgetful until its incarnation is
    /// recorded, and a leader records none in a joint configuration.
    fn is_due(&self, group: GroupId, change: &ConfChange) -> bool {
        change.changes.is_empty() && self.faults.is_empty() && !self.recoveries.contains_key(&group)
    }

    /// Notes a request if the group bears whatever comes of it.
    fn may_ask(&mut self, group: GroupId, change: &ConfChange, leaver: Option<NodeId>) -> bool {
        let tick = self.tick;
        let requests = self.requests.entry(group).or_default();
        requests.retain(|request| request.until > tick);
        let is_known = requests.iter().any(|request| request.change == *change);
        if requests.len() >= MAX_REQUESTS && !is_known {
            return false;
        }
        if !self.is_due(group, change) && !self.can_bear_with(group, Loss::Nothing, Some(change)) {
            return false;
        }
        let calm = if self.faults.is_empty() {
            HEALTHY_CALM_TICKS
        } else {
            CALM_TICKS
        };
        let request = Request {
            change: change.clone(),
            leaver,
            until: leaver.map_or(tick + calm, |_| u64::MAX),
        };
        let requests = self.requests.entry(group).or_default();
        requests.retain(|known| known.change != *change || known.leaver.is_some());
        requests.push(request);
        true
    }

    /// Notes that a node's last request to join may still arrive, although it will ask no more.
    pub(super) fn note_pending_join(&mut self, group: GroupId, id: NodeId) {
        let request = self.pending_join(group, id).map(|change| Request {
            change,
            leaver: None,
            until: self.tick + CALM_TICKS,
        });
        self.requests.entry(group).or_default().extend(request);
    }

    /// Somebody asks a node for another membership.
    pub(super) fn ask_change(&mut self, at: usize, group: GroupId, change: ConfChange) -> bool {
        let is_asked = self.may_ask(group, &change, None);
        if !is_asked {
            self.note(None, Kind::Fault, || {
                format!("nobody asks for {:?} in g{group}", change.changes)
            });
        }
        if is_asked {
            let reply = self.replies.wait();
            let input = ShardInput::ChangeMembership(group, change, reply);
            self.nodes[at].push(group, input);
        }
        is_asked
    }

    /// A node leaves a group, or its operator thinks better of it.
    pub(super) fn leave(&mut self, at: usize) {
        let group = self.any_group();
        let id = self.nodes[at].id;
        if self.rng.random_bool(0.2) {
            self.give_up(group, id);
            return;
        }
        let change = ConfChange::new(Transition::Auto, vec![Change::Remove(id)]);
        let is_there = self.nodes[at].process.is_some() && self.invariants.is_member(id, group);
        if is_there && self.may_ask(group, &change, Some(id)) {
            let reply = self.replies.wait();
            self.nodes[at].push(group, ShardInput::Leave(group, reply));
            self.fault(Fault::Leave, Some(id), || format!("g{group}"));
        }
    }

    /// Nobody wants a node to leave or join any more; a crash makes it forget the wish as well.
    fn give_up(&mut self, group: GroupId, id: NodeId) {
        let until = self.tick + CALM_TICKS;
        for request in self.requests.entry(group).or_default() {
            if request.leaver == Some(id) {
                (request.leaver, request.until) = (None, until);
            }
        }
        self.node(id).push(group, ShardInput::GiveUp(group));
    }

    /// While something is broken, too, operators let nodes come back: those that have left, and those that have
    /// lost something.
    pub(super) fn repair_sometimes(&mut self) {
        if self.rng.random_range(0..RETURN_TICKS) == 0 {
            self.end_leaves();
            self.join_absent();
            self.repeat_imports();
        }
        let is_replacing = || self.groups.keys().any(|&group| self.has_formers(group));
        if (!self.missing.is_empty() || is_replacing())
            && self.rng.random_range(0..REPAIR_TICKS) == 0
        {
            self.restore_memberships();
            let invariants = &self.invariants;
            self.missing
                .retain(|&(group, id)| !invariants.is_back(id, group));
        }
    }

    /// Nobody asks for anything any more, but for the memberships of the start.
    pub(super) fn end_requests(&mut self) {
        let requests = std::mem::take(&mut self.requests);
        for (group, request) in requests
            .into_iter()
            .flat_map(|(group, all)| all.into_iter().map(move |request| (group, request)))
        {
            if let Some(id) = request.leaver {
                self.node(id).push(group, ShardInput::GiveUp(group));
            }
        }
    }

    /// Who has left needs no wish any more, and who has not gone by now stays.
    fn end_leaves(&mut self) {
        let requests = self.requests.iter();
        let leavers = requests.flat_map(|(&group, requests)| {
            let leavers = requests.iter().filter_map(|request| request.leaver);
            leavers.map(move |id| (group, id))
        });
        for (group, id) in leavers.collect::<Vec<_>>() {
            if !self.invariants.is_member(id, group) || self.rng.random_bool(0.3) {
                self.give_up(group, id);
            }
        }
    }

    /// Every node without a replica of a group, or without its role in it, is asked to join.
    pub(super) fn join_absent(&mut self) {
        self.repeat_bootstraps();
        for replicas in self.statuses() {
            let group = replicas[0].1.group;
            if self.is_importing(group) {
                continue;
            }
            let wanted = self.joiners(group);
            for (&id, member) in &wanted.members {
                if self.is_founding(group, id) || self.is_late(group, id) {
                    self.bootstrap_group(group, id);
                    continue;
                }
                let own = replicas.iter().find(|(at, _)| self.nodes[*at].id == id);
                let is_there = own.is_some_and(|(_, status)| {
                    (!status.is_joining && status.member_role == Some(member.role))
                        || self.is_unattended(id, status)
                });
                if !is_there && own.is_none_or(|(_, status)| is_learning(status, member.role)) {
                    self.join(id, group, wanted.clone());
                }
            }
        }
    }

    fn join(&mut self, id: NodeId, group: GroupId, wanted: Membership) {
        let is_running = self.node(id).process.is_some();
        if is_running && wanted.members.len() > 1 {
            let reply = self.replies.wait();
            self.node(id)
                .push(group, ShardInput::Join(group, wanted, reply));
            self.fault(Fault::Join, Some(id), || format!("g{group}"));
        }
    }
}

/// Whether a replica is on its way to a role.
fn is_learning(status: &GroupStatus, role: MemberRole) -> bool {
    status.is_joining
        || (status.member_role == Some(MemberRole::Learner) && role == MemberRole::Voter)
}
