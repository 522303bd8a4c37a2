//! Sequences of steps that lead a group far from its start, and that single draws would rarely put together.
//!
//! A plan only sets a scene. The drawn steps after it, and the mutations of its prefix, look for the bug.

use multiraft_engine::raft::conf_change::Change;
use multiraft_engine::raft::membership::MemberRole;
use rand::RngCore;

use super::dice::{below, one_in, pick};
use crate::judge::{Node, Nodes, id_of};
use crate::model::{Act, Changes, Step, World};

/// One part of a plan.
#[derive(Debug, Clone, Copy)]
pub enum Move {
    Take(Step),
    /// All work that is due and not held up is done, up to so many steps.
    Drain(usize),
    /// These nodes lose all their messages, and all others get theirs.
    Isolate(Nodes),
    /// Some kinds of this node's work are held up.
    Slow(Node),
}

const DRAIN: Move = Move::Drain(60);

fn at(node: Node, act: Act) -> Move {
    Move::Take(Step::At(node, act))
}

/// The clocks run until the group has nothing left to do. It has recorded its incarnations then, and may quiesce.
pub fn settle(rng: &mut impl RngCore, world: &World) -> Vec<Move> {
    let tick = Move::Take(Step::Tick(world.setup.all(), 1));
    let mut plan = vec![Move::Isolate(Nodes::default()), DRAIN];
    plan.extend([tick, DRAIN].repeat(2 + below(rng, 5)));
    plan
}

/// A follower misses entries that its leader compacts, and gets a snapshot. The second one meets the restore of the first.
pub fn leave_behind(rng: &mut impl RngCore, leader: Node, follower: Node) -> Vec<Move> {
    let mut plan = vec![Move::Slow(follower)];
    for _ in 0..pick(rng, &[1, 2]) {
        // A slow snapshot lets the log go only with the second request.
        let compact = at(leader, Act::Compact(0));
        plan.extend([Move::Isolate(Nodes::of(follower)), at(leader, Act::Propose)]);
        plan.extend([DRAIN, compact, DRAIN, compact]);
        plan.push(Move::Isolate(Nodes::default()));
        plan.extend([Move::Take(Step::Tick(Nodes::of(leader), 1)), DRAIN]);
    }
    plan
}

/// A member loses its state, and a client reads there while the state is on its way back.
pub fn refill(rng: &mut impl RngCore, leader: Node, member: Node) -> Vec<Move> {
    let compact = at(member, Act::Compact(0));
    let loss = pick(rng, &[Act::LoseState, Act::DamageState]);
    let mut plan = vec![Move::Isolate(Nodes::default()), DRAIN];
    plan.extend([compact, DRAIN, compact, DRAIN, at(member, loss)]);
    plan.push(Move::Slow(pick(rng, &[member, member, leader])));
    for _ in 0..2 {
        let heartbeat = Move::Take(Step::Tick(Nodes::of(leader), 1));
        plan.extend([heartbeat, DRAIN, at(member, Act::Read), DRAIN]);
    }
    plan
}

/// A member is removed and comes back, perhaps while another one is absent.
pub fn replace(rng: &mut impl RngCore, leader: Node, member: Node, other: Node) -> Vec<Move> {
    let change = |change| {
        let mut changes = Changes::default();
        changes.members[0] = Some(change);
        at(leader, Act::Change(changes))
    };
    let absent = [other].into_iter().filter(|_| one_in(rng, 2));
    let mut plan = vec![Move::Isolate(absent.collect()), DRAIN];
    if one_in(rng, 3) {
        plan.extend([Move::Slow(member), at(member, Act::Compact(0))]);
    }
    let id = id_of(member);
    plan.extend([change(Change::Remove(id)), DRAIN]);
    if one_in(rng, 2) {
        // It asks the others, and is deleted when they confirm its removal.
        plan.extend([at(member, Act::Timeout), at(member, Act::Timeout), DRAIN]);
    }
    let fates = [
        Act::Discard,
        Act::Forget,
        Act::RollBackRecord,
        Act::SwitchRole,
        Act::SwitchRole,
        Act::Restart,
        Act::Bootstrap,
    ];
    plan.extend([
        at(member, pick(rng, &fates)),
        at(leader, Act::Propose),
        DRAIN,
    ]);
    // Of two changes, the one that does not fit the member's role is not possible.
    match below(rng, 3) {
        0 => plan.extend([change(Change::Learner(id)), change(Change::Witness(id))]),
        1 => plan.extend([change(Change::Voter(id)), change(Change::Witness(id))]),
        _ => {}
    }
    plan.push(at(member, Act::Join(MemberRole::Voter)));
    plan.push(Move::Drain(below(rng, 30)));
    plan
}
