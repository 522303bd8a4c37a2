//! Connects the node to the [health state machine](multiraft_server_cluster::internal::health), which has all
//! rules and thresholds.
//!
//! The state machine runs in steps. [`observe`] collects the inputs of a step, and [`driver`] carries out its actions. Each step
//! also yields *verdicts*: conclusions about the node and its peers, such as which of them have a full disk. The rest of the node
//! reads the verdicts through the methods in this file.

pub(crate) mod attempts;
pub(crate) mod driver;
pub(crate) mod host;
mod lost_file;
mod observe;

use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::peer::{PeerHealth, PeerRequest};
use multiraft_server_cluster::internal::health::{
    Action, Health, Input, Obstacle, Settings, Streams, Verdicts,
};
use multiraft_server_cluster::internal::route::Fitness;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use super::HostBackend;
use crate::error::BackendError;
use crate::groups::outage::eviction;
use crate::groups::records::now;
use crate::groups::{Backend, NodeParts};

/// The health state machine, with its pending inputs and its latest verdicts.
pub(super) struct Monitor {
    pub settings: Settings,
    stepper: Mutex<Stepper>,
    inputs: Mutex<Vec<Input>>,
    /// Signals an input that must not wait for the next periodic step.
    urgent: Notify,
    verdicts: RwLock<Arc<Verdicts>>,
    missing_replicas: Mutex<observe::MissingReplicas>,
}

/// The state machine, and the output of its steps.
struct Stepper {
    health: Health,
    /// The actions that the driver has not taken yet.
    actions: Vec<Action>,
    /// Whether the [`driver`] loop has started. Steps can run earlier, because request handlers also run them.
    has_driver: bool,
}

impl Monitor {
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            stepper: Mutex::new(Stepper {
                health: Health::new(settings),
                actions: Vec::new(),
                has_driver: false,
            }),
            inputs: Mutex::default(),
            urgent: Notify::new(),
            verdicts: RwLock::new(Arc::new(Verdicts::new(settings.node))),
            missing_replicas: Mutex::default(),
        }
    }
}

impl NodeParts {
    /// Runs a step of the state machine, and returns verdicts that reflect all events so far. The caller must not hold any of the
    /// node's locks.
    pub(crate) fn evaluate_health(&self) -> Arc<Verdicts> {
        let monitor = &self.gate.backend().monitor;
        let mut stepper = monitor.stepper.lock();
        let mut observations = observe::observe(self);
        observations.has_started = stepper.has_driver;
        let step = stepper.health.step(now(), observations);
        stepper.actions.extend(step.actions);
        *monitor.verdicts.write() = Arc::clone(&step.verdicts);
        step.verdicts
    }
}

impl HostBackend {
    /// Returns the verdicts of the last step.
    pub(crate) fn verdicts(&self) -> Arc<Verdicts> {
        Arc::clone(&self.monitor.verdicts.read())
    }

    /// Returns the election timeout, but at least a second. The timeouts for forwarding calls to peers are derived from it.
    pub(crate) fn election_time(&self) -> Duration {
        self.monitor.settings.election_time
    }

    /// Returns why the local replica of a group does not serve properly, or `None` if it does.
    pub(crate) fn obstacle(&self, group: GroupId) -> Option<Obstacle> {
        self.verdicts().obstacle(group, self.observe_replica(group))
    }

    /// Returns how well the local replica can serve a call. The result decides whether the call goes to another member.
    pub(crate) fn fitness(&self, group: GroupId) -> Fitness {
        let members = || self.events.configuration(group);
        self.verdicts()
            .fitness(group, self.observe_replica(group), members)
    }

    /// Fails if the open streams of a group, such as watches, cannot be served here at present.
    pub(super) fn check_streams(&self, group: GroupId) -> Result<(), BackendError> {
        match self.verdicts().streams(group, self.observe_replica(group)) {
            Streams::Stay => Ok(()),
            // The node has just become unhealthy or been cut off, so its streams end at once.
            Streams::Evict => Err(eviction()),
            // The replica has no state, and `check_local` returns the error that says why.
            Streams::LackState => self.check_local(group).map(drop),
            Streams::Wait(why) => Err(BackendError::Unfit(format!(
                "this node's replica of group {group} {why}"
            ))),
        }
    }

    /// Returns this node's health for a peer. The health is measured now, because the peer assumes that the response is no older than
    /// its request.
    pub(super) fn health_for_peer(&self) -> PeerHealth {
        // `has_room` tells whether the Raft log has free disk space.
        let disk = host::observe_disk(&self.host);
        // `unsettled` lists the local replicas that are not in normal service, such as those without a leader.
        let mut unsettled = self.events.unsettled();
        // This node knows no leader of a group whose replica it has lost.
        let verdicts = self.verdicts();
        let lost = verdicts.lost_replicas.iter();
        (unsettled.leaderless).extend(lost.filter(|group| self.events.leader(**group).is_none()));
        unsettled.health_for_peer(disk)
    }

    /// Queues a peer's notice about its disk space. If the peer's disk has become full, or is no longer full, a step runs at once.
    pub(super) fn on_notice(&self, from: NodeId, notice: &PeerRequest) {
        let input = Input::DiskNoticeReceived(from, Box::new(notice.clone()));
        self.monitor.inputs.lock().push(input);
        let was_full = self.verdicts().full_nodes.contains(&from);
        if notice.lacks_room() != was_full {
            self.monitor.urgent.notify_one();
        }
    }
}
