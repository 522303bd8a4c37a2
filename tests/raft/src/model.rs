//! One group on real shards, with everything around them as explicit steps.
//!
//! ```text
//! an input ─▶ Shard::turn ─┬▶ messages ─ deliver, drop, repeat ─▶ a peer's input
//!                          ├▶ a batch ─ write ─▶ the disk ─▶ a durable mark
//!                          ├▶ committed entries ─ apply ─▶ the apply stage ─▶ the state machine, and the clients
//!                          └▶ a fetch or a snapshot task ─ begin ─▶ the log, the files or the state ─ end ─▶ its result
//! ```
//! The shard, the apply stage, the snapshot tasks and the start are the engine's. The model supplies their storage, their
//! network and the order of their threads, and tells the [`Judge`] of each input, effect and write. It draws nothing, so a
//! [`Setup`] and a list of [`Step`]s repeat a run. A step that is not possible has no effect, which lets any part of a
//! schedule be removed.
//!
//! All nodes read one exact clock. A node's ticks may be late or missing, but are at least one period apart.

mod clients;
mod going_back;
mod healing;
mod log;
mod losses;
mod network;
mod operator;
mod options;
mod outcasts;
mod process;
mod replica;
mod setup;
mod starts;
mod step;
mod storage;
mod watch;
mod work;

use std::sync::Arc;

use multiraft_engine::raft::RoleName;
use multiraft_engine::shard::ShardInput;
use multiraft_engine::traits::{NoteKind, Room};

use self::clients::Calls;
pub use self::network::Letter;
pub use self::options::Flag;
pub use self::replica::Replica;
pub use self::setup::Setup;
pub use self::step::{Act, Changes, Job, Remains, Step};
pub use self::storage::{Contents, File};
use self::watch::Watcher;
use crate::judge::{Judge, Node, Nodes, Verdict, id_of};
use crate::network::Network;
pub use crate::network::{Address, Fate};
pub use crate::stored::Disk;

/// See the module's documentation.
pub struct World {
    pub setup: Setup,
    /// By node. Node 0 does not exist.
    pub replicas: Vec<Replica>,
    pub network: Network<Letter>,
    pub judge: Box<Judge>,
    /// The steps that were tried, if they are wanted.
    pub trail: Option<Vec<Step>>,
    /// The steps that had an effect.
    pub steps: u64,
    /// The last step has changed a replica's term, role, log or configuration.
    pub has_changed: bool,
    /// In ticks.
    now: u64,
    /// The nodes that have lost a state, a log, a record or a disk, or that a recovery has left out.
    damaged: Nodes,
    watcher: Arc<Watcher>,
    calls: Calls,
}

impl World {
    /// All nodes run, the founders have stored the group and know that it is new, and nothing else has happened.
    pub fn new(setup: Setup) -> Verdict<Self> {
        let replicas = (0..=setup.nodes).map(|node| Replica::new(&setup, node));
        let mut world = Self {
            setup,
            replicas: replicas.collect(),
            network: Network::default(),
            judge: Box::new(Judge::new(setup)),
            trail: None,
            steps: 0,
            has_changed: false,
            now: 1,
            damaged: Nodes::default(),
            watcher: Watcher::new(setup),
            calls: Calls::default(),
        };
        for node in setup.all().iter() {
            world.start(node)?;
        }
        for node in setup.founders().iter() {
            world.bootstrap(node)?;
        }
        if !setup.has(Flag::OpenFounding) {
            world.drain()?;
        }
        Ok(world)
    }

    /// Takes a step, and returns whether it was possible.
    pub fn take(&mut self, step: Step) -> Verdict<bool> {
        if let Some(trail) = &mut self.trail {
            trail.push(step);
        }
        let is_taken = match step {
            Step::Message(fate, address) => match self.network.find(address) {
                Some(at) => self.transmit(at, fate).map(|()| true)?,
                None => false,
            },
            Step::Tick(nodes, count) => self.tick_all(nodes, count)?,
            Step::At(node, act) => node <= self.setup.nodes && self.act(node, act)?,
        };
        if is_taken {
            self.end_step()?;
        }
        Ok(is_taken)
    }

    /// The nodes for which this holds.
    pub fn nodes_where(&self, holds: impl Fn(&Replica) -> bool) -> Nodes {
        let replicas = self.replicas[1..].iter();
        replicas.filter(|it| holds(it)).map(|it| it.node).collect()
    }

    fn end_step(&mut self) -> Verdict {
        self.steps += 1;
        self.has_changed = self.judge.on_step_ended()?;
        Ok(())
    }

    fn act(&mut self, node: Node, act: Act) -> Verdict<bool> {
        match act {
            Act::Start => self.start(node),
            Act::LoseState => self.lose_state(node),
            Act::DamageState => Ok(self.damage_state(node)),
            Act::DamageSnapshot => Ok(self.damage_snapshot(node)),
            Act::DamageEntry => Ok(self.damage_entry(node)),
            Act::LoseLog(remains) => self.lose_log(node, remains),
            Act::Wipe => self.wipe(node),
            Act::ReplaceDisk => self.replace_disk(node),
            Act::Forget => self.forget(node),
            Act::RollBackRecord => self.roll_back_record(node),
            Act::CopyDisk => Ok(self.copy_disk(node)),
            Act::GoBack => self.go_back(node),
            Act::RollBack => self.roll_back(node),
            Act::Tear => self.tear(node),
            Act::LoseGroup => self.lose_group(node),
            Act::SwitchRole => Ok(self.switch_role(node)),
            _ if self.replicas[node].process.is_none() => Ok(false),
            _ => {
                let is_taken = self.act_on_process(node, act)?;
                if is_taken && self.replicas[node].process.is_some() {
                    self.settle(node)?;
                }
                Ok(is_taken)
            }
        }
    }

    fn act_on_process(&mut self, node: Node, act: Act) -> Verdict<bool> {
        let group = self.setup.group();
        let process = self.process(node);
        match act {
            Act::Write => return self.finish_write(node),
            Act::Apply => return self.apply(node),
            Act::Begin(job, at) => return self.begin_job(node, job, at),
            Act::End(job, at) => return self.end_job(node, job, at),
            Act::Stall if process.is_stalled => return Ok(false),
            Act::Stall => {
                process.is_stalled = true;
                self.pending(node, |it| it.is_batched = true);
            }
            Act::Resume => return Ok(std::mem::take(&mut process.is_stalled)),
            Act::Crash => self.crash(node),
            Act::Destroy => {
                self.crash(node);
                self.replicas[node].is_dead = true;
            }
            Act::Restart => {
                self.crash(node);
                self.start(node)?;
            }
            Act::Stop => self.stop(node)?,
            Act::Interrupt => return self.interrupt(node),
            Act::FailDisk if process.is_fenced => return Ok(false),
            Act::FailDisk => process.fence(),
            Act::FillDisk => process.log.set_room(Room::Full),
            Act::FreeDisk => process.log.set_room(Room::Free),
            Act::PeerDown(peer) => self.report_peer_down(node, peer)?,
            Act::Bootstrap => return Ok(self.repeat_bootstrap(node)),
            Act::Join(role) => self.join(node, role),
            _ if process.core().is_none() => return Ok(false),
            Act::Suspect => return Ok(self.suspect(node)),
            Act::Timeout => self.time_out(node)?,
            Act::Propose => self.propose(node),
            Act::Read => self.read(node),
            Act::Change(changes) => return Ok(self.change(node, changes)),
            Act::Leave => self.leave(node),
            Act::GiveUp => return Ok(self.give_up(node)),
            Act::Discard => return self.discard(node),
            Act::Export => return self.export(node),
            Act::Recover => return self.recover(node),
            Act::Compact(kept) => return self.compact(node, kept),
            Act::Shorten(kept) => {
                self.watched(|it| it.process(node).shard().shorten_log(group, kept))?;
            }
            Act::Move => return Ok(process.move_group()),
            Act::Transfer(to) => process.push(ShardInput::TransferLeadership(group, id_of(to))),
            Act::WantLeadership => process.broadcast(|| ShardInput::LeadAgain),
            Act::Start
            | Act::LoseState
            | Act::DamageState
            | Act::DamageSnapshot
            | Act::DamageEntry
            | Act::LoseLog(_)
            | Act::Wipe
            | Act::ReplaceDisk
            | Act::Forget
            | Act::RollBackRecord
            | Act::CopyDisk
            | Act::GoBack
            | Act::RollBack
            | Act::Tear
            | Act::LoseGroup
            | Act::SwitchRole => unreachable!("these need no process"),
        }
        Ok(true)
    }

    fn tick_all(&mut self, nodes: Nodes, count: u32) -> Verdict<bool> {
        let nodes = nodes & self.nodes_where(|it| it.process.is_some());
        for _ in 0..count {
            for node in nodes.iter() {
                self.tick(node)?;
            }
        }
        Ok(!nodes.is_empty() && count > 0)
    }

    fn tick(&mut self, node: Node) -> Verdict {
        let replica = &mut self.replicas[node];
        self.now = self.now.max(replica.last_tick + 1);
        replica.last_tick = self.now;
        if self.setup.has(Flag::Pulses) {
            // A node sends a frame in each of its ticks.
            let peers = self.replicas[1..].iter().filter(|it| it.node != node);
            let pulses = peers.map(|it| (id_of(it.node), it.last_tick)).collect();
            self.process(node).on_pulses(&pulses);
        }
        self.exchange_notes(node, NoteKind::Periodic);
        self.process(node).broadcast(|| ShardInput::Tick);
        self.settle(node)
    }

    /// Ticks until the replica changes its role or term, for two election timeouts at most.
    fn time_out(&mut self, node: Node) -> Verdict {
        let state = |world: &Self| {
            let raft = world.replicas[node].core();
            raft.map(|raft| (raft.role(), raft.term()))
        };
        let (before, sent) = (state(self), self.network.len());
        let repeats = before.is_some_and(|(role, _)| role == RoleName::PreCandidate);
        for _ in 0..2 * self.setup.election_ticks() {
            self.tick(node)?;
            if state(self) != before || (repeats && self.network.len() > sent) {
                break;
            }
        }
        Ok(())
    }
}
