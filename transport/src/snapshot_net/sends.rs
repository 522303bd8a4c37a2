//! The snapshots that are to be sent: who waits, who is under way, and what watchers are told.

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

/// All sends of a node.
pub struct Sends {
    shared: Arc<Shared>,
    runtime: Handle,
    open: Mutex<Open>,
    queue: Mutex<WaitQueue<Job>>,
    /// Something waits, or a place is free.
    queue_changed: Notify,
    rate: Arc<Mutex<RateLimit>>,
    /// When a peer was last given up because it could not be reached: what was queued for it before
    /// is given up too. Else 1. a peer dies for which a thousand snapshots wait; 2. every one of them
    /// takes a place for a whole stall time-out; 3. the snapshots for all others wait for hours.
    unreachable: Mutex<BTreeMap<NodeId, Duration>>,
}

#[derive(Default)]
struct Open {
    closed: bool,
    reports: BTreeMap<(NodeId, GroupId), Arc<Report>>,
}

/// A send that waits for its turn.
pub struct Job {
    pub envelope: Envelope,
    pub link: Arc<Link>,
    pub reporter: Reporter,
    queued: Duration,
}

/// A send's right to tell watchers; dropping it tells them that it was aborted.
pub struct Reporter {
    sends: Arc<Sends>,
    report: Arc<Report>,
    end: SnapshotSending,
}

/// What watchers know of a send. The lock is held while they are told, so that the order is right
/// also when the transport ends at the same time.
struct Report {
    travelling: Travelling,
    observer: Arc<dyn TransportObserver>,
    metrics: SnapshotMetrics,
    last_event: Mutex<Option<SnapshotSending>>,
}

impl Report {
    fn notify(&self, sending: SnapshotSending) {
        let mut last_event = self.last_event.lock();
        let label = label(self.travelling.to);
        let ended = match (*last_event, sending) {
            (None, SnapshotSending::Started) => None,
            (None | Some(SnapshotSending::Started), SnapshotSending::Completed) => {
                Some(&self.metrics.sends_completed)
            }
            (
                None | Some(SnapshotSending::Started),
                SnapshotSending::Aborted | SnapshotSending::Suspect,
            ) => Some(&self.metrics.sends_aborted),
            (None | Some(SnapshotSending::Started), SnapshotSending::Postponed) => {
                Some(&self.metrics.sends_postponed)
            }
            (Some(_), _) => return,
        };
        *last_event = Some(sending);
        if let Some(counter) = ended {
            counter.get_or_create(&label).inc();
            self.metrics.sends_open.get_or_create(&label).dec();
        }
        self.observer.on_snapshot_sending(self.travelling, sending);
    }
}

impl Reporter {
    /// The first chunk is about to leave, or the end is near: told when the ticket is dropped, when
    /// the place of this send is free again.
    pub fn notify(&mut self, sending: SnapshotSending) {
        match sending {
            SnapshotSending::Started => self.report.notify(sending),
            SnapshotSending::Completed
            | SnapshotSending::Aborted
            | SnapshotSending::Postponed
            | SnapshotSending::Suspect => self.end = sending,
        }
    }

    /// What travels.
    pub fn travelling(&self) -> Travelling {
        self.report.travelling
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        let Travelling { group, to, .. } = self.report.travelling;
        let mut open = self.sends.open.lock();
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

    /// Queues a send. One without an address is aborted; one beyond the queue's limit, or of a group of
    /// which a snapshot is still on its way to the same peer, is postponed. The last for this reason: two
    /// transfers would take the receiver's place from each other for ever.
    pub fn send(self: &Arc<Self>, envelope: Envelope, link: Option<Arc<Link>>) {
        let Message::InstallSnapshot { snapshot } = &envelope.message else {
            panic!("send_snapshot is for InstallSnapshot alone");
        };
        let Some(observer) = self.shared.common.observer() else {
            return; // nobody to tell, before the start and after the end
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
            // Told on a thread of ours: the caller may hold what its observer needs.
            self.runtime.spawn(async move { drop(reporter) });
        }
    }

    /// A ticket, and whether nothing else is open of this group to this peer.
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

    /// Runs a few at once; ends when dropped.
    pub async fn work(self: &Arc<Self>) {
        let mut running = JoinSet::new();
        loop {
            let Some(job) = self.queue.lock().next() else {
                self.queue_changed.notified().await;
                while running.try_join_next().is_some() {}
                continue;
            };
            let slot = SendSlot(Arc::clone(self), job.envelope.to);
            if self.was_unreachable_since(&job) {
                continue;
            }
            let (shared, rate) = (Arc::clone(&self.shared), Arc::clone(&self.rate));
            running.spawn(async move {
                send::run(shared, rate, job).await;
                drop(slot);
            });
        }
    }

    fn was_unreachable_since(&self, job: &Job) -> bool {
        let aborted_at = self.unreachable.lock().get(&job.envelope.to).copied();
        aborted_at.is_some_and(|aborted_at| job.queued < aborted_at)
    }

    /// Aborts all.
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

/// Where a send to this peer runs.
struct SendSlot(Arc<Sends>, NodeId);

impl Drop for SendSlot {
    fn drop(&mut self) {
        self.0.queue.lock().end(self.1);
        self.0.queue_changed.notify_one();
    }
}

impl Reporter {
    /// The peer cannot be reached: others that wait for it need not try.
    pub fn on_unreachable(&self) {
        let (sends, to) = (&self.sends, self.report.travelling.to);
        sends.unreachable.lock().insert(to, sends.shared.now());
    }
}
