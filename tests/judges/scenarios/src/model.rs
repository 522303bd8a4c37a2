//! One group of real cores, with everything around them as explicit steps.
//!
//! ```text
//! an input ─▶ the core ─ end of the turn ─┬▶ messages ─ deliver, drop, repeat ─▶ a peer's input
//!                                         ├▶ a write ─ write ─▶ the disk ─▶ its promises leave
//!                                         └▶ committed entries ─ apply ─▶ the membership and the state
//! ```
//! The model treats a core as a shard does, and tells the [`Judge`] of each input, effect and write. It draws nothing, so a
//! [`Setup`] and a list of [`Step`]s repeat a run. A step that is not possible has no effect, which lets any part of a
//! schedule be removed.
//!
//! All nodes read one exact clock. A node's ticks may be late or missing, but are at least one period apart.

mod healing;
mod losses;
mod network;
mod operator;
mod outcasts;
mod replica;
mod setup;
mod step;
mod turn;

use multiraft_engine::raft::RoleName;
use multiraft_engine::raft::effects::Input;
use multiraft_engine::traits::Room;

pub use self::network::Letter;
pub use self::replica::{Disk, Replica};
pub use self::setup::{Flag, Setup};
pub use self::step::{Act, Address, Changes, Fate, Remains, Step};
use crate::judge::{Judge, Node, Nodes, Verdict, id_of};

/// Ticks without a leader before an election.
pub const ELECTION_TICKS: u32 = 4;

/// See the module's documentation.
pub struct World {
    pub setup: Setup,
    /// By node. Node 0 does not exist.
    pub replicas: Vec<Replica>,
    /// The messages in flight, in the order of sending.
    pub network: Vec<Letter>,
    pub judge: Judge,
    /// The steps that were tried, if they are wanted.
    pub trail: Option<Vec<Step>>,
    /// The steps that had an effect.
    pub steps: u64,
    /// The last step has changed a replica's term, role, log or configuration.
    pub has_changed: bool,
    /// In ticks.
    now: u64,
    /// Replicas that have lost their state, log or disk.
    losses: u32,
    has_changed_members: bool,
    /// The last member has left.
    has_ended: bool,
}

impl World {
    /// The founders run, and nothing has happened.
    pub fn new(setup: Setup) -> Self {
        let mut world = Self {
            setup,
            replicas: (0..=setup.nodes).map(Replica::new).collect(),
            network: Vec::new(),
            judge: Judge::new(setup),
            trail: None,
            steps: 0,
            has_changed: false,
            now: 1,
            losses: 0,
            has_changed_members: false,
            has_ended: false,
        };
        for node in setup.founders().iter() {
            world.replicas[node].disk = Disk::of_founder(&setup);
            world.replicas[node].boot(&setup);
        }
        for replica in &world.replicas[1..] {
            world.judge.on_founded(replica);
        }
        world
    }

    /// Takes a step, and returns whether it was possible.
    pub fn take(&mut self, step: Step) -> Verdict<bool> {
        if let Some(trail) = &mut self.trail {
            trail.push(step);
        }
        let is_taken = match step {
            Step::Message(fate, address) => match self.find(address) {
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
        let replica = &mut self.replicas[node];
        let (is_running, is_stalled) = (replica.raft.is_some(), replica.is_stalled);
        match act {
            Act::Start => return self.start(node),
            Act::Join(role) => return self.join(node, role),
            Act::LoseState => return self.lose_state(node),
            Act::LoseLog(remains) => return self.lose_log(node, remains),
            Act::Wipe => return self.wipe(node),
            _ if !is_running => return Ok(false),
            Act::Write if replica.writes.is_empty() => return Ok(false),
            Act::Apply if !replica.may_apply() => return Ok(false),
            Act::Fetch if !replica.awaits_entries => return Ok(false),
            Act::Stall if is_stalled => return Ok(false),
            Act::Resume if !is_stalled => return Ok(false),
            Act::Change(changes) => return self.change(node, changes),
            Act::Compact(kept) => return self.compact(node, kept),
            Act::Recover => return self.recover(node),
            Act::Timeout => self.time_out(node)?,
            Act::Write => self.finish_write(node)?,
            Act::Apply => self.apply(node)?,
            Act::Fetch => replica.has_entries = true,
            Act::Stall => (replica.is_stalled, replica.has_batched) = (true, true),
            Act::Resume => replica.is_stalled = false,
            Act::Crash => self.crash(node),
            Act::Destroy => {
                replica.is_dead = true;
                self.crash(node);
            }
            Act::Restart => {
                self.crash(node);
                return self.start(node);
            }
            Act::Propose => self.propose(node)?,
            Act::Read => self.read(node)?,
            Act::Transfer(to) => self.input(node, Input::TransferLeadership(id_of(to)))?,
            Act::PeerDown(peer) => {
                self.judge.on_peer_down(node, peer);
                self.input(node, Input::PeerDown(id_of(peer)))?;
            }
            Act::WantLeadership => self.input(node, Input::WantLeadership)?,
            Act::Leave => self.leave(node)?,
            Act::FillDisk => replica.set_room(Room::Full),
            Act::FreeDisk => replica.set_room(Room::Free),
        }
        self.settle(node)?;
        Ok(true)
    }

    fn tick_all(&mut self, nodes: Nodes, count: u32) -> Verdict<bool> {
        let nodes = nodes & self.nodes_where(|it| it.raft.is_some());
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
        self.input(node, Input::Tick)?;
        self.settle(node)
    }

    /// Ticks until the replica changes its role or term, for two election timeouts at most.
    fn time_out(&mut self, node: Node) -> Verdict {
        let state = |world: &Self| {
            let raft = world.replicas[node].raft.as_ref();
            raft.map(|raft| (raft.role(), raft.term()))
        };
        let (before, sent) = (state(self), self.network.len());
        let repeats = before.is_some_and(|(role, _)| role == RoleName::PreCandidate);
        for _ in 0..2 * ELECTION_TICKS {
            self.tick(node)?;
            if state(self) != before || (repeats && self.network.len() > sent) {
                break;
            }
        }
        Ok(())
    }
}
