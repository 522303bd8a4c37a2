//! Schedules a node's outgoing snapshots, and reports the start and the outcome of each send to the engine (the *observer*).
//!
//! A *send* is the transfer of one snapshot to one peer. Its id has the type `Travelling`, and consists of the group, the peer and
//! the snapshot's index. A send waits in a queue until one of a limited number of *slots* is free, and then runs.
//!
//! The observer receives events of the type `SnapshotSending`. `Started` is the start, and each other variant is an outcome.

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
    /// aborted too. A dead peer may have a thousand queued sends. If each of them held a slot until it timed out, the snapshots
    /// for other peers would wait for hours.
    unreachable: Mutex<BTreeMap<NodeId, Duration>>,
}

/// The sends that are queued or running. A group has at most one for each peer.
#[derive(Default)]
struct OpenSends {
    /// Whether the transport has shut down, so that no further send is registered.
    closed: bool,
    reports: BTreeMap<(NodeId, GroupId), Arc<Report>>,
}

/// A queued send.
pub struct Job {
    pub envelope: Envelope,
    /// The transport's record of the peer, which has its addresses.
    pub link: Arc<Link>,
    pub reporter: Reporter,
    /// When the job was queued.
    queued: Duration,
}

/// Reports a send's events. Dropping it reports the outcome, which is `Aborted` unless another one was recorded.
pub struct Reporter {
    sends: Arc<Sends>,
    report: Arc<Report>,
    /// The outcome to report.
    end: SnapshotSending,
}

/// The reporting state of one send. The send's [`Reporter`] shares it with [`OpenSends`], so that a shutdown can report an abort.
///
/// The lock of `last_event` is held while the observer is notified, so that events stay in order even during such a shutdown.
struct Report {
    travelling: Travelling,
    observer: Arc<dyn TransportObserver>,
    metrics: SnapshotMetrics,
    last_event: Mutex<Option<SnapshotSending>>,
}

impl Report {
    /// Passes an event to the observer and updates the metrics. A repeated start and any event after the outcome are ignored.
    fn notify(&self, sending: SnapshotSending) {
        let mut last_event = self.last_event.lock();
        let label = label(self.travelling.to);
        let outcome_counter = match (*last_event, sending) {
            (None, SnapshotSending::Started) => None,
            (None | Some(SnapshotSending::Started), SnapshotSending::Completed) => {
                Some(&self.metrics.sends_completed)
            }
            (
                // `Suspect` is an abort after which the snapshot file may be corrupt.
                None | Some(SnapshotSending::Started),
                SnapshotSending::Aborted | SnapshotSending::Suspect,
            ) => Some(&self.metrics.sends_aborted),
            (None | Some(SnapshotSending::Started), SnapshotSending::Postponed) => {
                Some(&self.metrics.sends_postponed)
            }
            (Some(_), _) => return,
        };
        *last_event = Some(sending);
        if let Some(counter) = outcome_counter {
            counter.get_or_create(&label).inc();
            self.metrics.sends_open.get_or_create(&label).dec();
        }
        self.observer.on_snapshot_sending(self.travelling, sending);
    }
}

impl Reporter {
    /// Reports `Started` at once, but only records an outcome. The outcome is reported when the reporter is dropped, after the send
    /// has been unregistered. The group can therefore react to the outcome by queuing its next snapshot for the peer.
    pub fn notify(&mut self, sending: SnapshotSending) {
        match sending {
            SnapshotSending::Started => self.report.notify(sending),
            SnapshotSending::Completed
            | SnapshotSending::Aborted
            | SnapshotSending::Postponed
            | SnapshotSending::Suspect => self.end = sending,
        }
    }

    /// Returns the send's id.
    pub fn travelling(&self) -> Travelling {
        self.report.travelling
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        let Travelling { group, to, .. } = self.report.travelling;
        let mut open = self.sends.open.lock();
        // If this send was postponed because of another one, the entry belongs to that other send, and must stay.
        let own = |report: &Arc<Report>| Arc::ptr_eq(report, &self.report);
        if open.reports.get(&(to, group)).is_some_and(own) {
            open.reports.remove(&(to, group));
        }
        drop(open);
        self.report.notify(self.end);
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
            unreachable: Mutex::default(),
        })
    }

    /// Queues a send. Its outcome is `Aborted` if the peer has no address. It is `Postponed`, which tells the engine to retry
    /// later, if the peer's queue is full.
    ///
    /// A send is also postponed while the same group has another send to the same peer. The receiver keeps only one transfer for
    /// that group and sender, so the two would evict each other forever.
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
        let (reporter, is_first) = self.register(travelling, observer);
        let link = link.filter(|link| !link.addresses().is_empty());
        let refused = match link {
            None => Some((reporter, SnapshotSending::Aborted)),
            Some(_) if !is_first => Some((reporter, SnapshotSending::Postponed)),
            Some(link) => {
                let job = Job {
                    envelope,
                    link,
                    reporter,
                    queued: self.shared.now(),
                };
                let full = self.queue.lock().push(travelling.to, job).err();
                self.queue_changed.notify_one();
                full.map(|job| (job.reporter, SnapshotSending::Postponed))
            }
        };
        if let Some((mut reporter, end)) = refused {
            tracing::debug!(?travelling, ?end, "a snapshot is not sent");
            reporter.notify(end);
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
        let report = Arc::new(Report {
            travelling,
            observer,
            metrics,
            last_event: Mutex::default(),
        });
        let mut open = self.open.lock();
        let key = (travelling.to, travelling.group);
        let is_first = !open.closed && !open.reports.contains_key(&key);
        if is_first {
            open.reports.insert(key, Arc::clone(&report));
        }
        let reporter = Reporter {
            sends: Arc::clone(self),
            report,
            end: SnapshotSending::Aborted,
        };
        (reporter, is_first)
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
            let slot = SendSlot(Arc::clone(self), job.envelope.to);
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
        let aborted_at = self.unreachable.lock().get(&job.envelope.to).copied();
        aborted_at.is_some_and(|aborted_at| job.queued < aborted_at)
    }

    /// Aborts all queued and active sends.
    pub fn shut_down(&self) {
        let mut open = self.open.lock();
        open.closed = true;
        let reports = std::mem::take(&mut open.reports);
        drop(open);
        let waiting = self.queue.lock().clear();
        drop(waiting);
        for report in reports.into_values() {
            report.notify(SnapshotSending::Aborted);
        }
    }
}

/// The slot of a running send to a peer. Dropping it frees the slot.
struct SendSlot(Arc<Sends>, NodeId);

impl Drop for SendSlot {
    fn drop(&mut self) {
        self.0.queue.lock().end(self.1);
        self.0.queue_changed.notify_one();
    }
}

impl Reporter {
    /// Records that the peer is unreachable, so that the sends already queued for it are aborted without an attempt.
    pub fn on_unreachable(&self) {
        let (sends, to) = (&self.sends, self.report.travelling.to);
        sends.unreachable.lock().insert(to, sends.shared.now());
    }
}
