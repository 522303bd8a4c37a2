//! Detects a *twin*: another process that runs under this node's id.
//!
//! A peer accepts only the first process that connects with an id. That rule alone does not protect a live member:
//!
//! 1. A second process starts with the member's id and an empty disk.
//! 2. The leader restarts, and the second process connects first.
//! 3. The second process replaces the member.
//!
//! A process therefore dials a member's recorded address before it asks to replace that member. The dial has three outcomes:
//!
//! - It reaches the process itself. The replacement may proceed.
//! - It reaches a twin, which is the real member. The process then *yields*: it closes and refuses all connections for a while. It
//!   would otherwise lock the member out after the member's next restart.
//! - It reaches neither. The member may only be restarting, so the replacement proceeds only if the process has never detected a
//!   twin, or after an explicit Join request.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::error::Error;
use crate::handshake;
use crate::link::Common;
use crate::links::Links;
use crate::throttle::Throttle;

/// How long a detection or a dial's result stays valid (its lifetime), as a multiple of the maximum backoff.
const LIFETIME_BACKOFFS: u32 = 2;
/// How long a process yields, as a multiple of that lifetime. The process dials again within this time.
const YIELD_LIFETIMES: u32 = 3;

/// This process's evidence of a twin.
#[derive(Default)]
pub(crate) struct Twin {
    /// When a peer last refused this process as a duplicate, or a dial last reached the twin.
    detected_at: Mutex<Option<Instant>>,
    /// The number of dials that have reached the twin.
    times_reached: AtomicU64,
    /// This node's id, and the time until which this process yields to the real member.
    yields: watch::Sender<Option<(NodeId, Instant)>>,
    /// The latest dial of each address.
    dials: Mutex<BTreeMap<PeerAddress, Dial>>,
    /// Limits the rate of the warning about a twin.
    warnings: Throttle,
}

enum Dial {
    Running,
    /// Holds the result and the time of its first use. The lifetime starts at that use, because with a long election timeout the
    /// result could otherwise expire between two of the caller's requests.
    Ended(Listener, Option<Instant>),
}

/// The process that a dial has reached.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Listener {
    /// This process itself.
    Own,
    /// Another process with this node's id.
    Twin,
    /// No process, or one with another id.
    None,
}

impl Twin {
    /// Records that a twin exists, and logs a warning.
    pub(crate) fn on_duplicate_detected(&self) {
        *self.detected_at.lock() = Some(Instant::now());
        if self.warnings.pass().is_some() {
            tracing::warn!("another process runs with this node's id: stop one of them");
        }
    }

    /// Records that a dial has reached the twin.
    pub(crate) fn on_duplicate_reached(&self) {
        self.times_reached.fetch_add(1, Ordering::Relaxed);
        self.on_duplicate_detected();
    }

    /// Fails while this process yields to the real member.
    pub(crate) fn check(&self) -> Result<(), Error> {
        match *self.yields.borrow() {
            Some((node, until)) if Instant::now() < until => Err(Error::Duplicate(node)),
            Some(_) | None => Ok(()),
        }
    }

    /// Waits until [`Self::check`] fails.
    pub(crate) async fn yielded(&self) -> Error {
        let mut changes = self.yields.subscribe();
        loop {
            if let Err(error) = self.check() {
                return error;
            }
            drop(changes.changed().await); // the sender lives as long as `self`
        }
    }
}

fn lifetime(common: &Common) -> Duration {
    LIFETIME_BACKOFFS * common.config.backoff_max
}

/// Whether an event at the time `evidence` is still within its lifetime. `None` means that it never happened.
pub(crate) fn is_recent(common: &Common, evidence: Option<Instant>) -> bool {
    evidence.is_some_and(|at| at.elapsed() < lifetime(common))
}

/// Whether a twin has been detected recently.
pub(crate) fn has_recent_evidence(common: &Common) -> bool {
    is_recent(common, *common.admission.twin.detected_at.lock())
}

/// Whether a recent dial of `address` has ruled out a twin. If there is no recent result, starts a dial and returns false.
pub(crate) fn is_duplicate_ruled_out(
    common: &Arc<Common>,
    links: &Links,
    address: &PeerAddress,
    is_join_requested: bool,
) -> bool {
    let twin = &common.admission.twin;
    let mut dials = twin.dials.lock();
    match dials.get_mut(address) {
        Some(Dial::Running) => return false,
        Some(Dial::Ended(listener, first_used))
            if first_used.is_none_or(|at| at.elapsed() < lifetime(common)) =>
        {
            first_used.get_or_insert_with(Instant::now);
            let is_clear = match listener {
                Listener::Own => true,
                Listener::Twin => false,
                Listener::None => is_join_requested || twin.detected_at.lock().is_none(),
            };
            return is_clear && !has_recent_evidence(common);
        }
        Some(Dial::Ended(..)) | None => {}
    }
    dials.insert(address.clone(), Dial::Running);
    drop(dials);
    links.spawn(dial(Arc::clone(common), address.clone()));
    false
}

/// Dials `address`, and records which process listens there. This process yields if that is its twin.
async fn dial(common: Arc<Common>, address: PeerAddress) {
    let twin = &common.admission.twin;
    let times_reached = twin.times_reached.load(Ordering::Relaxed);
    let dial = handshake::connect_to_any(&common, &address);
    // The handshake fails with `Duplicate` for any process with this node's id, but counts only a twin in `times_reached`.
    let listener = match tokio::time::timeout(common.config.handshake_timeout, dial).await {
        _ if twin.times_reached.load(Ordering::Relaxed) > times_reached => Listener::Twin,
        Ok(Err(Error::Duplicate(_))) => Listener::Own,
        Ok(_) | Err(_) => Listener::None,
    };
    if listener == Listener::Twin {
        let until = Instant::now() + YIELD_LIFETIMES * lifetime(&common);
        twin.yields.send_replace(Some((common.config.node, until)));
    } else if listener == Listener::None
        && twin.detected_at.lock().is_some()
        && !has_recent_evidence(&common)
    {
        tracing::warn!(%address, "the member at this address may only be restarting: call Join to replace it");
    }
    twin.dials
        .lock()
        .insert(address, Dial::Ended(listener, None));
}
