//! One direction of a proxied link: its faults, its rate and its counters.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// The largest packet that passes a link with a wrong MTU.
const PACKET_BYTES: usize = 1450;

/// The longest time for which a piece waits behind others on a link with a limited rate.
const QUEUE_TIME: Duration = Duration::from_millis(50);

/// All connections over a link share its faults and its rate.
#[derive(Debug)]
pub struct Link {
    /// The pieces that one connection may have queued. Beyond them the sender waits, as with a full TCP window.
    pub window: usize,
    state: watch::Sender<State>,
    /// When all that was sent so far has passed at the link's rate.
    idle_at: Mutex<Instant>,
    passed_bytes: AtomicU64,
    disturbed: AtomicU64,
}

/// What faults do to a link.
#[derive(Debug, Clone, Copy, Default)]
pub struct State {
    /// Faults that cut it at present.
    pub cuts: u32,
    pub is_refusing: bool,
    pub loses_large_packets: bool,
    pub delay: Duration,
    pub bytes_per_second: Option<u64>,
    /// Rises with each reset: connections of an earlier one are broken.
    pub resets: u64,
}

impl Link {
    pub fn new(window: usize) -> Self {
        Self {
            window,
            state: watch::Sender::default(),
            idle_at: Mutex::new(Instant::now()),
            passed_bytes: AtomicU64::new(0),
            disturbed: AtomicU64::new(0),
        }
    }

    pub fn change(&self, change: impl FnOnce(&mut State)) {
        self.state.send_modify(change);
    }

    /// Whether a connection uses the link. Each connection watches the state of its links.
    pub fn is_used(&self) -> bool {
        self.state.receiver_count() > 0
    }

    /// Whether a piece of this size is lost.
    pub fn loses(&self, bytes: usize) -> bool {
        bytes > PACKET_BYTES && self.state.borrow().loses_large_packets
    }

    pub fn count_passed(&self, bytes: usize) {
        self.passed_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// The bytes that have left the link.
    pub fn passed(&self) -> u64 {
        self.passed_bytes.load(Ordering::Relaxed)
    }

    /// Pieces that a fault has held, delayed or slowed, and connections that it has refused.
    pub fn disturbed(&self) -> u64 {
        self.disturbed.load(Ordering::Relaxed)
    }

    /// When a piece that is sent now arrives, if the link is not cut.
    pub fn arrival(&self, bytes: usize) -> Instant {
        let state = *self.state.borrow();
        let now = Instant::now();
        let mut idle_at = self.idle_at.lock();
        if let Some(rate) = state.bytes_per_second {
            let nanos = bytes as u64 * 1_000_000_000 / rate;
            *idle_at = (*idle_at).max(now) + Duration::from_nanos(nanos);
        } else {
            *idle_at = now;
        }
        if state.bytes_per_second.is_some() || !state.delay.is_zero() {
            self.disturbed.fetch_add(1, Ordering::Relaxed);
        }
        *idle_at + state.delay
    }

    /// Waits while the link has more than a router's queue to send at its rate. The sender's kernel keeps the rest.
    pub async fn has_queue_space(&self) {
        let idle_at = *self.idle_at.lock();
        if idle_at > Instant::now() + QUEUE_TIME {
            tokio::time::sleep_until(idle_at - QUEUE_TIME).await;
        }
    }

    /// Waits while the link is cut.
    pub async fn open(&self) {
        if self.state.borrow().cuts > 0 {
            self.disturbed.fetch_add(1, Ordering::Relaxed);
        }
        let mut state = self.state.subscribe();
        drop(state.wait_for(|state| state.cuts == 0).await); // the sender lives as long as the link
    }

    /// Waits for a refusal.
    pub async fn refused(&self) {
        drop(
            self.state
                .subscribe()
                .wait_for(|state| state.is_refusing)
                .await,
        );
        self.disturbed.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits for a reset.
    pub async fn broken(&self) {
        let mut state = self.state.subscribe();
        let before = state.borrow().resets;
        drop(state.wait_for(|state| state.resets != before).await);
    }
}
