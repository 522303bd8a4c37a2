//! The judge's view into a shard's turn: each core before and after each of its inputs.

use std::sync::Arc;

use multiraft_engine::description::Certainty;
use multiraft_engine::raft::conf_change::ConfChange;
use multiraft_engine::raft::effects::{Effects, Input};
use multiraft_engine::raft::message::Envelope;
use multiraft_engine::raft::{Group, RoleName};
use multiraft_engine::shard::scenarios::Observer;
use parking_lot::Mutex;

use super::network::Origin;
use super::{Flag, Letter, Setup, World};
use crate::judge::{AskedFollower, Judge, MAX_NODE, Node, Rule, Verdict, node_of};

/// The observer of all shards of a run.
pub struct Watcher(pub Mutex<Watch>);

/// See the module's documentation.
pub struct Watch {
    /// The world's judge during a turn, and a spare one otherwise.
    judge: Box<Judge>,
    /// The first broken rule of this turn.
    verdict: Verdict,
    now: u64,
    step: u64,
    commits_by_counting: bool,
    asked: Option<AskedFollower>,
    pub nodes: [Pending; MAX_NODE + 1],
}

/// What is on its way through one process.
#[derive(Default)]
pub struct Pending {
    /// The inputs of its next turn come from several steps.
    pub is_batched: bool,
    /// Its core was in doubt at the end of its last turn.
    is_in_doubt: bool,
    /// The messages in its inboxes.
    pub arrived: Vec<Letter>,
    /// The changes in its inboxes, with their clients.
    pub changes: Vec<(u64, ConfChange)>,
    /// The messages that wait for its disk.
    promises: Vec<(Envelope, Origin)>,
    /// The origin of the other messages of its core's last turn.
    origin: Origin,
}

impl Pending {
    /// The origin of a message that leaves the process.
    pub fn take_origin(&mut self, envelope: &Envelope) -> Origin {
        let at = self.promises.iter().position(|it| it.0 == *envelope);
        at.map_or(self.origin, |at| self.promises.remove(at).1)
    }
}

impl Watcher {
    pub fn new(setup: Setup) -> Arc<Self> {
        Arc::new(Self(Mutex::new(Watch {
            judge: Box::new(Judge::new(setup)),
            verdict: Ok(()),
            now: 0,
            step: 0,
            commits_by_counting: setup.has(Flag::CommitByCounting),
            asked: None,
            nodes: Default::default(),
        })))
    }

    fn check(&self, check: impl FnOnce(&mut Watch) -> Verdict) {
        let mut watch = self.0.lock();
        if watch.verdict.is_ok() {
            watch.verdict = check(&mut watch);
        }
    }
}

impl Observer for Watcher {
    fn on_created(&self, core: &Group) {
        self.check(|watch| watch.judge.on_started(core, watch.now));
    }

    fn before_input(&self, core: &Group, input: &Input) {
        let mut watch = self.0.lock();
        watch.asked = AskedFollower::before(core, input);
        watch.announce(core, input);
    }

    fn after_input(&self, core: &mut Group) {
        self.check(|watch| {
            let asked = watch.asked.take();
            asked.map_or(Ok(()), |asked| asked.check(core))?;
            if watch.commits_by_counting {
                core.commit_by_counting();
            }
            watch.judge.observe(core, watch.now)
        });
    }

    fn on_effects(&self, core: &Group, effects: &Effects) {
        self.check(|watch| {
            let pending = &mut watch.nodes[node_of(core.node())];
            let (is_batched, now) = (pending.is_batched, watch.now);
            let is_in_doubt = core.certainty() != Certainty::Sure;
            let was_in_doubt = std::mem::replace(&mut pending.is_in_doubt, is_in_doubt);
            let origin = Origin {
                is_in_doubt: was_in_doubt && is_in_doubt && !is_batched,
                step: watch.step,
                is_batched,
                is_leader: core.role() == RoleName::Leader && !is_batched,
            };
            let promises = effects.send_when_durable.iter();
            let promises = promises.map(|envelope| (envelope.clone(), origin));
            pending.promises.extend(promises);
            pending.origin = origin;
            watch.judge.observe(core, now)?;
            watch.judge.on_effects(core, effects, is_batched, now)
        });
    }
}

impl Watch {
    /// Tells the judge of an input that it must know before its effects.
    fn announce(&mut self, core: &Group, input: &Input) {
        let node = node_of(core.node());
        let (judge, pending) = (&mut self.judge, &mut self.nodes[node]);
        match input {
            Input::Message(envelope) => {
                let mut arrived = pending.arrived.iter();
                if let Some(at) = arrived.position(|it| it.envelope == *envelope) {
                    judge.on_received(&pending.arrived.remove(at), self.now);
                } else if envelope.message.counts_for_quorum() && self.verdict.is_ok() {
                    // A shard takes a postponed acknowledgement apart, and must put the same one together again.
                    self.verdict = Rule::Acknowledgement.broken(format!(
                        "n{node} counts a response of term {} that n{} has not sent",
                        envelope.term, envelope.from
                    ));
                }
            }
            Input::Propose { request, payload } => judge.on_proposal_numbered(*request, payload),
            Input::Read { request } => judge.on_read_numbered(*request, self.step),
            Input::ProposeConfChange { request, change } => {
                if let Some(at) = pending.changes.iter().position(|it| it.1 == **change) {
                    judge.on_change_numbered(*request, pending.changes.remove(at).0);
                }
            }
            Input::Recover(survivors) => {
                judge.on_recovery_asked(node, core.term(), survivors.iter().collect());
            }
            Input::PeerDown(peer) => judge.on_peer_down(node, node_of(*peer)),
            _ => {}
        }
    }
}

impl World {
    /// Runs code of the engine, while the judge watches the cores.
    pub(super) fn watched<T>(&mut self, run: impl FnOnce(&mut Self) -> T) -> Verdict<T> {
        let mut watch = self.watcher.0.lock();
        (watch.now, watch.step) = (self.now, self.steps);
        std::mem::swap(&mut watch.judge, &mut self.judge);
        drop(watch);
        let result = run(self);
        let mut watch = self.watcher.0.lock();
        std::mem::swap(&mut watch.judge, &mut self.judge);
        std::mem::replace(&mut watch.verdict, Ok(())).map(|()| result)
    }

    /// Reads or changes what is on its way through a process.
    pub(super) fn pending<T>(&self, node: Node, visit: impl FnOnce(&mut Pending) -> T) -> T {
        visit(&mut self.watcher.0.lock().nodes[node])
    }
}
