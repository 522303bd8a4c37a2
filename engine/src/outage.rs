//! Decides when a node with a full or stuck disk transfers its leaderships to peers, and when it asks for them again.
//! The host's watchdog calls it periodically, and so does the storage node's health evaluation. A disk is *stuck* if it hangs or returns
//! errors.
//!
//! An *outage* is a period in which the node cannot append log entries. The node then takes three steps, each of which is a `Shift`:
//! 1. It stops asking for leaderships.
//! 2. It periodically *searches* for a group that it leads and that a healthy peer may lead. If it finds one, it transfers its
//!    leaderships.
//! 3. After the outage, it asks for its leaderships again.
//!
//! Repeated outages show that transfers do not help, so the node waits for an *outage delay* before steps 2 and 3. The delay is zero at
//! first, and 5 s after two outages with a transfer. Each further such outage doubles it, up to 80 s. The delay prevents this cycle:
//! 1. a leader's work fills its disk;
//! 2. the node transfers its leadership, drops that work, and has free space again;
//! 3. the new leader's disk fills, and it transfers the leadership back;
//! 4. the cycle repeats, and the work never ends.
//!
//! The outage delay applies to step 2 only if the disk is full, because a leader with a stuck disk serves nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::types::NodeId;

/// The time limit for one attempt to transfer the leaderships. The backoff between attempts and the outage delay both start at this
/// value, and double from there.
pub const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between two searches for a group whose leadership can be transferred.
const SEARCH_PERIOD: Duration = Duration::from_secs(1);
/// The number of outages with a transfer before the outage delay begins to apply. So few outages may be a coincidence.
const UNDELAYED_OUTAGES: u32 = 2;
/// The maximum number of times that the delay doubles. The delay is capped because a leader with a full disk rejects puts while it
/// waits, and because the next outage may have another cause.
const MAX_DOUBLINGS: u32 = 4;
/// The count of outages is reset after the node has been healthy for this time, plus four times the outage delay.
const RESET_TIME: Duration = Duration::from_secs(60);
/// The longest pause of a [`Backoff`].
const MAX_BACKOFF: Duration = Duration::from_secs(60);

/// The cause of an outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The disk has no space for log entries.
    Full,
    /// A log write or a call of the state machine hangs, or the disk returns errors.
    Stuck,
    /// The node serves nothing until it restarts.
    Failed,
}

/// An instruction to the node to stop or to resume leading groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Shift {
    /// The node stops asking for the leadership of any group.
    GiveWay,
    /// The node transfers its leaderships to these peers, for up to [`TRANSFER_TIMEOUT`]. Any later `Shift` cancels the transfers.
    TransferLeadership(BTreeSet<NodeId>),
    /// The node asks again for the leadership of the groups whose preferred leader it is.
    LeadAgain,
}

/// The state of the rules that move leaderships away from an unhealthy node.
#[derive(Debug, Default)]
pub struct Leadership {
    /// The current outage, if there is one.
    outage: Option<Outage>,
    /// The number of past outages with a transfer, since the count was last reset.
    past_outages: u32,
    /// When the last outage with a transfer ended.
    recovered_at: Duration,
    /// The time at which the node will ask for leaderships again.
    leads_again_at: Option<Duration>,
}

/// The state of the current outage.
#[derive(Debug, Default)]
struct Outage {
    since: Duration,
    /// The healthy peers of all earlier searches. A new healthy peer triggers a search at once. Peers are never removed from the set,
    /// so a peer whose health flaps triggers only one such search.
    known_targets: BTreeSet<NodeId>,
    /// The time of the next search for a group whose leadership can be transferred.
    next_search_at: Duration,
    /// The growing pause between two transfer attempts within this outage.
    transfer_backoff: Backoff,
    has_transferred: bool,
}

impl Leadership {
    /// Returns the instructions that are due. `fault` is `None` while the node is healthy. `targets` are the healthy peers.
    /// `can_transfer` says whether one of them may lead a group that this node leads.
    pub fn step(
        &mut self,
        now: Duration,
        fault: Option<Fault>,
        targets: &BTreeSet<NodeId>,
        can_transfer: impl FnOnce() -> bool,
    ) -> Vec<Shift> {
        let Some(fault) = fault else {
            return Vec::from_iter(self.step_while_healthy(now));
        };
        let delay = self.delay();
        let mut shifts = Vec::new();
        let outage = self.outage.get_or_insert_with(|| {
            shifts.push(Shift::GiveWay);
            Outage {
                since: now,
                ..Outage::default()
            }
        });
        let may_transfer = match fault {
            Fault::Stuck => true,
            Fault::Full => now >= outage.since + delay,
            // A failed node needs no transfer: its peers get no heartbeats from it, and elect other leaders.
            Fault::Failed => false,
        };
        let has_new_target = !targets.is_subset(&outage.known_targets);
        let is_search_time = now >= outage.next_search_at && outage.transfer_backoff.is_due(now);
        if may_transfer && (has_new_target || is_search_time) {
            outage.known_targets.extend(targets);
            outage.next_search_at = now + SEARCH_PERIOD;
            if can_transfer() {
                outage.transfer_backoff.on_attempt(now, TRANSFER_TIMEOUT);
                outage.has_transferred = true;
                shifts.push(Shift::TransferLeadership(targets.clone()));
            }
        }
        shifts
    }

    /// Schedules `LeadAgain` when the node stops *declining*. A node that is short of disk space declines (rejects) the entries of some
    /// groups. Once it accepts all entries again, it may lead those groups again.
    pub fn on_declining_ended(&mut self, now: Duration) {
        self.leads_again_at.get_or_insert(now);
    }

    /// Ends the current outage, if there is one. Returns `LeadAgain` once the delay after an outage has passed.
    fn step_while_healthy(&mut self, now: Duration) -> Option<Shift> {
        if let Some(outage) = self.outage.take() {
            self.leads_again_at = Some(now + self.delay());
            if outage.has_transferred {
                self.past_outages = self.past_outages.saturating_add(1);
                self.recovered_at = now;
            }
        }
        if now >= self.recovered_at + RESET_TIME + 4 * self.delay() {
            self.past_outages = 0;
        }
        self.leads_again_at
            .take_if(|at| now >= *at)
            .map(|_| Shift::LeadAgain)
    }

    /// Returns the outage delay.
    fn delay(&self) -> Duration {
        match self.past_outages.checked_sub(UNDELAYED_OUTAGES) {
            Some(doublings) => TRANSFER_TIMEOUT * (1 << doublings.min(MAX_DOUBLINGS)),
            None => Duration::ZERO,
        }
    }
}

/// A pause that doubles with each attempt. It reads no clock: the caller passes the time.
#[derive(Debug, Default)]
pub struct Backoff {
    next_attempt_at: Duration,
    pause: Duration,
}

impl Backoff {
    /// Whether the pause after the last attempt has passed.
    pub fn is_due(&self, now: Duration) -> bool {
        now >= self.next_attempt_at
    }

    /// Records an attempt, and doubles the pause before the next one. The pause is at least `first_pause`.
    pub fn on_attempt(&mut self, now: Duration, first_pause: Duration) {
        self.pause = (2 * self.pause).max(first_pause).min(MAX_BACKOFF);
        self.next_attempt_at = now + self.pause;
    }
}
