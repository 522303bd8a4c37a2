//! What a host of one node runs on: all of it in memory, each part of which can be told to fail.

mod log;
mod machine;
mod store;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use multiraft_engine::config::Config;
use multiraft_engine::error::StartError;
use multiraft_engine::events::{EventSink, GroupEvent};
use multiraft_engine::host::{ConnectionSink, Host, Parts};
use multiraft_engine::raft::message::Envelope;
use multiraft_engine::traits::{
    ConnectionKind, ConnectionState, PeerAddress, Transport, TransportObserver, Unsent,
};
use multiraft_engine::types::NodeId;
use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

pub use log::{Disk, MemoryLog, failed};
pub use machine::{Machine, Step};
pub use store::{Done, Store};

pub fn id(id: u32) -> NodeId {
    NodeId::new(id).expect("not zero")
}

/// How long a test waits for an event: long beyond anything that works.
pub const EVENT_PATIENCE: Duration = Duration::from_secs(60);

/// A thread's side of a [`Gate`].
pub struct Stop {
    told: Sender<()>,
    wait: Receiver<()>,
}

impl Stop {
    fn stand(&self) {
        self.told.send(()).expect("the test waits for it");
        self.wait.recv().expect_err("only dropped");
    }
}

/// Where a thread stands still: the test drops it to let the thread go on.
pub struct Gate {
    reached: Receiver<()>,
    _held: Sender<()>,
}

impl Gate {
    /// Returns when the thread stands there.
    pub fn reached(&self) {
        self.reached.recv().expect("the thread lives");
    }
}

fn gate() -> (Stop, Gate) {
    let (told, reached) = channel();
    let (held, wait) = channel();
    let gate = Gate {
        reached,
        _held: held,
    };
    (Stop { told, wait }, gate)
}

/// Nobody is there: the test reads what is sent, and speaks for the peers.
#[derive(Default)]
pub struct Network {
    pub sent: Mutex<Vec<Envelope>>,
    pub is_shut_down: Mutex<bool>,
    /// It drops appends.
    pub is_full: Mutex<bool>,
    pub peers: Mutex<BTreeMap<NodeId, Vec<PeerAddress>>>,
    pub introduced: Mutex<BTreeMap<NodeId, PeerAddress>>,
    observer: Mutex<Option<Arc<dyn TransportObserver>>>,
}

impl Network {
    pub fn observer(&self) -> Arc<dyn TransportObserver> {
        self.observer.lock().clone().expect("a host was started")
    }
}

impl Transport for Network {
    fn send(&self, mut envelopes: Vec<Envelope>) -> Vec<Unsent> {
        assert!(!envelopes.is_empty(), "nothing is not sent");
        let mut unsent = Vec::new();
        if *self.is_full.lock() {
            unsent.extend(envelopes.iter().filter_map(Unsent::of));
            envelopes.retain(|envelope| Unsent::of(envelope).is_none());
        }
        self.sent.lock().extend(envelopes);
        unsent
    }

    fn send_snapshot(&self, envelope: Envelope) {
        panic!("nobody needs a snapshot: {envelope:?}");
    }

    fn set_peer(&self, node: NodeId, addresses: Vec<PeerAddress>) {
        assert!(!addresses.is_empty(), "nowhere is no address");
        self.peers.lock().insert(node, addresses);
    }

    fn forget_peer(&self, node: NodeId) {
        let forgotten = self.peers.lock().remove(&node);
        assert!(forgotten.is_some(), "{node} was known");
    }

    fn introduce_peer(&self, node: NodeId, address: PeerAddress) {
        self.introduced.lock().insert(node, address);
    }

    fn set_observer(&self, observer: Arc<dyn TransportObserver>) {
        *self.observer.lock() = Some(observer);
    }

    fn shut_down(&self) {
        *self.is_shut_down.lock() = true;
    }
}

struct Told(UnboundedSender<GroupEvent>);

impl EventSink for Told {
    fn on_events(&self, events: Vec<GroupEvent>) {
        for event in events {
            drop(self.0.send(event)); // the test may have seen enough
        }
    }
}

/// A connection's other end, and what happened to it.
pub type Connection = (NodeId, PeerAddress, ConnectionKind, ConnectionState);

#[derive(Default)]
pub struct Connections(pub Mutex<Vec<Connection>>);

impl ConnectionSink for Connections {
    fn on_connection(
        &self,
        node: NodeId,
        address: &PeerAddress,
        kind: ConnectionKind,
        state: ConnectionState,
    ) {
        let mut seen = self.0.lock();
        seen.push((node, address.clone(), kind, state));
    }
}

/// What a host of node 1 runs on.
pub struct World {
    pub config: Config,
    pub log: Arc<MemoryLog>,
    pub network: Arc<Network>,
    pub machine: Arc<Machine>,
    pub store: Arc<Store>,
    pub connections: Arc<Connections>,
    pub events: UnboundedReceiver<GroupEvent>,
    pub done: UnboundedReceiver<Done>,
    told: UnboundedSender<GroupEvent>,
}

impl World {
    pub fn new() -> Self {
        let (told, events) = unbounded_channel();
        let (done_in, done) = unbounded_channel();
        let mut config = Config {
            shards: 2,
            tick: Duration::from_millis(1),
            seed: Some(1),
            ..Config::new(id(1))
        };
        config.limits.stuck_disk_ticks = u32::MAX; // only a test decides that a disk hangs
        Self {
            config,
            log: Arc::default(),
            network: Arc::default(),
            machine: Arc::default(),
            store: Arc::new(Store::new(done_in)),
            connections: Arc::default(),
            events,
            done,
            told,
        }
    }

    pub fn start(&self) -> Result<Host<Machine>, StartError> {
        let parts = Parts {
            log: self.log.clone(),
            transport: self.network.clone(),
            machine: self.machine.clone(),
            snapshots: self.store.clone(),
            events: Arc::new(Told(self.told.clone())),
            connections: self.connections.clone(),
        };
        Host::start(self.config.clone(), parts)
    }

    /// What was done next with a snapshot.
    pub async fn next_done(&mut self) -> Option<Done> {
        let next = tokio::time::timeout(EVENT_PATIENCE, self.done.recv()).await;
        next.expect("something is done in time")
    }

    /// Waits for an event of this kind, past all others.
    pub async fn event(&mut self, is_it: impl Fn(&GroupEvent) -> bool) -> GroupEvent {
        let mut others = Vec::new();
        loop {
            let next = tokio::time::timeout(EVENT_PATIENCE, self.events.recv()).await;
            let next = next.unwrap_or_else(|_| panic!("no such event came after {others:?}"));
            let event = next.expect("the world keeps a sender");
            if is_it(&event) {
                return event;
            }
            others.push(event);
        }
    }
}
