//! How long clients who wait for news stay with a node that has none.
//!
//! Where the log of a node has failed, or the state of a group there, nothing is applied any more, while other nodes go on.
//! A client who watches a key or waits for a lock there would hear nothing for ever, and hold the lock without knowing. So
//! it is sent away, and etcd's clients go on with another node.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use multiraft_engine::types::GroupId;
use multiraft_server_cluster::internal::health::StreamPatience;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::backend::Backend;
use super::records::now;
use crate::error::BackendError;

/// How often clients who wait have their node looked at.
pub const LOOK_PERIOD: Duration = Duration::from_secs(1);

/// How often in a [`LOOK_PERIOD`] the node is asked whether it has fallen sick.
const CHECKS_PER_LOOK: u32 = 5;

/// The error that ends a stream at once, because this node has just fallen sick or been cut off.
pub(crate) fn eviction() -> BackendError {
    BackendError::Unavailable(
        "this node is cut off, or its disk is full or hangs: ask another node".to_owned(),
    )
}

/// Who waits for news of which group.
///
/// One look for all who wait for a group: a Kubernetes cluster alone has some sixty watches, and a node thousands of such
/// clusters, which sleep as long as nothing is wrong.
#[derive(Debug, Default)]
pub struct OutageMonitor(Mutex<Watched>);

#[derive(Debug, Default)]
struct Watched {
    groups: BTreeMap<GroupId, Alarm>,
    /// A task looks.
    is_looking: bool,
}

#[derive(Debug, Default)]
struct Alarm {
    bell: Weak<Notify>,
    /// The next look rings even if the group is in service.
    is_due: bool,
    /// The group's name at the last look.
    name: Option<String>,
}

impl Alarm {
    /// Records the group's name. A change makes the alarm due.
    fn note_name(&mut self, name: Option<String>) {
        self.is_due |= self.name != name;
        self.name = name;
    }
}

impl OutageMonitor {
    /// Rings each [`LOOK_PERIOD`] while the group is out of service, and once when it is back or its name has changed.
    pub fn alarm<B: Backend>(this: &Arc<Self>, group: GroupId, backend: &Arc<B>) -> Arc<Notify> {
        let mut watched = this.0.lock();
        let alarm = watched.groups.entry(group).or_default();
        alarm.note_name(backend.machine().name(group));
        let bell = alarm.bell.upgrade().unwrap_or_default();
        alarm.bell = Arc::downgrade(&bell);
        if !std::mem::replace(&mut watched.is_looking, true) {
            tokio::spawn(Self::watch(Arc::clone(this), Arc::downgrade(backend)));
        }
        bell
    }

    /// Until nobody waits, or the node has ended.
    async fn watch<B: Backend>(this: Arc<Self>, backend: Weak<B>) {
        for check in (1..=CHECKS_PER_LOOK).cycle() {
            sleep(LOOK_PERIOD / CHECKS_PER_LOOK).await;
            let Some(backend) = backend.upgrade() else {
                return;
            };
            if !backend.is_evicting() && check < CHECKS_PER_LOOK {
                continue;
            }
            let mut watched = this.0.lock();
            watched.groups.retain(|&group, alarm| {
                let Some(bell) = alarm.bell.upgrade() else {
                    return false;
                };
                let is_out = backend.check_news(group).is_err() || !backend.has_leader(group);
                alarm.note_name(backend.machine().name(group));
                if std::mem::replace(&mut alarm.is_due, is_out) || is_out {
                    bell.notify_waiters();
                }
                true
            });
            if watched.groups.is_empty() {
                watched.is_looking = false;
                return;
            }
        }
    }
}

/// The outage of a group, as one stream has seen it.
#[derive(Debug, Default)]
pub struct Outage(StreamPatience);

impl Outage {
    /// Takes what a look has shown. Gives the error back once there was one for too long, and at once if the group is gone
    /// from here or the error is an [`eviction`].
    pub fn look(&mut self, seen: Result<(), BackendError>) -> Result<(), BackendError> {
        match seen {
            Ok(()) => *self = Self::default(),
            Err(BackendError::UnknownGroup(group) | BackendError::Elsewhere(group)) => {
                return Err(BackendError::Elsewhere(group));
            }
            Err(error) if error == eviction() => return Err(error),
            Err(error) if self.0.on_outage(now()) => return Err(error),
            Err(_) => {}
        }
        Ok(())
    }
}
