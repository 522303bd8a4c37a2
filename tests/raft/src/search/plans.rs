//! Sequences of steps that lead a group far from its start, and that single draws would rarely put together.
//!
//! A plan only sets a scene. The drawn steps after it, and the mutations of its prefix, look for the bug.

use multiraft_engine::raft::conf_change::Change;
use multiraft_engine::raft::membership::MemberRole;
use rand::Rng;

use super::dice::{below, one_in, pick};
use crate::judge::{Node, Nodes, id_of};
use crate::model::{Act, Address, Changes, Fate, Flag, Remains, Step, World};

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
    /// Only this kind of the node's work is held up.
    Hold(Node, Work),
    /// The messages with this name are lost.
    Lose(&'static str),
    /// The messages with this name wait, and so do those of isolated nodes.
    Delay(&'static str),
    /// No work is held up.
    Release,
}

/// A kind of work that can be held up.
#[derive(Debug, Clone, Copy)]
pub enum Work {
    Writes,
    Applies,
    Tasks,
    /// The results of fetches and tasks.
    Results,
}

const DRAIN: Move = Move::Drain(60);

fn at(node: Node, act: Act) -> Move {
    Move::Take(Step::At(node, act))
}

/// A leader proposes a change of one member.
fn change(leader: Node, change: Change) -> Move {
    let mut changes = Changes::default();
    changes.members[0] = Some(change);
    at(leader, Act::Change(changes))
}

/// These nodes learn that their connection to the leader has ended, so they grant votes at once.
fn forget(nodes: Nodes, leader: Node) -> impl Iterator<Item = Move> {
    nodes.iter().map(move |it| at(it, Act::PeerDown(leader)))
}

/// A slow snapshot lets the log go only with the second request.
fn compact(node: Node) -> [Move; 4] {
    let request = at(node, Act::Compact(0));
    [request, DRAIN, request, DRAIN]
}

/// The clocks run until the group has nothing left to do. It has recorded its incarnations then, and may quiesce.
pub fn settle(rng: &mut impl Rng, world: &World) -> Vec<Move> {
    let tick = Move::Take(Step::Tick(world.setup.all(), 1));
    let mut plan = vec![Move::Isolate(Nodes::default()), DRAIN];
    plan.extend([tick, DRAIN].repeat(2 + below(rng, 5)));
    plan
}

/// A follower misses entries that its leader compacts, and gets a snapshot. The second one meets the restore of the first.
pub fn leave_behind(rng: &mut impl Rng, leader: Node, follower: Node) -> Vec<Move> {
    let mut plan = vec![Move::Slow(follower)];
    for _ in 0..pick(rng, &[1, 2]) {
        plan.extend([Move::Isolate(Nodes::of(follower)), at(leader, Act::Propose)]);
        plan.push(DRAIN);
        plan.extend(compact(leader));
        plan.push(Move::Isolate(Nodes::default()));
        plan.extend([Move::Take(Step::Tick(Nodes::of(leader), 1)), DRAIN]);
    }
    plan
}

/// A leader is cut off with entries that no peer has. Its successor commits others, and may compact them.
pub fn depose(rng: &mut impl Rng, world: &World, leader: Node, heir: Node) -> Vec<Move> {
    let mut plan = vec![Move::Release, Move::Isolate(Nodes::default()), DRAIN];
    let loses_state = one_in(rng, 4);
    if loses_state {
        plan.extend([compact(leader), compact(heir)].concat());
    }
    let reads_slowly = world.setup.has(Flag::SlowReads) && !one_in(rng, 4);
    let work = if reads_slowly {
        Work::Results
    } else {
        Work::Writes
    };
    plan.push(Move::Isolate(Nodes::of(leader)));
    plan.extend((!loses_state).then_some(Move::Hold(leader, work)));
    plan.extend([at(leader, Act::Propose)].repeat(1 + below(rng, 4)));
    // It reads these entries to send them again.
    plan.extend([DRAIN, at(leader, Act::PeerDown(heir)), DRAIN]);
    if loses_state {
        plan.push(at(leader, Act::LoseState));
    }
    let others = world.setup.all() - Nodes::of(leader) - Nodes::of(heir);
    plan.extend(forget(others, leader));
    plan.extend([DRAIN, at(heir, Act::Timeout), DRAIN]);
    if !loses_state && one_in(rng, 2) {
        plan.extend(compact(heir));
    }
    plan.push(Move::Isolate(Nodes::default()));
    plan.extend(loses_state.then_some(Move::Lose("AppendEntries")));
    plan.extend([Move::Take(Step::Tick(Nodes::of(heir), 1)), DRAIN].repeat(2));
    plan
}

/// A leader is deposed by an heir whose first entry reaches no peer. It is elected again, and commits its older entries. A laggard
/// then gets those before any entry of the new term.
pub fn reelect(world: &World, leader: Node, heir: Node, laggard: Node) -> Vec<Move> {
    let others = world.setup.all() - Nodes::of(leader) - Nodes::of(heir);
    let tick = Move::Take(Step::Tick(Nodes::of(leader), 1));
    let mut plan = vec![Move::Release, Move::Isolate(Nodes::default()), DRAIN];
    plan.extend([
        Move::Isolate(Nodes::of(leader)),
        Move::Lose("AppendEntries"),
    ]);
    plan.extend([at(leader, Act::Propose), DRAIN].repeat(2));
    plan.extend(forget(others, leader));
    plan.extend([DRAIN, at(heir, Act::Timeout), DRAIN]);
    plan.push(Move::Isolate(Nodes::of(heir) | Nodes::of(laggard)));
    plan.extend(forget(others, heir));
    plan.extend([tick, DRAIN, tick, DRAIN, at(leader, Act::Timeout), DRAIN]);
    plan.extend([Move::Isolate(Nodes::of(heir)), tick, DRAIN, tick, DRAIN]);
    plan
}

/// A follower campaigns with an entry that it has not written, and loses both in a restart. It campaigns in the same term again,
/// before the votes for its former log arrive.
pub fn restart_in_campaign(world: &World, leader: Node, candidate: Node) -> Vec<Move> {
    let others = world.setup.all() - Nodes::of(leader) - Nodes::of(candidate);
    let timeout = at(candidate, Act::Timeout);
    let mut plan = vec![Move::Release, Move::Isolate(Nodes::default()), DRAIN];
    plan.push(Move::Hold(candidate, Work::Writes));
    plan.extend([at(leader, Act::Propose), DRAIN]);
    plan.extend(forget(others, leader));
    plan.extend([Move::Delay("RequestVoteResponse"), timeout, DRAIN]);
    plan.extend([at(candidate, Act::Restart), Move::Release, timeout, DRAIN]);
    plan.extend([Move::Isolate(Nodes::default()), DRAIN]);
    plan
}

/// A follower elects a leader, backs its lease, and restarts. The request for its vote then arrives again.
pub fn restart_in_lease(world: &World, leader: Node, follower: Node) -> Vec<Move> {
    let request = Address::oldest(leader, follower, "RequestVote");
    let followers = world.setup.all() - Nodes::of(leader);
    let end_promises = Move::Take(Step::Tick(followers, world.setup.election_ticks()));
    let mut plan = vec![Move::Release, Move::Isolate(Nodes::default()), DRAIN];
    plan.extend([at(leader, Act::Restart), end_promises]);
    plan.extend([Move::Delay(request.name), at(leader, Act::Timeout), DRAIN]);
    plan.push(Move::Take(Step::Message(Fate::Repeat, request)));
    plan.extend([Move::Isolate(Nodes::default()), DRAIN]);
    plan.extend([Move::Take(Step::Tick(Nodes::of(leader), 1)), DRAIN]);
    plan.push(at(follower, Act::Restart));
    plan.push(Move::Take(Step::Message(Fate::Deliver, request.copy())));
    plan
}

/// A follower restarts with an uncommitted entry. An append from before its commit index then arrives again.
pub fn repeat_old_append(leader: Node, follower: Node) -> Vec<Move> {
    let (append, propose) = (
        Address::oldest(leader, follower, "AppendEntries"),
        at(leader, Act::Propose),
    );
    let mut plan = vec![Move::Release, Move::Isolate(Nodes::default()), DRAIN];
    plan.extend([Move::Delay(append.name), propose, DRAIN]);
    plan.push(Move::Take(Step::Message(Fate::Repeat, append)));
    plan.extend([Move::Isolate(Nodes::default()), DRAIN]);
    plan.extend([Move::Lose("AppendEntriesResponse"), propose, DRAIN]);
    plan.push(at(follower, Act::Restart));
    plan.push(Move::Take(Step::Message(Fate::Deliver, append.copy())));
    plan.extend([Move::Isolate(Nodes::default()), DRAIN]);
    plan
}

/// A leader is elected again while a follower is cut off. That follower then reads, still in the earlier term.
pub fn read_in_old_term(world: &World, leader: Node, follower: Node) -> Vec<Move> {
    let others = world.setup.all() - Nodes::of(leader) - Nodes::of(follower);
    let mut plan = vec![Move::Release, Move::Isolate(Nodes::default()), DRAIN];
    plan.extend([Move::Isolate(Nodes::of(follower)), at(leader, Act::Restart)]);
    plan.extend(forget(others, leader));
    plan.extend([DRAIN, at(leader, Act::Timeout), DRAIN]);
    plan.extend([
        Move::Isolate(Nodes::default()),
        at(follower, Act::Read),
        DRAIN,
    ]);
    plan
}

/// A leader logs the removal of a member, and restarts before the commit. It leads again or recovers the group, while its read of
/// that change is under way.
pub fn restart_in_change(
    rng: &mut impl Rng,
    world: &World,
    leader: Node,
    member: Node,
    absent: Nodes,
) -> Vec<Move> {
    let mut plan = vec![Move::Release, Move::Isolate(Nodes::default()), DRAIN];
    // The leader cannot campaign if it must first read committed entries.
    plan.extend(compact(leader));
    plan.extend([Move::Isolate(absent), Move::Lose("AppendEntriesResponse")]);
    plan.extend([change(leader, Change::Remove(id_of(member))), DRAIN]);
    plan.extend([Move::Hold(leader, Work::Results), at(leader, Act::Restart)]);
    plan.push(Move::Isolate(absent));
    plan.extend(forget(world.setup.all() - Nodes::of(leader), leader));
    if one_in(rng, 3) {
        let lost = absent | Nodes::of(member);
        plan.extend(lost.iter().map(|node| at(node, Act::Crash)));
        plan.extend([DRAIN, at(leader, Act::Recover), DRAIN]);
    } else {
        plan.extend([DRAIN, at(leader, Act::Timeout), DRAIN]);
    }
    plan.extend([Move::Take(Step::Tick(Nodes::of(leader), 1)), DRAIN]);
    plan
}

/// One kind of a node's work waits while the group goes on, and then ends. A rare situation is often only the first half of a
/// race, and this plan supplies the second.
pub fn overtake(rng: &mut impl Rng, node: Node, leader: Node) -> Vec<Move> {
    let kinds = [Work::Writes, Work::Applies, Work::Tasks, Work::Results];
    let mut plan = vec![Move::Hold(node, pick(rng, &kinds))];
    plan.extend([Move::Isolate(Nodes::default()), DRAIN]);
    let heartbeat = Move::Take(Step::Tick(Nodes::of(leader), 1));
    for _ in 0..=below(rng, 3) {
        plan.push(pick(rng, &[heartbeat, heartbeat, at(leader, Act::Propose)]));
        plan.push(DRAIN);
    }
    plan.extend([Move::Release, DRAIN]);
    plan
}

/// A node recovers the group without another one, and tries to hand over at once.
pub fn recover(rng: &mut impl Rng, heir: Node, lost: Nodes, other: Node) -> Vec<Move> {
    let mut plan: Vec<_> = lost.iter().map(|node| at(node, Act::Crash)).collect();
    let forget_leader = at(heir, pick(rng, &[Act::Restart, Act::Timeout]));
    plan.extend([forget_leader, at(heir, Act::Recover)]);
    if one_in(rng, 2) {
        plan.extend([Move::Isolate(Nodes::default()), Move::Drain(below(rng, 40))]);
        plan.push(at(heir, Act::Transfer(other)));
    }
    plan
}

/// The lost nodes crash, and a node recovers the group before their last messages arrive.
pub fn recover_at_once(heir: Node, lost: Nodes) -> Vec<Move> {
    let mut plan: Vec<_> = lost.iter().map(|node| at(node, Act::Crash)).collect();
    plan.extend([Move::Release, Move::Isolate(lost), DRAIN]);
    plan.extend([at(heir, Act::Restart), DRAIN, at(heir, Act::Recover), DRAIN]);
    plan
}

/// A member loses its state, and a client reads there while the state is on its way back.
pub fn refill(rng: &mut impl Rng, leader: Node, member: Node) -> Vec<Move> {
    let loss = pick(rng, &[Act::LoseState, Act::DamageState]);
    let mut plan = vec![Move::Isolate(Nodes::default()), DRAIN];
    plan.extend(compact(member));
    plan.push(at(member, loss));
    plan.push(Move::Slow(pick(rng, &[member, member, leader])));
    for _ in 0..2 {
        let heartbeat = Move::Take(Step::Tick(Nodes::of(leader), 1));
        plan.extend([heartbeat, DRAIN, at(member, Act::Read), DRAIN]);
    }
    plan
}

/// A member loses its log or its disk, and is on its way back into the group when its node restarts.
pub fn heal(rng: &mut impl Rng, world: &World, member: Node) -> Vec<Move> {
    let losses = [
        Act::LoseLog(Remains::First),
        Act::LoseLog(Remains::Last),
        Act::Wipe,
    ];
    let mut plan = settle(rng, world);
    plan.push(at(member, pick(rng, &losses)));
    let work = pick(rng, &[Work::Writes, Work::Applies, Work::Tasks]);
    plan.push(Move::Hold(member, work));
    plan.extend(settle(rng, world));
    plan.extend([at(member, Act::Restart)].repeat(below(rng, 2)));
    plan
}

/// A member forgets what the group has done since a copy of its disk, perhaps without an absent one. Others may tear a write.
pub fn go_back(
    rng: &mut impl Rng,
    world: &World,
    leader: Node,
    peer: Node,
    other: Node,
) -> Vec<Move> {
    let member = pick(rng, &[peer, peer, leader]);
    let absent = [other]
        .into_iter()
        .filter(|it| ![leader, member].contains(it));
    let mut plan = vec![Move::Release, at(member, Act::CopyDisk)];
    plan.extend([Move::Isolate(absent.collect()), DRAIN]);
    for _ in 0..=below(rng, 3) {
        let (node, heir) = (
            1 + below(rng, world.setup.nodes),
            pick(rng, &[peer, leader]),
        );
        let progress = match below(rng, 4) {
            0 => change(
                leader,
                pick(rng, &[Change::Voter, Change::Remove])(id_of(node)),
            ),
            1 => at(heir, Act::Timeout),
            _ => at(leader, Act::Propose),
        };
        plan.extend([progress, Move::Drain(pick(rng, &[2, 6, 60]))]);
    }
    if world.setup.has(Flag::Meetings) && one_in(rng, 2) {
        // The member writes a stamp, which its next note announces.
        let tick = Move::Take(Step::Tick(Nodes::of(member), 1));
        plan.extend([tick, DRAIN].repeat(pick(rng, &[2, 22])));
        plan.push(at(member, Act::RollBack));
    } else {
        plan.push(at(
            member,
            pick(rng, &[Act::GoBack, Act::GoBack, Act::LoseGroup]),
        ));
    }
    let torn = world.setup.all().iter().filter(|_| one_in(rng, 4));
    plan.extend(torn.map(|node| at(node, Act::Tear)));
    let cut_off = [leader].into_iter().filter(|_| one_in(rng, 2));
    plan.extend([
        Move::Isolate(cut_off.collect()),
        Move::Drain(below(rng, 20)),
    ]);
    plan
}

/// A member is removed and comes back, perhaps while another one is absent.
pub fn replace(rng: &mut impl Rng, leader: Node, member: Node, other: Node) -> Vec<Move> {
    let change = |it| change(leader, it);
    let absent = [other].into_iter().filter(|_| one_in(rng, 2));
    let absent = Move::Isolate(absent.collect());
    let mut plan = Vec::new();
    if one_in(rng, 3) {
        plan = leave_behind(rng, leader, member);
    }
    plan.extend([absent, DRAIN]);
    if one_in(rng, 3) {
        plan.extend([Move::Slow(member), at(member, Act::Compact(0))]);
    }
    let id = id_of(member);
    plan.extend([change(Change::Remove(id)), DRAIN]);
    if one_in(rng, 2) {
        // It asks the others, and is deleted when they confirm its removal.
        plan.extend([at(member, Act::Timeout), at(member, Act::Timeout), DRAIN]);
    }
    if one_in(rng, 6) {
        plan.push(at(member, Act::LoseLog(Remains::First)));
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

/// An absent member is removed, and asks its peers about that. It is added again, and logs its return before their notices arrive.
pub fn return_before_notices(leader: Node, member: Node) -> Vec<Move> {
    let id = id_of(member);
    let heartbeat = Move::Take(Step::Tick(Nodes::of(leader), 1));
    let mut plan = vec![Move::Release, Move::Isolate(Nodes::of(member)), DRAIN];
    plan.extend([change(leader, Change::Remove(id)), DRAIN, heartbeat, DRAIN]);
    plan.extend([
        Move::Isolate(Nodes::default()),
        Move::Delay("RemovalNotice"),
    ]);
    plan.extend([at(member, Act::Timeout), DRAIN].repeat(2));
    plan.push(Move::Hold(member, Work::Applies));
    plan.extend([change(leader, Change::Learner(id)), DRAIN, heartbeat, DRAIN]);
    plan.extend([Move::Isolate(Nodes::default()), DRAIN]);
    plan
}
