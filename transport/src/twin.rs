//! Evidence that another process runs under this node's id.
//!
//! A peer keeps the first process that connects. That alone does not protect a live member: 1. a second process starts with its
//! id and an empty disk; 2. the leader restarts, and the second process connects first; 3. it replaces the member. A process
//! therefore dials a member's recorded address before it asks to replace that member. After any evidence, the dial must
//! reach the process itself: a silent address may be that of a member that restarts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use multiraft_engine::traits::PeerAddress;
use parking_lot::Mutex;

use crate::error::Error;
use crate::handshake;
use crate::link::Common;
use crate::links::Links;
use crate::throttle::Throttle;

/// How long evidence counts, in longest pauses between two dials.
const LIFETIME_PAUSES: u32 = 2;

/// See the module's documentation.
#[derive(Default)]
pub(crate) struct Twin {
    /// When a peer last refused this process as a duplicate, or a dial met the other process.
    seen: Mutex<Option<Instant>>,
    dials: Mutex<BTreeMap<PeerAddress, Dial>>,
    warnings: Throttle,
}

enum Dial {
    Running,
    /// The result ages from its first use, because a long election timeout makes requests rare.
    Ended {
        is_clear: bool,
        read: Option<Instant>,
    },
}

impl Twin {
    pub(crate) fn on_seen(&self) {
        *self.seen.lock() = Some(Instant::now());
        if self.warnings.pass().is_some() {
            tracing::warn!("another process runs with this node's id: stop one of them");
        }
    }
}

fn lifetime(common: &Common) -> Duration {
    LIFETIME_PAUSES * common.config.backoff_max
}

/// Whether there is recent evidence.
pub(crate) fn is_seen(common: &Common) -> bool {
    let seen = *common.admission.twin.seen.lock();
    seen.is_some_and(|at| at.elapsed() < lifetime(common))
}

/// Whether there is no evidence after a recent dial of `address`. Starts a dial if none is recent.
pub(crate) fn is_ruled_out(common: &Arc<Common>, links: &Links, address: &PeerAddress) -> bool {
    let mut dials = common.admission.twin.dials.lock();
    match dials.get_mut(address) {
        Some(Dial::Running) => return false,
        Some(Dial::Ended { is_clear, read }) => {
            let age = read.get_or_insert_with(Instant::now).elapsed();
            if age < lifetime(common) {
                return *is_clear && !is_seen(common);
            }
        }
        None => {}
    }
    dials.insert(address.clone(), Dial::Running);
    drop(dials);
    let (common, address) = (Arc::clone(common), address.clone());
    links.spawn(async move {
        let dial = handshake::connect_to_any(&common, &address);
        // The handshake notes the evidence.
        let dialled = tokio::time::timeout(common.config.handshake_timeout, dial).await;
        let is_own = matches!(dialled, Ok(Err(Error::Duplicate(_)))) && !is_seen(&common);
        let (is_clear, read) = (is_own || common.admission.twin.seen.lock().is_none(), None);
        if !is_clear && !is_seen(&common) {
            tracing::warn!(%address, "the member at this address may only be restarting: call Join to replace it");
        }
        let dials = &common.admission.twin.dials;
        dials.lock().insert(address, Dial::Ended { is_clear, read });
    });
    false
}
