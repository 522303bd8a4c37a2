//! The watchdog thread: transfers the node's leaderships while it is stalled or its disk is full. The thread also measures the free disk
//! space, and closes this node's connections after a fatal failure.
//!
//! The rules of [`crate::outage`] decide when to transfer. They limit the rate of transfers, because all nodes may have the same problem.
//! The etcd-compatible server starts no watchdog: it runs those rules itself, with its knowledge of the peers' health.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::time::Duration;

use super::leadership::transfer_target;
use super::threads::Thread;
use super::{Host, Inner};
use crate::error::StartError;
use crate::outage::{Fault, Leadership, Shift};
use crate::shard::ShardInput;
use crate::state_machine::StateMachine;
use crate::types::{GroupId, NodeId};

/// The time between two checks of the node's condition.
const INTERVAL: Duration = Duration::from_millis(500);
/// The longest wait for a shard's status. A shard (event loop) that hangs sends no heartbeats, so its groups elect other leaders without
/// a transfer.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

impl<M: StateMachine> Host<M> {
    /// Starts the thread that transfers this node's leaderships while it [is stuck](Self::is_stuck) or [lacks room](Self::has_room).
    #[doc(hidden)]
    pub fn start_watchdog(&self) -> Result<(), StartError> {
        self.spawn(Thread::Watchdog, |inner| inner.run_watchdog())
    }
}

impl<M: StateMachine> Inner<M> {
    /// The body of the watchdog thread. Returns when the host stops or has failed.
    fn run_watchdog(&self) {
        let (mut leadership, mut last_fault, mut attempt) = (Leadership::default(), None, 0);
        while !self.stopping.load(Ordering::Acquire) {
            if self.failure.fence().is_some() {
                // The peers then elect other leaders at once, and no forwarded command waits for this node until its timeout.
                return self.parts.transport.shut_down();
            }
            self.parts.log.measure_room();
            let fault = self.fault();
            if std::mem::replace(&mut last_fault, fault) != fault {
                log_change(fault);
            }
            let mut transfers = Vec::new();
            let can_transfer = || {
                transfers = self.possible_transfers(attempt);
                !transfers.is_empty()
            };
            let (now, healthy_peers) = (self.uptime(), BTreeSet::new()); // the peers' health is unknown
            for shift in leadership.step(now, fault, &healthy_peers, can_transfer) {
                match shift {
                    Shift::GiveWay => self.broadcast(|| ShardInput::GiveWay),
                    Shift::LeadAgain => self.lead_again(),
                    Shift::TransferLeadership(_) => {
                        attempt += 1;
                        self.start_transfers(&transfers);
                    }
                }
            }
            std::thread::park_timeout(INTERVAL);
        }
    }

    fn fault(&self) -> Option<Fault> {
        if self.parts.log.has_room() {
            self.is_stuck().then_some(Fault::Stuck)
        } else {
            Some(Fault::Full)
        }
    }

    /// Returns a transfer target for each group that this node leads. Groups without a possible target are omitted.
    fn possible_transfers(&self, attempt: usize) -> Vec<(GroupId, NodeId)> {
        let (sender, responses) = mpsc::channel();
        self.broadcast(|| {
            let sender = sender.clone();
            let all_groups = Vec::new();
            ShardInput::Status(all_groups, Box::new(move |all| drop(sender.send(all))))
        });
        drop(sender); // the channel closes after the last response
        let statuses = std::iter::from_fn(|| responses.recv_timeout(STATUS_TIMEOUT).ok()).flatten();
        // Only a leader's status lists followers, so a group that this node does not lead has no target.
        let transfers = statuses.filter_map(|status| {
            let target = transfer_target(&status, |_| true, attempt).ok()?;
            Some((status.group, target))
        });
        transfers.collect()
    }

    fn start_transfers(&self, transfers: &[(GroupId, NodeId)]) {
        let groups = transfers.len();
        tracing::warn!(groups, "this node transfers its leaderships");
        for &(group, target) in transfers {
            let input = ShardInput::TransferLeadership(group, target);
            if self.push(group, input).is_err() {
                return; // the host is stopping
            }
        }
    }
}

fn log_change(fault: Option<Fault>) {
    match fault {
        Some(Fault::Full) => tracing::warn!("the log's disk is full: this node accepts no entries"),
        Some(Fault::Stuck) => tracing::warn!("a log write or a call of the state machine hangs"),
        Some(Fault::Failed) => {} // a failure ends the watchdog, and is logged where it occurs
        None => tracing::info!("this node accepts and applies entries again"),
    }
}
