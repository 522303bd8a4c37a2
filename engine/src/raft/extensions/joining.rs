//! How a node joins a running group, and how the leader handles its requests. `joining/goal.rs` has the side of the node that asks.
//!
//! In the thesis, an administrator tells the leader to add a server (thesis §4.1). Here the new node itself asks, and repeats
//! its `Join` request until it has the role that it wants. Each request causes at most one configuration change:
//!
//! | The node is | It asks to be | The leader |
//! |---|---|---|
//! | Not a member | A voter or a learner | Adds it as a learner. |
//! | Not a member | A witness, which votes but stores no data | Ends its doubt, and adds it as a witness once the request is repeated. |
//! | A learner | A voter | Promotes it, once it has caught up (thesis §4.2.1). |
//! | A member | At another address | Updates the address. |
//! | A member whose disk was wiped | In its role | Records its new incarnation, once the request is repeated. |
//! | The same | In another role | Removes it. Its next request is that of a new node. |
//!
//! The leader recognizes a wiped disk by the node's **incarnation**, the random id of its data directory. The group records the
//! incarnation of each member ([`super::incarnation`]), and each request includes that of its sender.
//!
//! # From a new replica to a voter
//!
//! 1. The new replica sends `Join` to any member, which forwards it to the leader.
//! 2. The leader adds the node as a learner, and sends it appends.
//! 3. The replica accepts no entries yet, and asks for a snapshot. It is *joining* until it has installed one, and never campaigns.
//! 4. The replica's node may have been a member before, so the replica is [in doubt](super::doubt#newcomers) until it has its barrier.
//! 5. The learner sends `Join` again, and the leader promotes it.

mod goal;

pub use self::goal::DesiredMembership;
pub(in crate::raft) use self::goal::MembershipGoal;

use crate::raft::conf_change::{Change, ChangeError, ConfChange, Transition};
use crate::raft::membership::MemberRole;
use crate::raft::message::{JoinRefusal, JoinRequest, Message};
use crate::raft::{Group, Joins, Role};
use crate::types::{Index, NodeId};

/// The leader adds a witness or replaces a wiped member only on a repeated join request, which shows that the sender still runs. A
/// request counts as a repetition only if it arrives at least this many ticks after the previous one. Closer requests may be old ones
/// that were delayed together.
const MIN_REPEAT_TICKS: u64 = 2;
/// A join request counts as a repetition only if it arrives within this many election timeouts of the previous one.
const MAX_REPEAT_TIMEOUTS: u32 = 4;
/// A learner is promoted only if its last round of catching up ([`JoinRound`]) took at most this many election timeouts.
const MAX_ROUND_TIMEOUTS: u32 = 2;

/// A leader's record of a node's latest join request. A *round* is the time from one request to the next.
///
/// The record shows whether the next request is a repetition, and whether a learner has caught up within the round (thesis §4.2.1).
#[derive(Debug, Clone, Copy)]
pub(in crate::raft) struct JoinRound {
    /// The incarnation that has sent the request.
    incarnation: u64,
    /// The leader's commit index at the time of the request. A learner must reach it before it is promoted.
    catch_up_index: Index,
    /// The leader's tick count at the time of the request.
    pub(in crate::raft) tick: u64,
}

impl Group {
    /// Handles a `Join` request. A follower forwards it to the leader, unless another member has already forwarded it.
    ///
    /// `from` is the joining node, or the member that has forwarded the request.
    pub(in crate::raft) fn on_join(&mut self, from: NodeId, request: JoinRequest) {
        // A joining replica cannot act for the group yet. A request with this node's own id is a delayed one, or from another process.
        if self.must_join() || request.node == self.node {
            return;
        }
        // Messages must reach the joining node before it is a member, so `Effects::learned` passes its address to the transport.
        let address = request.member.address.clone();
        let is_forwarded = from != request.node;
        if matches!(self.role, Role::Leader(_)) {
            self.effects().learned.push((request.node, address));
            if let Err(reason) = self.append_join_change(&request) {
                self.send(request.node, Message::JoinRefused(reason));
            }
        } else if !is_forwarded && let Some(leader) = self.leader.filter(|&id| id != request.node) {
            // The joining node may be a wiped node that this follower still regards as its leader. The request must not go back to it.
            self.effects().learned.push((request.node, address));
            self.send(leader, Message::Join(Box::new(request)));
        }
    }

    /// Appends the next configuration change for a join request, if one is due and no other change is pending.
    fn append_join_change(&mut self, request: &JoinRequest) -> Result<(), JoinRefusal> {
        if !self.may_append_conf_change() || self.configuration.is_joint() {
            return Ok(());
        }
        let Some(member_change) = self.next_join_change(request)? else {
            return Ok(());
        };
        let is_removal = matches!(member_change, Change::Remove(_));
        let mut change = ConfChange {
            expected: Some(self.membership.index),
            ..ConfChange::new(Transition::Auto, vec![member_change])
        };
        let address = request.member.address.clone();
        change.addresses.insert(request.node, address);
        let has_incarnation = request.incarnation != 0; // 0 means none
        if has_incarnation && !is_removal {
            change
                .incarnations
                .insert(request.node, request.incarnation);
        }
        // The new membership is computed only to check that the change is valid.
        let new_membership = self.membership.changed(&change, self.log.last().next());
        new_membership.map_err(JoinRefusal::from)?;
        self.try_append_conf_change(&change);
        Ok(())
    }

    /// Returns the next change for a join request, or `None` if no change is needed or due. The table in the module's header lists
    /// the cases. A new round starts for a non-member, for a wiped member, and for a learner that asks for promotion.
    fn next_join_change(&mut self, request: &JoinRequest) -> Result<Option<Change>, JoinRefusal> {
        let (node, requested) = (request.node, &request.member);
        let mut members = self.membership.members.iter();
        if members.any(|(id, other)| *id != node && other.address == requested.address) {
            return Err(JoinRefusal::AddressTaken);
        }
        let is_wiped = self
            .membership
            .has_other_incarnation(node, request.incarnation);
        let current = self.membership.members.get(&node);
        if (is_wiped || current.is_none()) && self.limits.joins == Joins::Invited {
            return Err(JoinRefusal::NotInvited); // In this mode, a node cannot become a member by its own request.
        }
        let Some(current) = current else {
            return Ok(Some(match requested.role {
                MemberRole::Voter | MemberRole::Learner => {
                    self.start_join_round(request); // The snapshot transfer is the learner's first round of catching up.
                    Change::Learner(node)
                }
                MemberRole::Witness if self.may_add_witness(request) => Change::Witness(node),
                MemberRole::Witness => return Ok(None),
            }));
        };
        if is_wiped {
            let is_promotion =
                (current.role, requested.role) == (MemberRole::Learner, MemberRole::Voter);
            let change = if current.role == requested.role || is_promotion {
                Change::Replace(node)
            } else {
                Change::Remove(node)
            };
            // The recorded incarnation is given up only on four conditions:
            // - The sender is a newcomer. Any other replica would count at once, without the entries of the recorded incarnation.
            // - The request is repeated. That gives the sender time to check that no other process with its node id runs at the
            //   recorded address.
            // - The recorded incarnation has not responded to the leader recently. If it still responds, it is the node's current
            //   incarnation, and the request is a delayed one from an older incarnation.
            // - The other voters are a quorum now. The change could otherwise wait until the recorded incarnation has returned, and
            //   would then exclude it.
            let is_due = request.doubt.is_some_and(|mark| mark.is_newcomer)
                && self.start_round_and_check_repeat(request)
                && !self.has_responded_recently(node)
                && self.has_sure_quorum_without(node);
            return Ok(is_due.then_some(change));
        }
        if current.role == requested.role {
            let has_moved = current.address != requested.address;
            return Ok(has_moved.then_some(Change::Update(node)));
        }
        match (current.role, requested.role) {
            (MemberRole::Learner, MemberRole::Voter) => {
                let has_caught_up =
                    self.start_round_and_check_caught_up(request) && !self.is_in_doubt(node);
                Ok(has_caught_up.then_some(Change::Voter(node)))
            }
            _ => Err(JoinRefusal::OtherRole), // A join request can cause no other change of role.
        }
    }

    /// Whether a new witness is sure, and has repeated its request. For a witness in doubt, takes the next step that ends the doubt.
    fn may_add_witness(&mut self, request: &JoinRequest) -> bool {
        let Some(mark) = request.doubt else {
            return self.start_round_and_check_repeat(request);
        };
        // The request that follows the snapshot repeats the one that has caused the barrier.
        if !self.prepare_witness(request.node, mark) {
            self.start_join_round(request);
        }
        false
    }

    /// Whether the member with this id has responded within the last election timeout.
    fn has_responded_recently(&self, node: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let election_ticks = u64::from(self.limits.election_ticks);
        let Some(one_timeout_ago) = leader.ticks.checked_sub(election_ticks) else {
            return true; // The leadership is too new to show that the member is absent.
        };
        let peer = leader.peers.get(&node);
        peer.is_some_and(|peer| peer.is_heard_since(one_timeout_ago))
    }

    /// Whether the sure voters that have responded recently are a quorum without this member.
    fn has_sure_quorum_without(&self, node: NodeId) -> bool {
        let is_present = |id| id == self.node || self.has_responded_recently(id);
        (self.configuration)
            .has_quorum_of(|id| id != node && is_present(id) && !self.is_in_doubt(id))
    }

    /// Starts a learner's next round, and returns whether the learner has caught up in the previous one (thesis §4.2.1).
    ///
    /// The previous request must be recent, and the learner must have all entries that were committed then. A voter that is far
    /// behind would slow down commits.
    fn start_round_and_check_caught_up(&mut self, request: &JoinRequest) -> bool {
        let previous = self.start_join_round(request);
        let timeout_ticks = u64::from(MAX_ROUND_TIMEOUTS * self.limits.election_ticks);
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let peer = leader.peers.get(&request.node);
        let matched = peer.map_or(Index::ZERO, |peer| peer.matched);
        let is_recent = |round: &JoinRound| leader.ticks - round.tick <= timeout_ticks;
        previous.is_some_and(|round| matched >= round.catch_up_index && is_recent(&round))
    }

    /// Starts a round for the request, and returns whether it repeats a recent one. A repetition shows that the sender still runs.
    ///
    /// A witness counts as a voter as soon as it is added, so it is added only on a repeated request. Otherwise:
    ///
    /// 1. The witness's request is delayed, for example in a paused process.
    /// 2. The application cancels the join, and the witness's replica is deleted.
    /// 3. The request arrives, and the group depends on a voter that does not exist.
    fn start_round_and_check_repeat(&mut self, request: &JoinRequest) -> bool {
        let previous = self.start_join_round(request);
        let timeout_ticks = u64::from(MAX_REPEAT_TIMEOUTS * self.limits.election_ticks);
        let Role::Leader(leader) = &self.role else {
            return false;
        };
        let interval = previous.map(|round| leader.ticks - round.tick);
        interval.is_some_and(|interval| (MIN_REPEAT_TICKS..=timeout_ticks).contains(&interval))
    }

    /// Returns the wiped node whose incarnation a pending change replaces, and its new incarnation.
    pub(crate) fn pending_replacement(&mut self) -> Option<(NodeId, u64)> {
        self.log.seal(); // The log lists a change only when it is sealed.
        let (_, change) = self.log.unapplied_conf_changes().next()?;
        let [Change::Replace(node)] = change.changes[..] else {
            return None;
        };
        Some((node, *change.incarnations.get(&node)?))
    }

    /// Lets a wiped node's next request count as a repetition, however soon it follows.
    ///
    /// A wiped node must rejoin all its groups. Once one group has accepted the new incarnation (`pending_replacement`), the
    /// event loop calls this function for the node's other groups. The function backdates the previous request by up to
    /// [`MIN_REPEAT_TICKS`].
    pub(crate) fn skip_rejoin_delay(&mut self, node: NodeId, incarnation: u64) {
        if self.membership.has_other_incarnation(node, incarnation)
            && let Role::Leader(leader) = &mut self.role
            && let Some(round) = leader.join_rounds.get_mut(&node)
        {
            let backdated_tick = leader.ticks.saturating_sub(MIN_REPEAT_TICKS);
            round.tick = round.tick.min(backdated_tick);
        }
    }

    /// Starts a round for the request, and returns the previous round if it belongs to the same incarnation.
    fn start_join_round(&mut self, request: &JoinRequest) -> Option<JoinRound> {
        let Role::Leader(leader) = &mut self.role else {
            return None;
        };
        let round = JoinRound {
            incarnation: request.incarnation,
            catch_up_index: self.log.commit(),
            tick: leader.ticks,
        };
        let previous = leader.join_rounds.insert(request.node, round);
        previous.filter(|previous| previous.incarnation == round.incarnation)
    }
}

impl From<ChangeError> for JoinRefusal {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::TooManyMembers(_) => Self::TooManyMembers,
            ChangeError::NoVoter => Self::LastVoter,
            // `JoinRefusal` has no variants for the remaining errors, so `OtherRole` stands for all of them.
            ChangeError::Overtaken { .. }
            | ChangeError::AlreadyJoint
            | ChangeError::NotJoint
            | ChangeError::NothingToLeave
            | ChangeError::TooManyVoters
            | ChangeError::WitnessStays(_) => Self::OtherRole,
        }
    }
}
