//! Ends the streams of waiting clients when the local replica stops receiving its group's writes.
//!
//! After a failure of the node's log or of a group's local state, this node applies nothing while other nodes continue. A client
//! that watches a key would wait for ever, and a client that waits for a lock could acquire the lock without learning of it. The
//! stream therefore ends with an error, and etcd's clients continue at another node.
//!
//! A group is *out of service* on this node while it has no leader, or while its replica receives no new writes. The `OutageMonitor`
//! wakes the streams of such a group. Each stream then uses its own `Outage` to decide whether it must end.
//!
//! A stream normally waits out a short outage. The exception is an *eviction*: when the whole node has just become unhealthy or been
//! cut off, its streams end at once.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use multiraft_engine::types::GroupId;
use multiraft_server_cluster::internal::health::OutageTimer;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::backend::Backend;
use super::records::now;
use super::sole_tenant::KnownTenants;
use crate::error::BackendError;

/// The time between two checks of the groups that have waiting clients.
pub const OUTAGE_CHECK_PERIOD: Duration = Duration::from_secs(1);

/// The number of times in each [`OUTAGE_CHECK_PERIOD`] that the monitor checks whether an eviction has begun.
const NODE_CHECKS_PER_PERIOD: u32 = 5;

/// Returns the error that ends a stream during an eviction.
pub(crate) fn eviction() -> BackendError {
    BackendError::Unfit("this node is cut off, or its disk is full or hangs".to_owned())
}

/// Checks the groups that have waiting clients, and wakes those clients during an outage.
///
/// One check serves all streams of a group, so the streams sleep while the group is healthy.
/// A Kubernetes cluster alone has about sixty watches, and a node can serve thousands of such clusters.
#[derive(Debug, Default)]
pub struct OutageMonitor {
    state: Mutex<MonitorState>,
}

#[derive(Debug, Default)]
struct MonitorState {
    groups: BTreeMap<GroupId, GroupSignal>,
    /// Whether the checking task runs.
    is_running: bool,
}

/// The signal that wakes the waiting streams of one group. The streams hold the strong references, so the last stream drops it.
#[derive(Debug, Default)]
struct GroupSignal {
    signal: Weak<Notify>,
    /// Whether the next check wakes the streams even if the group is in service. A rename or an outage sets the flag.
    must_notify: bool,
    /// The group's name at the last check.
    name: Option<String>,
}

impl GroupSignal {
    /// Records the group's name. After a change, the next check wakes the streams.
    fn record_name(&mut self, name: Option<String>) {
        self.must_notify |= self.name != name;
        self.name = name;
    }
}

impl OutageMonitor {
    /// Returns a signal that fires in each [`OUTAGE_CHECK_PERIOD`] while the group is out of service.
    /// It also fires once when the group returns to service, once when the group's name changes, and once when the node learns
    /// of a second tenant.
    pub fn alarm<B: Backend>(this: &Arc<Self>, group: GroupId, backend: &Arc<B>) -> Arc<Notify> {
        let mut state = this.state.lock();
        let entry = state.groups.entry(group).or_default();
        entry.record_name(backend.machine().name(group));
        let signal = entry.signal.upgrade().unwrap_or_default();
        entry.signal = Arc::downgrade(&signal);
        if !std::mem::replace(&mut state.is_running, true) {
            tokio::spawn(Self::watch(Arc::clone(this), Arc::downgrade(backend)));
        }
        signal
    }

    /// Whether any group has waiting clients.
    pub(crate) fn has_streams(&self) -> bool {
        !self.state.lock().groups.is_empty()
    }

    /// Whether this group has waiting clients.
    pub(crate) fn has_streams_of(&self, group: GroupId) -> bool {
        self.state.lock().groups.contains_key(&group)
    }

    /// Checks the groups until no stream waits, or the node has stopped.
    async fn watch<B: Backend>(this: Arc<Self>, backend: Weak<B>) {
        let mut knew_several_tenants = false;
        for tick in (1..=NODE_CHECKS_PER_PERIOD).cycle() {
            sleep(OUTAGE_CHECK_PERIOD / NODE_CHECKS_PER_PERIOD).await;
            let Some(backend) = backend.upgrade() else {
                return;
            };
            // The groups are checked at the end of each period. During an eviction, they are checked at every tick.
            let is_end_of_period = tick == NODE_CHECKS_PER_PERIOD;
            if !backend.is_evicting() && !is_end_of_period {
                continue;
            }
            let knows_several_tenants = backend.known_tenants() == KnownTenants::Several;
            let has_new_tenant = knows_several_tenants && !knew_several_tenants;
            knew_several_tenants = knows_several_tenants;
            let mut state = this.state.lock();
            state.groups.retain(|&group, entry| {
                let Some(signal) = entry.signal.upgrade() else {
                    return false;
                };
                // `check_news` fails while the replica does not receive the group's new writes.
                let is_out_of_service =
                    backend.check_news(group).is_err() || !backend.has_leader(group);
                entry.record_name(backend.machine().name(group));
                if entry.must_notify || is_out_of_service || has_new_tenant {
                    signal.notify_waiters();
                }
                // An outage also makes the next check notify, so that the streams are woken once more when the group is back.
                entry.must_notify = is_out_of_service;
                true
            });
            if state.groups.is_empty() {
                state.is_running = false;
                return;
            }
        }
    }
}

/// Measures how long a group has been out of service, for one stream.
#[derive(Debug, Default)]
pub struct Outage {
    timer: OutageTimer,
}

impl Outage {
    /// Records the result of the stream's latest check of its group. Fails if the stream must end: the outage has lasted too long,
    /// the group has left this node, or the check has returned the [`eviction`] error.
    pub fn look(&mut self, check_result: Result<(), BackendError>) -> Result<(), BackendError> {
        match check_result {
            Ok(()) => *self = Self::default(),
            // `Elsewhere` reaches the client as UNAVAILABLE, so that it tries another node. `UnknownGroup` would be NOT_FOUND.
            Err(BackendError::UnknownGroup(group) | BackendError::Elsewhere(group)) => {
                return Err(BackendError::Elsewhere(group));
            }
            Err(error) if error == eviction() => return Err(error),
            // `on_outage` returns true once the outage has lasted too long.
            Err(error) if self.timer.on_outage(now()) => return Err(error),
            // The outage is still short, so the stream keeps waiting.
            Err(_) => {}
        }
        Ok(())
    }
}
