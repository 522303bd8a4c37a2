//! Drives the write-ahead log asynchronously, as a node does. `multiraft bench log append --shards` uses this module.
//!
//! A shard is a thread that runs many Raft groups. A shard submits one batch of writes at a time, and the log's own thread reports
//! when that batch is durable.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use multiraft_engine::traits::{Log, LogError, LogObserver, WriteBatch};
use multiraft_engine::types::{GroupId, Index};
use parking_lot::Mutex;

use super::BenchError;
use super::log_store::LogStore;
use super::store::{Append, Store, Writer};

/// How often a waiting shard checks whether the benchmark was stopped.
const STOP_INTERVAL: Duration = Duration::from_millis(100);

/// The sequence number ("ticket") of a batch that is durable, or the failure of the log.
type Outcome = Result<u64, LogError>;

/// The sending end of each shard's inbox, by shard id. The log's thread reports each `Outcome` through it.
#[derive(Default)]
struct Inboxes(Mutex<BTreeMap<u32, Sender<Outcome>>>);

// Send errors are ignored, because a send fails only if the receiving shard has ended.
impl LogObserver for Inboxes {
    fn on_durable(&self, shard: u32, ticket: u64) {
        drop(self.0.lock()[&shard].send(Ok(ticket)));
    }

    // "Fenced" means that a write or sync has failed, and that the log accepts no more writes.
    fn on_fenced(&self, error: &LogError) {
        for inbox in self.0.lock().values() {
            drop(inbox.send(Err(error.clone())));
        }
    }

    // The benchmark needs neither of these two notifications.
    fn on_reclaimed(&self, _: GroupId, _: Index) {}

    fn on_unreadable(&self, _: GroupId, _: Index) {}
}

/// A log whose writers are shards.
pub(super) struct Shards<'a> {
    store: &'a LogStore,
    inboxes: Arc<Inboxes>,
}

impl<'a> Shards<'a> {
    pub(super) fn new(store: &'a LogStore) -> Self {
        let inboxes = Arc::default();
        store.log.set_observer(Arc::<Inboxes>::clone(&inboxes));
        Self { store, inboxes }
    }
}

impl Store for Shards<'_> {
    fn writer(&self, number: u32) -> impl Writer {
        let (sender, inbox) = channel();
        self.inboxes.0.lock().insert(number, sender);
        Shard {
            store: self.store,
            number,
            ticket: 0,
            inbox,
        }
    }

    fn syncs(&self) -> u64 {
        self.store.syncs()
    }

    fn written_bytes(&self) -> u64 {
        self.store.written_bytes()
    }

    fn check(&self) -> Result<(), BenchError> {
        self.store.check()
    }
}

struct Shard<'a> {
    store: &'a LogStore,
    /// The shard's id, which the log passes back in `on_durable`.
    number: u32,
    /// The sequence number of the last submitted batch.
    ticket: u64,
    inbox: Receiver<Outcome>,
}

impl Writer for Shard<'_> {
    fn append(&mut self, round: &[Append]) -> Result<(), BenchError> {
        self.ticket += 1;
        self.store.log.append(WriteBatch {
            shard: self.number,
            ticket: self.ticket,
            writes: self.store.encode(round),
            node_record: None,
        })?;
        loop {
            if let Ok(outcome) = self.inbox.recv_timeout(STOP_INTERVAL) {
                assert_eq!(outcome?, self.ticket, "a shard has one batch in flight");
                return Ok(());
            }
            self.store.stop.check()?;
        }
    }
}
