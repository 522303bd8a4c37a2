//! Schedules a node's outgoing snapshots, and reports the start and the outcome of each send to the engine (the *observer*).
//!
//! A *send* is the transfer of one snapshot to one peer. Its id, a `Travelling`, consists of the group, the peer and the snapshot's
//! index. A send has these steps:
//!
//! 1. [`Sends::send`] registers the send as *open*, and queues it as a [`Job`].
//! 2. [`Sends::work`] starts the job when one of a limited number of *slots* is free.
//! 3. The job passes its events (`SnapshotSending`) to its [`Reporter`]: `Started`, and then an *outcome*, which is any other variant.
//! 4. The job ends, and drops the reporter. The drop unregisters the send, and reports the outcome to the observer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::snapshot::{SnapshotSending, Travelling};
use multiraft_engine::traits::TransportObserver;
use multiraft_engine::types::{GroupId, NodeId};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::wait_queue::WaitQueue;
use super::{Shared, send};
use crate::link::Link;
use crate::metrics::{SnapshotMetrics, label};
use crate::snapshot::rate::RateLimit;

/// All queued and active snapshot sends of a node.
pub struct Sends {
    shared: Arc<Shared>,
    runtime: Handle,
    /// The sends that are queued or running.
    open: Mutex<OpenSends>,
    queue: Mutex<WaitQueue<Job>>,
    /// Wakes the scheduler when a job is queued or a slot is freed.
    queue_changed: Notify,
    rate: Arc<Mutex<RateLimit>>,
    /// For each peer, when a send was last aborted because the peer was unreachable. Sends that were queued before that time are
    /// aborted without an attempt.
    ///
    /// A dead peer may have a thousand queued sends. If each of them held a slot until it timed out, the snapshots for other peers
    /// would wait for hours.
    unreachable_at: Mutex<BTreeMap<NodeId, Duration>>,
}

/// The sends that are queued or running. A group has at most one for each peer.
#[derive(Default)]
struct OpenSends {
    /// Whether the transport has shut down, so that no further send is registered.
    is_shut_down: bool,
    sinks: BTreeMap<(NodeId, GroupId), Arc<EventSink>>,
}

/// A queued send.
pub struct Job {
    pub envelope: Envelope,
    /// The transport's record of the peer, which has its addresses.
    pub link: Arc<Link>,
    pub reporter: Reporter,
    /// When the job was queued.
    queued_at: Duration,
}

/// Reports a send's events. Dropping it reports the outcome, which is `Aborted` unless another one was recorded.
pub struct Reporter {
    sends: Arc<Sends>,
    sink: Arc<EventSink>,
    /// The outcome to report.
    outcome: SnapshotSending,
}

/// Passes the events of one send to the observer. The send's [`Reporter`] shares it with [`OpenSends`], so that a shutdown can report
/// the abort of a send that is still running.
///
/// The lock of `last_event` is held while the observer is notified, so that the events from these two sources stay in order.
struct EventSink {
    travelling: Travelling,
    observer: Arc<dyn TransportObserver>,
    metrics: SnapshotMetrics,
    last_event: Mutex<Option<SnapshotSending>>,
}

impl EventSink {
    /// Passes an event to the observer and updates the metrics. A repeated start and any event after the outcome are ignored.
    fn notify(&self, event: SnapshotSending) {
        let mut last_event = self.last_event.lock();
        let label = label(self.travelling.to);
        // An event counts only if the send has no outcome yet, that is, if `last_event` is `None` or `Started`.
        let outcome_counter = match (*last_event, event) {
            (None, SnapshotSending::Started) => None,
            (None | Some(SnapshotSending::Started), SnapshotSending::Completed) => {
                Some(&self.metrics.sends_completed)
            }
            // `Suspect` is an abort after which the snapshot file may be corrupt.
            (
                None | Some(SnapshotSending::Started),
                SnapshotSending::Aborted | SnapshotSending::Suspect,
            ) => Some(&self.metrics.sends_aborted),
            (None | Some(SnapshotSending::Started), SnapshotSending::Postponed) => {
                Some(&self.metrics.sends_postponed)
            }
            (Some(_), _) => return,
        };
        *last_event = Some(event);
        if let Some(counter) = outcome_counter {
            counter.get_or_create(&label).inc();
            self.metrics.sends_open.get_or_create(&label).dec();
        }
        self.observer.on_snapshot_sending(self.travelling, event);
    }
}

impl Reporter {
    /// Reports `Started` at once, but keeps an outcome until the reporter is dropped. The send is then no longer open, so the group can
    /// react to the outcome by queuing its next snapshot for the peer.
    pub fn on_event(&mut self, event: SnapshotSending) {
        match event {
            SnapshotSending::Started => self.sink.notify(event),
            SnapshotSending::Completed
            | SnapshotSending::Aborted
            | SnapshotSending::Postponed
            | SnapshotSending::Suspect => self.outcome = event,
        }
    }

    /// Returns the send's id.
    pub fn travelling(&self) -> Travelling {
        self.sink.travelling
    }

    /// Records that the peer is unreachable, so that the sends already queued for it are aborted without an attempt.
    pub fn on_unreachable(&self) {
        let (sends, to) = (&self.sends, self.sink.travelling.to);
        sends.unreachable_at.lock().insert(to, sends.shared.now());
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        let Travelling { group, to, .. } = self.sink.travelling;
        let mut open = self.sends.open.lock();
        // The entry may belong to an earlier send of this group to this peer, which kept this send from registering. It must then stay.
        let is_own = |sink: &Arc<EventSink>| Arc::ptr_eq(sink, &self.sink);
        if open.sinks.get(&(to, group)).is_some_and(is_own) {
            open.sinks.remove(&(to, group));
        }
        drop(open);
        self.sink.notify(self.outcome);
    }
}

impl Sends {
    pub fn new(shared: Arc<Shared>, runtime: Handle) -> Arc<Self> {
        let limits = &shared.common.config.snapshots;
        let queue = WaitQueue::new(limits.parallel_sends, limits.queued_sends);
        let rate = Arc::new(Mutex::new(RateLimit::new(limits.bytes_per_second)));
        Arc::new(Self {
            shared,
            runtime,
            open: Mutex::default(),
            queue: Mutex::new(queue),
            queue_changed: Notify::new(),
            rate,
            unreachable_at: Mutex::default(),
        })
    }

    /// Queues a send. Its outcome is `Aborted` if the peer has no address. It is `Postponed`, which tells the engine to retry
    /// later, if the peer's queue is full.
    ///
    /// A send is also postponed while the same group has an open send to the same peer. The peer keeps only one partly received file
    /// for each group and sender, so each of the two sends would keep replacing the other's file.
    pub fn send(self: &Arc<Self>, envelope: Envelope, link: Option<Arc<Link>>) {
        let Message::InstallSnapshot { snapshot } = &envelope.message else {
            panic!("send_snapshot is for InstallSnapshot alone");
        };
        let Some(observer) = self.shared.common.observer() else {
            return; // the transport has not started, or has shut down
        };
        let travelling = Travelling {
            group: envelope.group,
            to: envelope.to,
            index: snapshot.index,
        };
        let (reporter, is_registered) = self.register(travelling, observer);
        let link = link.filter(|link| !link.addresses().is_empty());
        let refused = match link {
            None => Some((reporter, SnapshotSending::Aborted)),
            Some(_) if !is_registered => Some((reporter, SnapshotSending::Postponed)),
            Some(link) => {
                let job = Job {
                    envelope,
                    link,
                    reporter,
                    queued_at: self.shared.now(),
                };
                let rejected_job = self.queue.lock().push(travelling.to, job).err();
                self.queue_changed.notify_one();
                rejected_job.map(|job| (job.reporter, SnapshotSending::Postponed))
            }
        };
        if let Some((mut reporter, outcome)) = refused {
            tracing::debug!(?travelling, end = ?outcome, "a snapshot is not sent");
            reporter.on_event(outcome);
            // The outcome is reported from another task, because the caller may hold a lock that the observer needs.
            self.runtime.spawn(async move { drop(reporter) });
        }
    }

    /// Creates a send's reporter, and tries to add the send to `open`. Returns the reporter, and whether the send was added. It is
    /// not added if the group already has a send to this peer, or if the transport has shut down.
    fn register(
        self: &Arc<Self>,
        travelling: Travelling,
        observer: Arc<dyn TransportObserver>,
    ) -> (Reporter, bool) {
        let metrics = self.shared.common.metrics.snapshots.clone();
        metrics
            .sends_open
            .get_or_create(&label(travelling.to))
            .inc();
        let sink = Arc::new(EventSink {
            travelling,
            observer,
            metrics,
            last_event: Mutex::default(),
        });
        let mut open = self.open.lock();
        let key = (travelling.to, travelling.group);
        let is_registered = !open.is_shut_down && !open.sinks.contains_key(&key);
        if is_registered {
            open.sinks.insert(key, Arc::clone(&sink));
        }
        let reporter = Reporter {
            sends: Arc::clone(self),
            sink,
            outcome: SnapshotSending::Aborted,
        };
        (reporter, is_registered)
    }

    /// Starts queued sends whenever a slot is free, until the future is dropped.
    pub async fn work(self: &Arc<Self>) {
        let mut running = JoinSet::new();
        loop {
            let Some(job) = self.queue.lock().next() else {
                self.queue_changed.notified().await;
                while running.try_join_next().is_some() {} // frees the finished tasks
                continue;
            };
            let slot = SendSlot {
                sends: Arc::clone(self),
                peer: job.envelope.to,
            };
            if self.was_unreachable_since(&job) {
                continue; // dropping the job reports `Aborted`
            }
            let (shared, rate) = (Arc::clone(&self.shared), Arc::clone(&self.rate));
            running.spawn(async move {
                send::run(shared, rate, job).await;
                drop(slot);
            });
        }
    }

    /// Whether another send has found the job's peer unreachable since the job was queued.
    fn was_unreachable_since(&self, job: &Job) -> bool {
        let aborted_at = self.unreachable_at.lock().get(&job.envelope.to).copied();
        aborted_at.is_some_and(|aborted_at| job.queued_at < aborted_at)
    }

    /// Aborts all queued and active sends.
    pub fn shut_down(&self) {
        let mut open = self.open.lock();
        open.is_shut_down = true;
        let sinks = std::mem::take(&mut open.sinks);
        drop(open);
        let waiting = self.queue.lock().clear();
        drop(waiting);
        for sink in sinks.into_values() {
            sink.notify(SnapshotSending::Aborted);
        }
    }
}

/// The slot of a running send to a peer. Dropping it frees the slot.
struct SendSlot {
    sends: Arc<Sends>,
    peer: NodeId,
}

impl Drop for SendSlot {
    fn drop(&mut self) {
        self.sends.queue.lock().end(self.peer);
        self.sends.queue_changed.notify_one();
    }
}
