//! A host: workers that step the replicas, and one writer that makes the appends of all groups durable with one sync.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use raft::eraftpb::{Entry, Message};
use raft::{RawNode, StateRole};
use raft_engine::{Engine, LogBatch, MessageExt, ReadableSize};

use crate::link::Links;
use crate::store::Tail;
use crate::{Args, Call};

pub enum Input {
    Propose(Vec<Call>),
    Messages(Vec<(u32, Message)>),
    /// Groups, and the numbers of their `Ready`s.
    Durable(Vec<(u32, u64)>),
}

impl From<Vec<Call>> for Input {
    fn from(calls: Vec<Call>) -> Self {
        Self::Propose(calls)
    }
}

/// One loop iteration of one worker.
pub struct Write {
    batch: LogBatch,
    readies: Vec<(u32, u64)>,
    /// These leave once the batch is durable.
    messages: Vec<(u32, Message)>,
    worker: Sender<Input>,
    links: Arc<Links>,
}

struct Entries;

impl MessageExt for Entries {
    type Entry = Entry;

    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

pub fn start_writer(dir: &Path) -> Sender<Write> {
    let config = raft_engine::Config {
        dir: dir.to_str().unwrap().to_owned(),
        batch_compression_threshold: ReadableSize(0),
        ..raft_engine::Config::default()
    };
    let engine = Engine::open(config).unwrap();
    let (sender, writes) = channel::<Write>();
    std::thread::spawn(move || {
        let mut all = LogBatch::default();
        while let Ok(first) = writes.recv() {
            let mut waiting: Vec<_> = std::iter::once(first).chain(writes.try_iter()).collect();
            waiting
                .iter_mut()
                .for_each(|write| all.merge(&mut write.batch).unwrap());
            if !all.is_empty() {
                engine.write(&mut all, true).unwrap();
            }
            for mut write in waiting {
                write.links.send(&mut write.messages);
                write.worker.send(Input::Durable(write.readies)).unwrap();
            }
        }
    });
    sender
}

struct Replica {
    node: RawNode<Tail>,
    /// Proposals with their indexes.
    calls: VecDeque<(u64, Call)>,
    writes_in_flight: u32,
    is_dirty: bool,
}

pub struct Worker {
    pub args: &'static Args,
    pub id: u64,
    pub number: u32,
    pub inbox: Receiver<Input>,
    pub own: Sender<Input>,
    pub links: Arc<Links>,
    pub writer: Sender<Write>,
    pub client: Sender<Vec<Call>>,
}

impl Worker {
    pub fn run(self) {
        let groups: Vec<u32> = (self.number..self.args.groups)
            .step_by(self.args.workers as usize)
            .collect();
        let mut replicas: Vec<Replica> = groups.iter().map(|&group| self.replica(group)).collect();
        let slot = |group: u32| (group / self.args.workers) as usize;
        let period = Duration::from_millis(self.args.heartbeat_ms);
        let (mut next_tick, mut dirty) = (Instant::now(), Vec::new());
        loop {
            let first = self
                .inbox
                .recv_timeout(next_tick.saturating_duration_since(Instant::now()))
                .ok();
            let mut finished = Vec::new();
            let mut with = |group: u32, act: &mut dyn FnMut(&mut Replica)| {
                let replica = &mut replicas[slot(group)];
                act(replica);
                if !std::mem::replace(&mut replica.is_dirty, true) {
                    dirty.push(group);
                }
            };
            for input in first.into_iter().chain(self.inbox.try_iter().take(256)) {
                match input {
                    Input::Propose(calls) => calls.iter().for_each(|call| {
                        with(call.group, &mut |it| {
                            it.propose(*call, self.args, &mut finished)
                        })
                    }),
                    Input::Messages(messages) => {
                        for (group, mut message) in messages {
                            with(group, &mut |it| {
                                it.node.step(std::mem::take(&mut message)).unwrap()
                            });
                        }
                    }
                    Input::Durable(readies) => readies
                        .iter()
                        .for_each(|&(group, number)| with(group, &mut |it| it.on_durable(number))),
                }
            }
            if next_tick <= Instant::now() {
                next_tick = Instant::now() + period;
                groups
                    .iter()
                    .for_each(|&group| with(group, &mut |it| _ = it.node.tick()));
            }
            let (worker, links) = (self.own.clone(), Arc::clone(&self.links));
            let mut write = Write {
                batch: LogBatch::default(),
                readies: Vec::new(),
                messages: Vec::new(),
                worker,
                links,
            };
            let mut messages = Vec::new();
            for group in dirty.drain(..) {
                replicas[slot(group)].collect(group, &mut write, &mut messages, &mut finished);
            }
            if !write.readies.is_empty() {
                self.writer.send(write).unwrap();
            }
            self.links.send(&mut messages);
            if !finished.is_empty() {
                self.client.send(finished).unwrap();
            }
        }
    }

    fn replica(&self, group: u32) -> Replica {
        let config = raft::Config {
            id: self.id,
            heartbeat_tick: 1,
            election_tick: 10,
            check_quorum: true,
            pre_vote: true,
            batch_append: true,
            skip_bcast_commit: true,
            max_size_per_msg: 1 << 20,
            ..raft::Config::default()
        };
        let mut node = RawNode::new(
            &config,
            Tail::default(),
            &slog::Logger::root(slog::Discard, slog::o!()),
        )
        .unwrap();
        if crate::leader_of(group) as u64 + 1 == self.id {
            node.campaign().unwrap();
        }
        Replica {
            node,
            calls: VecDeque::new(),
            writes_in_flight: 0,
            is_dirty: false,
        }
    }
}

impl Replica {
    fn propose(&mut self, call: Call, args: &Args, finished: &mut Vec<Call>) {
        if self.node.raft.state == StateRole::Leader
            && self
                .node
                .propose(Vec::new(), vec![call.group as u8; args.payload])
                .is_ok()
        {
            self.calls
                .push_back((self.node.raft.raft_log.last_index(), call));
        } else {
            finished.push(call);
        }
    }

    fn on_durable(&mut self, number: u64) {
        self.writes_in_flight -= 1;
        self.node.on_persist_ready(number);
    }

    fn collect(
        &mut self,
        group: u32,
        write: &mut Write,
        messages: &mut Vec<(u32, Message)>,
        finished: &mut Vec<Call>,
    ) {
        self.is_dirty = false;
        if !self.node.has_ready() {
            return;
        }
        let mut ready = self.node.ready();
        messages.extend(
            ready
                .take_messages()
                .into_iter()
                .map(|message| (group, message)),
        );
        for entry in ready.take_committed_entries() {
            if let Some((_, call)) = self.calls.pop_front_if(|(index, _)| *index == entry.index) {
                finished.push(Call {
                    is_applied: !entry.data.is_empty(),
                    ..call
                });
            }
        }
        if !ready.entries().is_empty() {
            self.node.mut_store().append(ready.entries());
            write
                .batch
                .add_entries::<Entries>(group.into(), ready.entries())
                .unwrap();
        }
        // A new commit index alone is not written, and only the first entries can come with a new term or vote.
        if let Some(state) = ready
            .hs()
            .filter(|state| ready.must_sync() && state.commit <= 1)
        {
            write
                .batch
                .put_message(group.into(), b"state".to_vec(), state)
                .unwrap();
        }
        let (number, must_wait) = (
            ready.number(),
            ready.must_sync() || self.writes_in_flight > 0,
        );
        let promises = ready
            .take_persisted_messages()
            .into_iter()
            .map(|message| (group, message));
        self.node.advance_append_async(ready);
        self.node.advance_apply();
        if must_wait {
            self.writes_in_flight += 1;
            write.readies.push((group, number));
            write.messages.extend(promises);
        } else {
            self.node.on_persist_ready(number);
            messages.extend(promises);
        }
        let raft = &self.node.raft;
        let matched = raft
            .prs()
            .iter()
            .filter(|_| raft.state == StateRole::Leader)
            .map(|(_, peer)| peer.matched);
        let unneeded = matched.fold(raft.raft_log.applied, u64::min);
        self.node.mut_store().compact(unneeded);
    }
}
