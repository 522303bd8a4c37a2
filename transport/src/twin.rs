//! Detects a *twin*: another process that runs under this node's id.
//!
//! A node that has lost its disk restarts with its old id. Its groups still list the old replica as a member, so the node asks them to
//! *replace* that member with itself. The replacement is safe only if the member's process no longer runs. `is_ruled_out` checks that.
//!
//! A peer accepts only the first process that connects with an id, and refuses a second one with `Error::Duplicate`. That rule alone does
//! not protect a live member:
//!
//! 1. A second process starts with the member's id and an empty disk.
//! 2. The leader restarts, and the second process connects first.
//! 3. The second process replaces the member.
//!
//! A process therefore dials the member's recorded address before it asks to replace that member:
//!
//! | The dial reaches | Meaning | Replacement |
//! |---|---|---|
//! | This process | No other process listens at the address. | Allowed |
//! | A twin | The twin is the real member. | Forbidden |
//! | Neither | The member may only be restarting. | Allowed if no twin was ever detected, or if the operator has requested the join |
//!
//! A process *detects* a twin if its own dial reaches the twin, or if a peer refuses the process with `Error::Duplicate`. A detection
//! overrides the table: it forbids every replacement for one *validity period*, 4 s by default. The result of a dial also stays valid
//! for one such period.
//!
//! A process whose dial reaches a twin also *yields*: it closes and refuses all connections for a while. It could otherwise connect to
//! the peers first when the real member restarts, and so lock that member out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::error::Error;
use crate::handshake::{self, Kind};
use crate::link::Common;
use crate::links::Links;
use crate::throttle::Throttle;

/// The validity period, as a multiple of the maximum delay between two connection attempts. While a peer keeps refusing this process,
/// each refusal thus renews the detection before it expires.
const VALIDITY_IN_MAX_BACKOFFS: u32 = 2;
/// How long a process yields, in validity periods. `is_ruled_out` dials again after one period, while the process still yields. The
/// process therefore yields without a gap for as long as the twin runs.
const YIELD_PERIODS: u32 = 3;

/// This process's evidence of a twin. All connections share one instance, `common.admission.twin`.
#[derive(Default)]
pub(crate) struct TwinEvidence {
    /// When this process last detected a twin.
    detected_at: Mutex<Option<Instant>>,
    /// The number of dials that have reached the twin.
    times_reached: AtomicU64,
    /// The latest time span in which this process yields, which may have ended. `None` if this process has never yielded.
    yielding: watch::Sender<Option<Yielding>>,
    /// The latest dial to each address.
    dials: Mutex<BTreeMap<PeerAddress, Dial>>,
    /// Limits the rate of the warning about a twin.
    warning_throttle: Throttle,
}

/// A time span in which this process closes and refuses all connections.
#[derive(Clone, Copy)]
struct Yielding {
    /// This node's id, for `Error::Duplicate`.
    node: NodeId,
    until: Instant,
}

/// The state of a dial that checks who listens at an address.
enum Dial {
    Running,
    Ended {
        responder: Responder,
        /// When [`is_ruled_out`] first used the result. The validity period starts then, and not at the end of the dial. The result
        /// could otherwise expire unseen, because two calls of that function can be an election timeout apart.
        first_used: Option<Instant>,
    },
}

/// The process that a dial has reached.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Responder {
    /// The dialling process.
    ThisProcess,
    /// Another process with this node's id.
    Twin,
    /// No process, or one with another id.
    Neither,
}

impl TwinEvidence {
    /// Records the detection of a twin, and logs a warning.
    pub(crate) fn on_twin_detected(&self) {
        *self.detected_at.lock() = Some(Instant::now());
        if self.warning_throttle.pass().is_some() {
            tracing::warn!("another process runs with this node's id: stop one of them");
        }
    }

    /// Records that a dial has reached the twin, which is also a detection. The handshake calls this method.
    pub(crate) fn on_twin_reached(&self) {
        self.times_reached.fetch_add(1, Ordering::Relaxed);
        self.on_twin_detected();
    }

    /// Fails while this process yields to the real member.
    pub(crate) fn check_not_yielding(&self) -> Result<(), Error> {
        match *self.yielding.borrow() {
            Some(Yielding { node, until }) if Instant::now() < until => Err(Error::Duplicate(node)),
            Some(_) | None => Ok(()),
        }
    }

    /// Waits until this process yields, and returns the error of [`Self::check_not_yielding`].
    pub(crate) async fn yielded(&self) -> Error {
        let mut changes = self.yielding.subscribe();
        loop {
            if let Err(error) = self.check_not_yielding() {
                return error;
            }
            drop(changes.changed().await); // the sender lives as long as `self`
        }
    }
}

fn validity_period(common: &Common) -> Duration {
    VALIDITY_IN_MAX_BACKOFFS * common.config.backoff_max
}

/// Whether an event happened less than one validity period ago. `None` means that it never happened.
pub(crate) fn is_recent(common: &Common, happened_at: Option<Instant>) -> bool {
    happened_at.is_some_and(|at| at.elapsed() < validity_period(common))
}

/// Whether a twin has been detected recently.
pub(crate) fn was_detected_recently(common: &Common) -> bool {
    is_recent(common, *common.admission.twin.detected_at.lock())
}

/// Whether a twin is ruled out, so that this process may replace the member whose recorded address is `address`.
///
/// If no dial to that address has a valid result, the call starts a dial and returns false. The caller asks again later.
/// `is_join_requested` says that the operator has requested the join.
pub(crate) fn is_ruled_out(
    common: &Arc<Common>,
    links: &Links,
    address: &PeerAddress,
    is_join_requested: bool,
) -> bool {
    let evidence = &common.admission.twin;
    let mut dials = evidence.dials.lock();
    match dials.get_mut(address) {
        Some(Dial::Running) => return false,
        Some(Dial::Ended {
            responder,
            first_used,
        }) if first_used.is_none_or(|at| at.elapsed() < validity_period(common)) => {
            first_used.get_or_insert_with(Instant::now);
            let dial_permits = match responder {
                Responder::ThisProcess => true,
                Responder::Twin => false,
                // A twin that was detected long ago may only be restarting, so the operator must decide in that case.
                Responder::Neither => is_join_requested || evidence.detected_at.lock().is_none(),
            };
            return dial_permits && !was_detected_recently(common);
        }
        Some(Dial::Ended { .. }) | None => {} // the result has expired, or there is none
    }
    dials.insert(address.clone(), Dial::Running);
    drop(dials);
    links.spawn(dial(Arc::clone(common), address.clone()));
    false
}

/// Dials `address`, and records which process listens there. This process yields if that is its twin.
async fn dial(common: Arc<Common>, address: PeerAddress) {
    let evidence = &common.admission.twin;
    let times_reached_before = evidence.times_reached.load(Ordering::Relaxed);
    let detected_before = *evidence.detected_at.lock();
    let connecting = handshake::connect_to_any(&common, &address, Kind::Inquiry);
    let outcome = tokio::time::timeout(common.config.handshake_timeout, connecting).await;
    // The handshake fails with `Duplicate` if it reaches this process, a twin, or a peer that is connected to a twin. The last two cases
    // are detections, and only the second raises `times_reached`.
    let has_reached_twin = evidence.times_reached.load(Ordering::Relaxed) > times_reached_before;
    let has_detected_twin = *evidence.detected_at.lock() != detected_before;
    let responder = match outcome {
        _ if has_reached_twin => Responder::Twin,
        Ok(Err(Error::Duplicate(_))) if !has_detected_twin => Responder::ThisProcess,
        Ok(_) | Err(_) => Responder::Neither,
    };
    if responder == Responder::Twin {
        let until = Instant::now() + YIELD_PERIODS * validity_period(&common);
        let node = common.config.node;
        evidence
            .yielding
            .send_replace(Some(Yielding { node, until }));
    } else if responder == Responder::Neither
        && evidence.detected_at.lock().is_some()
        && !was_detected_recently(&common)
    {
        // A twin was detected earlier, but is now silent. Only the operator's request can unblock the replacement (`is_ruled_out`).
        tracing::warn!(%address, "the member at this address may only be restarting: call Join to replace it");
    }
    evidence.dials.lock().insert(
        address,
        Dial::Ended {
            responder,
            first_used: None,
        },
    );
}
