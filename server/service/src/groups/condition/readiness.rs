//! Whether a node has caught up since its start, and whether it has made up for a lost disk.
//!
//! A rolling update or a drain stops the next node as soon as this one is ready. If this one is still behind, its groups
//! then take no writes until it has caught up.
//!
//! A seat that has lost its disk comes back under a new id, and its groups are a voter short until they have replaced the former
//! one. It is not ready before that. `docs/internals/cluster.md#seats` lists all cases in which a seat waits.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use multiraft_engine::state_machine::Withdrawal;
use multiraft_server_cluster::internal::leading::two_histories;
use multiraft_server_cluster::internal::seats::{self, Unhealed, check_healed};
use multiraft_transport::credentials::SEAT_STRIDE;

use crate::config::Identity;
use crate::groups::events::EventHub;
use crate::groups::events::admission::Unadmitted;
use crate::groups::events::standing::Standing;
use crate::groups::{Backend, NodeParts};

const _: () = assert!(seats::SEAT_STRIDE == SEAT_STRIDE);

/// The longest wait. A group without a quorum must not keep a node from being ready for good.
const LONGEST_WAIT: Duration = Duration::from_secs(120);
const LOOK_PERIOD: Duration = Duration::from_millis(50);
/// How long `member_ready` waits for a first response from the group. It exceeds the transport's pause between two dials.
const LONELY_WAIT: Duration = Duration::from_secs(5);
const LONELY_PERIOD: Duration = Duration::from_millis(500);

/// Each part starts as false, and changes once.
#[derive(Default)]
pub(crate) struct Readiness {
    has_caught_up: AtomicBool,
    is_healed: AtomicBool,
    /// The node has run for [`LONGEST_WAIT`].
    is_established: AtomicBool,
}

impl Readiness {
    /// Why a node that serves is not ready.
    pub fn obstacle(&self, node: &NodeParts) -> Option<String> {
        if !self.is_healed.load(Ordering::Relaxed) {
            // The copy on an earlier disk lacks the later ids.
            let is_current = node.gate.backend().records().current_leader().is_some();
            if let Err(unhealed) = check_seat(node) {
                return Some(explain(unhealed));
            }
            self.is_healed.fetch_or(is_current, Ordering::Relaxed);
        }
        let doubts = node.events.doubts();
        if let Some((group, worst)) = doubts.withdrawn.iter().min_by_key(|it| it.1) {
            let count = doubts.withdrawn.iter().filter(|it| it.1 == *worst).count();
            let word = match worst {
                Withdrawal::Conflict => "CONFLICT",
                Withdrawal::Kept => "EXPORTING",
                Withdrawal::RolledBack | Withdrawal::Uncounted => "REJOINING",
            };
            let (cause, remedy) = (worst.cause(), worst.remedy());
            return Some(format!(
                "{word}: group {group} (1 of {count}): {cause}\n{remedy}\n"
            ));
        }
        if node.gate.backend().records().is_in_conflict() {
            return Some(format!("CONFLICT: {}\n", two_histories().message()));
        }
        if !self.has_caught_up.load(Ordering::Relaxed) {
            return Some("CATCHING_UP".to_owned());
        }
        if node.gate.backend().records().is_enrolled() {
            return None; // its disk is the one that its peers know
        }
        let mut unadmitted = doubts.unadmitted.into_iter();
        let (group, _) =
            unadmitted.find(|(_, replica)| self.waits_for(*replica, doubts.has_admitted))?;
        Some(format!(
            "NOT_ADMITTED: no leader of group {group} has admitted this replica: check that the other members run this release, \
             that no other process has this node's id, and that no directory has bound the id to a former disk\n"
        ))
    }

    /// A new group must not take a serving node out of its load balancer.
    fn waits_for(&self, replica: Unadmitted, has_admitted: bool) -> bool {
        let waited = replica.since.elapsed();
        let is_new = !self.is_established.load(Ordering::Relaxed);
        (replica.is_withheld && (is_new || waited > 2 * LONELY_WAIT))
            || (!has_admitted && waited < LONGEST_WAIT)
    }

    /// Follows the node's replicas, until it is dropped.
    pub async fn run(self: Arc<Self>, node: NodeParts) {
        let aging = async {
            tokio::time::sleep(LONGEST_WAIT).await;
            self.is_established.store(true, Ordering::Relaxed);
        };
        let releasing = async {
            loop {
                tokio::time::sleep(LONELY_PERIOD).await;
                if !node.transport.is_shut_out() {
                    node.events.release_lonely(LONELY_WAIT);
                }
            }
        };
        tokio::join!(self.catch_up(&node.events), aging, releasing);
    }

    /// Waits for the replicas that the node has now, at most [`LONGEST_WAIT`].
    async fn catch_up(&self, events: &EventHub) {
        if tokio::time::timeout(LONGEST_WAIT, all_current(events))
            .await
            .is_err()
        {
            tracing::warn!(waited = ?LONGEST_WAIT, "the node reports ready although some replicas have not caught up");
        }
        self.has_caught_up.store(true, Ordering::Relaxed);
    }
}

/// A seat without `--join` may run without a directory.
fn check_seat(node: &NodeParts) -> Result<(), Unhealed> {
    let (settings, records, id) = (
        node.gate.settings(),
        node.gate.backend().records(),
        node.about.node.get(),
    );
    match settings.identity {
        Identity::Seat(_) if !settings.join.is_empty() || records.is_enrolled() => {
            check_healed(&records.read(), id)
        }
        Identity::Seat(_) | Identity::Node(_) => Ok(()),
    }
}

fn explain(unhealed: Unhealed) -> String {
    match unhealed {
        Unhealed::Unenrolled => {
            "NOT_ENROLLED: this seat has no records of a directory yet\n".to_owned()
        }
        Unhealed::FormerVoter(id) => format!(
            "HEALING: groups still count on node {id}, this seat's lost disk: `multiraft node retire {id}` skips --dead-after\n"
        ),
        Unhealed::LaterVoter(id) => format!(
            "HEALING: groups count on node {id}, this seat's later disk: start the seat with that disk, or with an empty one\n"
        ),
        Unhealed::MissingVoter(group) => format!(
            "HEALING: group {group} lacks a voter: `multiraft cluster plan` shows the moves, or what blocks them\n"
        ),
    }
}

async fn all_current(events: &EventHub) {
    let is_behind = |group| match events.standing(group) {
        Standing::Absent | Standing::Current { .. } => false,
        Standing::Witness => events.leader(group).is_none(),
        Standing::Stateless | Standing::Replaying(_) => true,
    };
    for group in events.groups() {
        while is_behind(group) {
            tokio::time::sleep(LOOK_PERIOD).await;
        }
    }
}
