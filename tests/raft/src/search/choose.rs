//! The choice of a run's next step.
//!
//! Steps that are drawn evenly never get past an election. Most steps therefore do work that is due: they deliver a message,
//! finish a write or apply entries. Some links, disks and state machines are held up for a while, and their work comes
//! late. Faults are more likely just after a replica has changed, where a bug has its window.

use std::collections::VecDeque;

use multiraft_engine::raft::conf_change::{Change, Transition};
use multiraft_engine::raft::membership::MemberRole;
use rand::Rng;

use super::dice::{below, one_in, pick};
use super::plans::{self, Move, Work};
use super::swarm::{COMMON_NAMES, Kind, Profile};
use crate::judge::{Configuration, MAX_NODE, Node, Nodes, id_of};
use crate::model::{Act, Changes, Fate, Flag, Job, Remains, Replica, Step, World};
use crate::scenario::show::MESSAGE_NAMES;

/// Messages in flight beyond which one is dropped.
const MOST_IN_FLIGHT: usize = 48;

const DAMAGES: [Act; 4] = [
    Act::DamageState,
    Act::DamageState,
    Act::DamageSnapshot,
    Act::DamageEntry,
];

const DOUBTS: [Act; 9] = [
    Act::RollBack,
    Act::CopyDisk,
    Act::CopyDisk,
    Act::GoBack,
    Act::GoBack,
    Act::GoBack,
    Act::Tear,
    Act::Suspect,
    Act::LoseGroup,
];

/// What is held up.
#[derive(Default)]
struct Weather {
    /// The receivers that each node does not reach.
    links: [Nodes; MAX_NODE + 1],
    disks: Nodes,
    reads: Nodes,
    machines: Nodes,
    tasks: Nodes,
    /// The jobs of these nodes run, and their results come late.
    results: Nodes,
    /// The messages with this name.
    name: Option<&'static str>,
    /// Held messages are lost.
    drops: bool,
}

impl Weather {
    fn isolate(&mut self, nodes: Nodes, all: Nodes) {
        for node in all.iter() {
            self.links[node] = if nodes.contains(node) { all } else { nodes };
        }
        (self.name, self.drops) = (None, true);
    }

    /// Only this node's work is held up, and not all of it.
    fn slow(&mut self, rng: &mut impl Rng, node: Node) {
        let mut held = |draws| subset(rng, Nodes::of(node), draws);
        (self.disks, self.reads, self.machines) = (held(8), held(4), held(4));
        (self.tasks, self.results) = (held(2), held(4));
    }

    fn release(&mut self) {
        *self = Self {
            links: self.links,
            name: self.name,
            drops: self.drops,
            ..Self::default()
        };
    }

    fn hold(&mut self, node: Node, work: Work) {
        self.release();
        *match work {
            Work::Writes => &mut self.disks,
            Work::Applies => &mut self.machines,
            Work::Tasks => &mut self.tasks,
            Work::Results => &mut self.results,
        } = Nodes::of(node);
    }
}

/// See the module's documentation.
pub struct Chooser {
    /// The steps that it has chosen.
    pub drawn: usize,
    profile: Profile,
    weather: Weather,
    /// The node of the last step.
    last: Node,
    due: Vec<Due>,
    plan: VecDeque<Move>,
}

/// Work that is not held up.
#[derive(Clone, Copy)]
enum Due {
    Message(usize),
    At(Node, Act),
}

impl Chooser {
    /// It continues a run after these steps.
    pub fn new(rng: &mut impl Rng, world: &World, steps: &[Step]) -> Self {
        let mut chooser = Self {
            drawn: 0,
            profile: Profile::draw(rng, world.setup),
            weather: Weather::default(),
            last: steps.iter().rev().find_map(subject).unwrap_or(1),
            due: Vec::new(),
            plan: VecDeque::new(),
        };
        if let Some((heir, survivor)) = world.judge.outranked_pair()
            && one_in(rng, 2)
        {
            let lost = world.setup.all() - Nodes::of(heir) - Nodes::of(survivor);
            chooser.plan = plans::recover_at_once(heir, lost).into();
        } else if !steps.is_empty() && one_in(rng, 6) {
            let leader = leader(rng, world);
            chooser.plan = plans::overtake(rng, chooser.last, leader).into();
        } else if one_in(rng, 2) {
            chooser.change_weather(rng, world);
        }
        chooser
    }

    pub fn next(&mut self, rng: &mut impl Rng, world: &World) -> Step {
        self.drawn += 1;
        let step = self.planned(rng, world);
        let step = step.unwrap_or_else(|| self.unplanned(rng, world));
        self.last = subject(&step).unwrap_or(self.last);
        step
    }

    pub fn has_plan(&self) -> bool {
        !self.plan.is_empty()
    }

    fn planned(&mut self, rng: &mut impl Rng, world: &World) -> Option<Step> {
        loop {
            match self.plan.pop_front()? {
                Move::Take(step) => return Some(step),
                Move::Drain(0) => {}
                Move::Drain(steps) => {
                    if let Some(step) = self.work(rng, world) {
                        self.plan.push_front(Move::Drain(steps - 1));
                        return Some(step);
                    }
                }
                Move::Isolate(nodes) => self.weather.isolate(nodes, world.setup.all()),
                Move::Slow(node) => self.weather.slow(rng, node),
                Move::Hold(node, work) => self.weather.hold(node, work),
                Move::Lose(name) => (self.weather.name, self.weather.drops) = (Some(name), true),
                Move::Delay(name) => (self.weather.name, self.weather.drops) = (Some(name), false),
                Move::Release => self.weather.release(),
            }
        }
    }

    fn unplanned(&mut self, rng: &mut impl Rng, world: &World) -> Step {
        let reacts = world.has_changed && one_in(rng, self.profile.reaction);
        let disturbs = reacts && one_in(rng, 2);
        if (reacts && !disturbs) || one_in(rng, self.profile.weather) {
            self.change_weather(rng, world);
        }
        let step = if disturbs || one_in(rng, self.profile.disturbance) {
            None
        } else {
            self.work(rng, world)
        };
        step.unwrap_or_else(|| self.disturb(rng, world))
    }

    /// One run in three ends with a crash, so that the others must serve without that node.
    pub fn last_fault(&self, rng: &mut impl Rng, world: &World) -> Option<Step> {
        one_in(rng, 3).then(|| Step::At(self.target(rng, world), Act::Crash))
    }

    /// The node of the last step, a leader, or any node.
    fn target(&self, rng: &mut impl Rng, world: &World) -> Node {
        match below(rng, 3) {
            0 => self.last,
            1 => leader(rng, world),
            _ => any(rng, world),
        }
    }

    fn change_weather(&mut self, rng: &mut impl Rng, world: &World) {
        let all = world.setup.all();
        let mut weather = Weather {
            drops: one_in(rng, 3),
            name: one_in(rng, 4).then(|| {
                let names = pick(rng, &[&COMMON_NAMES[..], &MESSAGE_NAMES]);
                pick(rng, names)
            }),
            ..Weather::default()
        };
        let mut side = Nodes::of(self.target(rng, world));
        if one_in(rng, 3) {
            side = side | Nodes::of(any(rng, world));
        }
        let shape = below(rng, 8);
        for node in all.iter() {
            let (is_inside, others) = (side.contains(node), all - side);
            weather.links[node] = match shape {
                0..=3 if is_inside => others,
                0..=2 | 4 if !is_inside => side,
                5 => subset(rng, all, 3),
                _ => Nodes::default(),
            };
        }
        for held in [
            &mut weather.disks,
            &mut weather.reads,
            &mut weather.machines,
            &mut weather.tasks,
            &mut weather.results,
        ] {
            if one_in(rng, 3) {
                *held = Nodes::of(self.target(rng, world)) | subset(rng, all, 5);
            }
        }
        self.weather = weather;
    }

    fn work(&mut self, rng: &mut impl Rng, world: &World) -> Option<Step> {
        if world.network.len() > MOST_IN_FLIGHT {
            return Some(Step::Message(
                Fate::Drop,
                world.network.address(below(rng, MOST_IN_FLIGHT)),
            ));
        }
        self.due.clear();
        for replica in &world.replicas {
            let is_free = |act: &Act| match act {
                Act::Apply => !self.weather.machines.contains(replica.node),
                Act::End(..) if self.weather.results.contains(replica.node) => false,
                Act::Begin(Job::Fetch, _) | Act::End(Job::Fetch, _) => {
                    !self.weather.reads.contains(replica.node)
                }
                Act::Begin(Job::Task, _) | Act::End(Job::Task, _) => {
                    !self.weather.tasks.contains(replica.node)
                }
                _ => !self.weather.disks.contains(replica.node),
            };
            let resumes = (replica.is_stalled() && one_in(rng, 3)).then_some(Act::Resume);
            let work = replica.work().filter(is_free).chain(resumes);
            self.due.extend(work.map(|act| Due::At(replica.node, act)));
        }
        let own = self.due.len();
        for (at, letter) in world.network.iter().enumerate() {
            if letter.is_late {
                continue;
            }
            if !self.weather.links[letter.from].contains(letter.to)
                && self.weather.name != Some(letter.name)
            {
                self.due.push(Due::Message(at));
            } else if self.weather.drops {
                return Some(Step::Message(Fate::Drop, world.network.address(at)));
            }
        }
        // A message keeps its place behind the older ones, unless it overtakes them.
        let overtakes = one_in(rng, self.profile.reordering);
        let choices = if overtakes {
            self.due.len()
        } else {
            self.due.len().min(own + 1)
        };
        Some(match *self.due.get(below(rng, choices))? {
            Due::Message(at) => {
                let address = world.network.address(at);
                let is_repeated = self.profile.repeated.contains(&address.name);
                Step::Message(
                    if is_repeated {
                        Fate::Repeat
                    } else {
                        Fate::Deliver
                    },
                    address,
                )
            }
            Due::At(node, act) => Step::At(node, act),
        })
    }

    fn disturb(&mut self, rng: &mut impl Rng, world: &World) -> Step {
        if let Some(node) =
            one_of(rng, world.nodes_where(Replica::is_down)).filter(|_| one_in(rng, 6))
        {
            return Step::At(node, Act::Start);
        }
        let (all, leaders) = (world.setup.all(), world.nodes_where(Replica::leads));
        let is_idle = leaders.is_empty() && self.due.is_empty() && !one_in(rng, 3);
        let kind = if is_idle {
            Kind::Timeout
        } else {
            pick(rng, &self.profile.kinds)
        };
        let (node, other) = (self.target(rng, world), any(rng, world));
        let client = if one_in(rng, 4) {
            other
        } else {
            leader(rng, world)
        };
        let message = |rng: &mut _, fate| match world.network.len() {
            0 => Step::Tick(leaders, 1),
            count => Step::Message(fate, world.network.address(below(rng, count))),
        };
        let election_ticks = world.setup.election_ticks();
        match kind {
            Kind::Timeout if one_in(rng, 4) => Step::Tick(all - leaders, election_ticks),
            Kind::Timeout => Step::At(other, Act::Timeout),
            Kind::Heartbeat => Step::Tick(Nodes::of(leader(rng, world)), 1),
            Kind::Ticks => Step::Tick(
                all - subset(rng, all, 4),
                pick(rng, &[1, 1, 1, 2, election_ticks - 1]),
            ),
            Kind::Propose => Step::At(client, Act::Propose),
            Kind::Read => Step::At(client, Act::Read),
            Kind::Drop => message(rng, Fate::Drop),
            Kind::Repeat => message(rng, Fate::Repeat),
            Kind::Late => late(rng, world, node).unwrap_or(Step::Tick(leaders, 1)),
            Kind::Crash => Step::At(node, pick(rng, &[Act::Crash, Act::Crash, Act::Stop])),
            Kind::Restart if has_task(world, node) && one_in(rng, 2) => {
                Step::At(node, Act::Interrupt)
            }
            Kind::Restart => Step::At(node, Act::Restart),
            Kind::Stall => Step::At(node, Act::Stall),
            Kind::Change => Step::At(client, Act::Change(changes(rng, world, client))),
            Kind::Join => join(rng, world),
            Kind::Leave => Step::At(node, pick(rng, &[Act::Leave, Act::Leave, Act::GiveUp])),
            Kind::Transfer if one_in(rng, 8) => Step::At(other, Act::WantLeadership),
            Kind::Transfer => Step::At(client, Act::Transfer(any(rng, world))),
            Kind::Compact if one_in(rng, 4) => Step::At(node, Act::Shorten(pick(rng, &[0, 1]))),
            Kind::Compact => Step::At(node, Act::Compact(pick(rng, &[0, 0, 1, 3]))),
            Kind::PeerDown => Step::At(other, Act::PeerDown(node)),
            Kind::FillDisk => Step::At(node, pick(rng, &[Act::FillDisk, Act::FreeDisk])),
            Kind::LoseState => Step::At(node, Act::LoseState),
            Kind::LoseLog => Step::At(
                node,
                Act::LoseLog(pick(rng, &[Remains::First, Remains::Last])),
            ),
            Kind::Wipe => Step::At(node, pick(rng, &[Act::Wipe, Act::Wipe, Act::ReplaceDisk])),
            Kind::Recover if one_in(rng, 3) => Step::At(other, Act::Recover),
            Kind::Recover => {
                let lost = subset(rng, all - Nodes::of(other), 2);
                self.plan = plans::recover(rng, other, lost, node).into();
                self.next(rng, world)
            }
            Kind::Idle
            | Kind::LeaveBehind
            | Kind::Depose
            | Kind::Refill
            | Kind::Heal
            | Kind::Replace
            | Kind::RestartInChange
            | Kind::RestartInCampaign
            | Kind::RestartInLease
            | Kind::GoBack
            | Kind::OldMessage => self.begin_plan(rng, world, kind),
            Kind::Move => Step::At(node, Act::Move),
            Kind::FailDisk => Step::At(node, Act::FailDisk),
            Kind::Damage => Step::At(node, pick(rng, &DAMAGES)),
            Kind::Doubt => Step::At(node, pick(rng, &DOUBTS)),
            Kind::Retire => retire(rng, world).unwrap_or(Step::Tick(leaders, 1)),
        }
    }

    /// A plan needs a leader, and a run has one plan of each kind at most.
    fn begin_plan(&mut self, rng: &mut impl Rng, world: &World, kind: Kind) -> Step {
        let other = any(rng, world);
        let Some(leader) = one_of(rng, world.nodes_where(Replica::leads)) else {
            return Step::At(other, Act::Timeout);
        };
        let peers = world.judge.configuration().all() - Nodes::of(leader);
        // A member can then get a part of the log, while a quorum does without it and another one.
        let can_lag = peers.len() >= 3 && world.setup.has(Flag::SingleEntries);
        let plan = match (kind, one_of(rng, peers)) {
            (Kind::LeaveBehind, Some(peer)) => plans::leave_behind(rng, leader, peer),
            (Kind::Depose, Some(peer)) if can_lag && one_in(rng, 2) => {
                let laggard = one_of(rng, peers - Nodes::of(peer)).unwrap_or(other);
                plans::reelect(world, leader, peer, laggard)
            }
            (Kind::Depose, Some(peer)) => plans::depose(rng, world, leader, peer),
            (Kind::GoBack, Some(peer)) => plans::go_back(rng, world, leader, peer, other),
            (Kind::Refill, Some(peer)) => plans::refill(rng, leader, peer),
            (Kind::Heal, Some(peer)) => plans::heal(rng, world, peer),
            (Kind::Replace, Some(peer)) if world.setup.has(Flag::SlowApply) && one_in(rng, 4) => {
                plans::return_before_notices(leader, peer)
            }
            (Kind::Replace, Some(peer)) => plans::replace(rng, leader, peer, other),
            (Kind::RestartInChange, Some(peer)) => {
                let absent = subset(rng, peers - Nodes::of(peer), 2);
                plans::restart_in_change(rng, world, leader, peer, absent)
            }
            (Kind::RestartInCampaign, Some(peer)) => {
                plans::restart_in_campaign(world, leader, peer)
            }
            (Kind::RestartInLease, Some(peer)) => plans::restart_in_lease(world, leader, peer),
            (Kind::OldMessage, Some(peer)) if one_in(rng, 2) => {
                plans::repeat_old_append(leader, peer)
            }
            (Kind::OldMessage, Some(peer)) => plans::read_in_old_term(world, leader, peer),
            _ => plans::settle(rng, world),
        };
        self.plan = plan.into();
        self.profile.kinds.retain(|it| *it != kind);
        Step::Tick(Nodes::of(leader), 1)
    }
}

/// The node that takes a step.
fn subject(step: &Step) -> Option<Node> {
    match *step {
        Step::Message(_, address) => Some(address.to),
        Step::At(node, _) => Some(node),
        Step::Tick(..) => None,
    }
}

fn any(rng: &mut impl Rng, world: &World) -> Node {
    1 + below(rng, world.setup.nodes)
}

fn one_of(rng: &mut impl Rng, nodes: Nodes) -> Option<Node> {
    nodes.iter().nth(below(rng, nodes.len()))
}

/// Each of these nodes is in it once in so many draws.
fn subset(rng: &mut impl Rng, nodes: Nodes, draws: usize) -> Nodes {
    nodes.iter().filter(|_| one_in(rng, draws)).collect()
}

/// A replica that believes that it leads, if there is one.
fn leader(rng: &mut impl Rng, world: &World) -> Node {
    one_of(rng, world.nodes_where(Replica::leads)).unwrap_or_else(|| any(rng, world))
}

/// A late message arrives at this node, or at any if there is none for it.
fn late(rng: &mut impl Rng, world: &World, node: Node) -> Option<Step> {
    let late = world
        .network
        .iter()
        .enumerate()
        .filter(|(_, it)| it.is_late);
    let is_awaited = late.clone().any(|(_, it)| it.to == node);
    let mut late = late.filter(|(_, it)| it.to == node || !is_awaited);
    let (at, _) = late.nth(below(rng, late.clone().count()))?;
    Some(Step::Message(
        pick(rng, &[Fate::Deliver, Fate::Repeat]),
        world.network.address(at),
    ))
}

fn has_task(world: &World, node: Node) -> bool {
    let process = world.replicas[node].process.as_ref();
    process.is_some_and(|it| it.jobs(Job::Task) > 0)
}

/// A former member loses its replica or its record, or prepares its return in another role.
fn retire(rng: &mut impl Rng, world: &World) -> Option<Step> {
    let is_former = |it: &Replica| it.disk.meta.is_some() && world.judge.is_former_member(it.node);
    let node = one_of(rng, world.nodes_where(is_former))?;
    let acts = if world.replicas[node].exists() {
        [
            Act::Discard,
            Act::Export,
            Act::Forget,
            Act::SwitchRole,
            Act::Bootstrap,
        ]
    } else {
        let join = Act::Join(MemberRole::Voter);
        [
            Act::Forget,
            Act::RollBackRecord,
            Act::SwitchRole,
            Act::Bootstrap,
            join,
        ]
    };
    Some(Step::At(node, pick(rng, &acts)))
}

/// A node without a replica joins, or any other one asks for a role.
fn join(rng: &mut impl Rng, world: &World) -> Step {
    let absent = one_of(rng, world.nodes_where(|it| !it.exists()));
    let role = pick(
        rng,
        &[MemberRole::Voter, MemberRole::Voter, MemberRole::Learner],
    );
    Step::At(absent.unwrap_or_else(|| any(rng, world)), Act::Join(role))
}

/// Mostly a change that fits the proposer's configuration.
fn changes(rng: &mut impl Rng, world: &World, proposer: Node) -> Changes {
    let raft = world.replicas[proposer].core();
    let present = raft.map_or_default(|raft| Configuration::of(raft.membership()));
    let mut changes = Changes::default();
    if !present.outgoing.is_empty() && !one_in(rng, 4) {
        return changes;
    }
    let mut unchanged = world.setup.all();
    for place in &mut changes.members[..pick(rng, &[1, 1, 1, 2, 2, 3])] {
        let Some(node) = one_of(rng, unchanged) else {
            break;
        };
        unchanged = unchanged - Nodes::of(node);
        let (is_witness, id) = (world.replicas[node].is_witness, id_of(node));
        let is_wiped = world.replicas[node].wipes > 0;
        *place = Some(
            match (present.voters.contains(node), is_witness, below(rng, 4)) {
                _ if one_in(rng, if is_wiped { 2 } else { 8 }) => Change::Update(id),
                (true, true, 0) => Change::Voter(id), // the core must refuse it
                (true, false, 0) | (false, false, 1) => Change::Learner(id),
                (true, ..) | (false, _, 0) => Change::Remove(id),
                (false, true, _) => Change::Witness(id),
                (false, false, _) => Change::Voter(id),
            },
        );
    }
    if let [Some(Change::Remove(id)), place @ None, _] = &mut changes.members
        && one_in(rng, 8)
    {
        // The member would come back with data it never had, or the reverse.
        let is_witness = world.replicas[crate::judge::node_of(*id)].is_witness;
        let turn = Some(if is_witness {
            Change::Voter(*id)
        } else {
            Change::Witness(*id)
        });
        *place = turn;
        if one_in(rng, 2) {
            changes.members = [turn, None, None];
        }
    }
    changes.transition = match below(rng, 8) {
        0 => Transition::Implicit,
        1 => Transition::Explicit,
        _ => Transition::Auto,
    };
    changes
}
