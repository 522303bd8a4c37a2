//! Hooks for tests that run a node's shards without threads, in order to explore the possible orders of events.
//!
//! Only the `scenarios` feature compiles this module. Production builds do not include it.
//!
//! A **shard** is an event loop that runs many replicas, and a **turn** is one iteration of it. A **core** is the Raft logic of one
//! replica. It takes inputs, and returns **effects** such as messages and log writes.

use std::sync::Arc;

use super::replicas::Slot;
use super::turn::Turn;
use super::{RejoinPolicy, Shard, Supervision};
use crate::config::Config;
use crate::error::StartError;
use crate::raft::Group;
use crate::raft::effects::{Effects, Input};
use crate::snapshot::SnapshotStore;
use crate::start::Start;
use crate::state_machine::StateMachine;
use crate::traits::{Log, WriteBatch};
use crate::types::{GroupId, Index};

/// Callbacks that let a test inspect each Raft core during a turn of its shard.
pub trait Observer: Send + Sync {
    /// Called after the shard has restored or created a core.
    fn on_created(&self, core: &Group);

    /// Called before a core handles an input other than a tick.
    fn before_input(&self, core: &Group, input: &Input);

    /// Called after a core has handled an input or a tick.
    fn after_input(&self, core: &mut Group);

    /// Called with a core's effects at the end of a turn.
    fn on_effects(&self, core: &Group, effects: &Effects);
}

/// The components of a node whose shards the test runs itself.
pub struct Node<'a, M> {
    /// The node's settings.
    pub config: &'a Config,
    /// The log of all groups.
    pub log: Arc<dyn Log>,
    /// The state machine of all groups.
    pub machine: &'a Arc<M>,
    /// The store of snapshot files.
    pub snapshots: &'a dyn SnapshotStore,
    /// The state that the shards share with the node's control plane, which manages replicas across the cluster.
    pub supervision: &'a Arc<Supervision>,
    /// Whether a replica rejoins automatically after its disk was wiped.
    pub rejoins: bool,
    /// The receiver of what the cores do, if any.
    pub observer: Option<Arc<dyn Observer>>,
}

impl<M: StateMachine> Node<'_, M> {
    /// Creates the shards and restores the stored groups as in production, except that all groups go to the first shard. `P` and `R`
    /// are the handles of clients that wait for a proposal and for a read.
    pub fn start<P, R>(self, seed: u64) -> Result<Vec<Shard<P, R>>, StartError> {
        self.config.validate()?;
        let start = Start {
            config: self.config,
            log: &self.log,
            machine: self.machine,
            snapshots: self.snapshots,
        };
        let rejoin_policy = if self.rejoins {
            RejoinPolicy::Automatic
        } else {
            RejoinPolicy::Manual
        };
        let mut shards = start.new_shards(seed, rejoin_policy, &Arc::default(), self.supervision);
        for shard in &mut shards {
            shard.turn.observer.clone_from(&self.observer);
        }
        start.restore_groups(&mut shards, |_| 0)?;
        Ok(shards)
    }
}

impl<P, R> Shard<P, R> {
    /// The core of a replica in this shard.
    pub fn core(&self, group: GroupId) -> Option<&Group> {
        self.groups.get(&group).map(|replica| &replica.raft)
    }

    /// The applied index that a replica's core has, or is certain to get with its next tick.
    pub fn reported_applied(&self, group: GroupId) -> Option<Index> {
        let Slot { replica, postponed } = self.groups.slot(group)?;
        let coming = postponed.applied.filter(|_| replica.receives_ticks());
        Some(coming.unwrap_or(replica.raft.log().applied()))
    }

    /// Whether a group is moving from this shard to another. That group's inputs may be queued meanwhile, and then handled in one
    /// turn.
    pub fn is_moving(&self) -> bool {
        self.moving.is_some()
    }

    /// Returns the log writes that this shard makes at a clean shutdown. They hold the commit indexes that are not stored yet.
    pub fn write_before_stop(&mut self) -> Option<WriteBatch> {
        self.write_at_shutdown()
    }
}

impl<P, R> Turn<P, R> {
    /// Calls `callback` with the observer, if there is one.
    pub(super) fn observe(&self, callback: impl FnOnce(&dyn Observer)) {
        if let Some(observer) = &self.observer {
            callback(&**observer);
        }
    }
}
