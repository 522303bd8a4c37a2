//! When an unwell node hands its groups over, and when it asks for them again.
//!
//! A hand-over has made no progress if the node soon needs another one. Each such relapse doubles a delay. The delay holds back
//! the node's requests for its groups, and the hand-over from a full disk. Otherwise: 1. the work of a leader fills its disk;
//! 2. it hands over, drops that work, and has room again; 3. its heir fills up, and hands back; 4. the work never ends.
//!
//! A stuck leader serves nothing, so its first hand-over never waits.

use std::collections::BTreeSet;
use std::time::Duration;

use multiraft_engine::types::NodeId;

use super::Condition;
use super::timing::Backoff;

/// How long one hand-over may take. All pauses between hand-overs start from this time.
pub const HAND_OVER_TIME: Duration = Duration::from_secs(5);
/// The interval between two searches for a group that can move.
const SEARCH_PERIOD: Duration = Duration::from_secs(1);
/// So many illnesses in a row can be chance, and cause no delay.
const FREE_ILLNESSES: u32 = 2;
/// The delay is limited, because a full leader refuses puts meanwhile, and its illness may have another cause this time.
const MOST_DOUBLINGS: u32 = 4;
/// A node forgets its illnesses after it has been well for this time, plus four times its delay.
const CALM_TIME: Duration = Duration::from_secs(60);

/// A change of what the node leads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Shift {
    /// The node asks for no group.
    GiveWay,
    /// It hands its groups to these peers, for up to [`HAND_OVER_TIME`]. Any later shift ends that.
    HandOver(BTreeSet<NodeId>),
    /// It asks for the groups that prefer it.
    LeadAgain,
}

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Leadership {
    illness: Option<Illness>,
    /// The past illnesses with a hand-over, since the last calm.
    illnesses: u32,
    /// When the last of those ended.
    recovered_at: Duration,
    leads_again_at: Option<Duration>,
}

/// An unbroken time in which the node takes no entries.
#[derive(Debug, Default)]
struct Illness {
    since: Duration,
    /// Each heir of a search so far. A peer that is well only at times is new only once.
    known_heirs: BTreeSet<NodeId>,
    next_search: Duration,
    attempts: Backoff,
    has_handed_over: bool,
}

impl Leadership {
    /// `can_move` says whether one of the `heirs` may lead a group that this node leads.
    pub fn step(
        &mut self,
        now: Duration,
        condition: Condition,
        heirs: &BTreeSet<NodeId>,
        can_move: impl FnOnce() -> bool,
    ) -> Vec<Shift> {
        if condition.takes_entries() {
            return Vec::from_iter(self.while_well(now));
        }
        let delay = self.delay();
        let mut shifts = Vec::new();
        let illness = self.illness.get_or_insert_with(|| {
            shifts.push(Shift::GiveWay);
            Illness {
                since: now,
                ..Illness::default()
            }
        });
        let may_hand_over = match condition {
            Condition::Stuck => true,
            Condition::Full => now >= illness.since + delay,
            // The peers of a failed node hear nothing of it, and elect others.
            Condition::Failed | Condition::Well | Condition::NearlyFull => false,
        };
        let has_new_heir = !heirs.is_subset(&illness.known_heirs);
        let is_due = now >= illness.next_search && illness.attempts.is_due(now);
        if may_hand_over && (has_new_heir || is_due) {
            illness.known_heirs.extend(heirs);
            illness.next_search = now + SEARCH_PERIOD;
            if can_move() {
                illness.attempts.on_attempt(now, HAND_OVER_TIME);
                illness.has_handed_over = true;
                shifts.push(Shift::HandOver(heirs.clone()));
            }
        }
        shifts
    }

    /// The node takes the entries of all groups again, so it may lead them too.
    pub(super) fn on_declining_ended(&mut self, now: Duration) {
        self.leads_again_at.get_or_insert(now);
    }

    fn while_well(&mut self, now: Duration) -> Option<Shift> {
        if let Some(illness) = self.illness.take() {
            self.leads_again_at = Some(now + self.delay());
            if illness.has_handed_over {
                self.illnesses = self.illnesses.saturating_add(1);
                self.recovered_at = now;
            }
        }
        if now >= self.recovered_at + CALM_TIME + 4 * self.delay() {
            self.illnesses = 0;
        }
        self.leads_again_at
            .take_if(|at| now >= *at)
            .map(|_| Shift::LeadAgain)
    }

    fn delay(&self) -> Duration {
        match self.illnesses.checked_sub(FREE_ILLNESSES) {
            Some(doublings) => HAND_OVER_TIME * (1 << doublings.min(MOST_DOUBLINGS)),
            None => Duration::ZERO,
        }
    }
}
