//! Corruption detection: the members of a group compare hashes of their state through the group's log.
//!
//! A comparison runs through log entries called *checks* (`HistoryCheck`). A member *reports* its hash by logging a check.
//!
//! 1. One member, the *initiator*, logs the check that begins the comparison. That check reports no hash.
//! 2. Each member applies that check, and computes its hash at that point. The hash is a *digest*: a checksum of the whole state.
//! 3. The initiator reports its hash in a second check.
//! 4. Each member compares every reported hash with its own, and takes a `Decision`:
//!
//! | Situation | Action |
//! |---|---|
//! | All reported hashes equal the member's own. | The member reports nothing. |
//! | A reported hash differs from its own. | The member reports its hash. After one such report, all members therefore report. |
//! | A majority of the voters has another hash. | The member raises its CORRUPT alarm. |
//! | All have reported, and no hash has a majority. | Every member raises its alarm, because the correct state is unknown. |
//!
//! In the last case, disconnected voters first get some time to return and report.
//!
//! An operator decides whether to replace a member's state. An automatic replacement could destroy the last good copy, if a corrupt
//! member has already spread its state to others.
//!
//! A comparison is repeated while members differ or have the alarm. A member disarms its alarm once its hash matches the majority.
//! Every member tracks the comparison from the log, so a new leader continues where the old one stopped.
//!
//! This module does no I/O: hashes come from [`KvMachine`], and the node's corruption detection task carries out the decisions.
//!
//! `docs/internals/state.md#digests` describes how the alarm restricts a leader and its snapshots.
//!
//! [`KvMachine`]: super::KvMachine

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use multiraft_engine::types::GroupId;
use multiraft_proto::kv_command::HistoryCheck;

use super::machine::AppliedCheck;

/// The `kind` of each check in a comparison of digests.
const DIGESTS: i64 = -1;

/// Whether a check belongs to a comparison of digests. Stored logs can hold checks of other kinds, which have no effect.
pub(crate) fn compares_digests(check: &HistoryCheck) -> bool {
    check.kind == DIGESTS
}

/// Whether a check begins a comparison of digests. The field `begun_by` is a log index and not a member: it is 0 in the first check of
/// a comparison, and the index of that first check in all later ones.
pub(crate) fn begins_comparison(check: &HistoryCheck) -> bool {
    compares_digests(check) && check.begun_by == 0
}

/// One member's view of the comparisons in all its groups.
#[derive(Debug)]
pub struct Comparisons {
    /// This node's member id.
    member: u64,
    /// How long a comparison without a majority waits for the hashes of disconnected members.
    absence_timeout: Duration,
    groups: BTreeMap<GroupId, Comparison>,
}

/// How many of a group's members can take part in a comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attendance {
    /// The number of voters that store data.
    pub voters: u32,
    /// The number of connected members that store data, including this member and learners.
    pub connected: u32,
}

/// The newest comparison of a group.
#[derive(Debug)]
struct Comparison {
    /// The log index of the check that began the comparison. It identifies the comparison.
    start_index: u64,
    /// The numbers of voters and of connected members when the comparison began.
    attendance: Attendance,
    /// The hash that each member has reported.
    reported: BTreeMap<u64, u32>,
    /// This member's hash; `None` if the member has missed the check that began the comparison.
    own_hash: Option<u32>,
    /// The member that began the comparison. It reports its hash first.
    initiator: Option<u64>,
    /// When members were first found to differ. The wait for disconnected members begins at this time.
    differs_since: Option<Instant>,
}

/// The next step of a member in a comparison.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Decision {
    /// The member does nothing.
    Nothing,
    /// The member proposes this check, which reports its hash.
    Say(HistoryCheck),
    /// The member raises its CORRUPT alarm, because the hashes differ and none has a majority.
    Raise,
    /// The member raises its CORRUPT alarm, because a majority of the voters has another hash.
    Yield,
    /// The member disarms its alarm, because its hash matches the majority.
    End,
}

impl Comparison {
    fn new(start_index: u64, check: &HistoryCheck, differs_since: Option<Instant>) -> Self {
        Self {
            start_index,
            attendance: Attendance {
                voters: check.voters,
                connected: check.connected,
            },
            reported: BTreeMap::new(),
            own_hash: None,
            initiator: None,
            differs_since,
        }
    }

    /// Returns the check in which a member reports its hash.
    fn report(&self, member: u64, hash: u32) -> HistoryCheck {
        HistoryCheck {
            begun_by: self.start_index,
            member,
            voters: self.attendance.voters,
            connected: self.attendance.connected,
            kind: DIGESTS,
            hash,
        }
    }

    /// Whether members differ, and no further report is expected.
    fn differs_after_last_report(&self, absence_timeout: Duration) -> bool {
        let Attendance { voters, connected } = self.attendance;
        let report_count = self.reported.len();
        let has_timed_out = self
            .differs_since
            .is_some_and(|since| since.elapsed() >= absence_timeout);
        // All connected members must have reported. Disconnected voters are awaited only until the timeout.
        self.differs()
            && report_count >= connected as usize
            && (report_count >= voters as usize || has_timed_out)
    }

    /// Returns the hash that a majority of the voters has reported. Learners do not count, because their data comes from a voter.
    fn majority_hash(&self, voters: &BTreeSet<u64>) -> Option<u32> {
        let reported = || voters.iter().filter_map(|voter| self.reported.get(voter));
        let count = |hash: u32| reported().filter(|reported| **reported == hash).count();
        reported()
            .copied()
            .find(|hash| 2 * count(*hash) > voters.len())
    }

    /// Whether any two reported hashes differ.
    fn differs(&self) -> bool {
        let mut hashes = self.reported.values();
        let first = hashes.next();
        hashes.any(|hash| Some(hash) != first)
    }
}

impl Comparisons {
    /// Creates the tracker for this member. A comparison without a majority waits `absence_timeout` for disconnected members.
    pub fn new(member: u64, absence_timeout: Duration) -> Self {
        Self {
            member,
            absence_timeout,
            groups: BTreeMap::new(),
        }
    }

    /// Records an applied check.
    pub fn record_check(&mut self, applied: &AppliedCheck) {
        let (group, check) = (applied.group, &applied.check);
        let start_index = match check.begun_by {
            0 => applied.index.0,
            index => index,
        };
        let previous = self.groups.get(&group);
        if check.begun_by != 0
            && previous.is_some_and(|previous| start_index < previous.start_index)
        {
            return; // the check belongs to an older comparison
        }
        // A repeated comparison keeps `differs_since`, so that the wait for absent members does not restart.
        let repeated = previous.filter(|previous| previous.differs());
        let differs_since = repeated.and_then(|previous| previous.differs_since);
        let new = || Comparison::new(start_index, check, differs_since);
        let latest = self.groups.entry(group).or_insert_with(new);
        // A check with another start index starts a new comparison. The new index may even be lower, if the group was deleted and
        // created again under the same id.
        if latest.start_index != start_index {
            *latest = new();
        }
        if begins_comparison(check) {
            // This check is not a report. `check.hash` is this member's own digest, which the state machine inserted when it applied the
            // entry. `check.member` is the member that began the comparison.
            (latest.own_hash, latest.initiator) = (Some(check.hash), Some(check.member));
        } else {
            latest.reported.insert(check.member, check.hash);
        }
        if latest.differs() {
            latest.differs_since.get_or_insert_with(Instant::now);
        }
    }

    /// Decides this member's next step in the group's latest comparison. `alarmed` holds the members with the CORRUPT alarm.
    pub fn decide(
        &self,
        group: GroupId,
        voters: &BTreeSet<u64>,
        alarmed: &BTreeSet<u64>,
    ) -> Decision {
        let Some(comparison) = self.groups.get(&group) else {
            return Decision::Nothing;
        };
        let Some(own_hash) = comparison.own_hash else {
            return Decision::Nothing;
        };
        let is_alarmed = alarmed.contains(&self.member);
        let reported = &comparison.reported;
        if !reported.contains_key(&self.member) {
            // A member reports only in these cases, in the order of the conditions:
            // - It has the alarm, which only the reports of a majority can disarm.
            // - It is the initiator.
            // - Another member has reported a different hash.
            // - A member with the alarm has reported, and needs that majority.
            let must_report = is_alarmed
                || comparison.initiator == Some(self.member)
                || reported.values().any(|hash| *hash != own_hash)
                || reported.keys().any(|member| alarmed.contains(member));
            return if must_report {
                Decision::Say(comparison.report(self.member, own_hash))
            } else {
                Decision::Nothing
            };
        }
        match comparison.majority_hash(voters) {
            Some(majority_hash) if majority_hash == own_hash && is_alarmed => Decision::End,
            Some(majority_hash) if majority_hash != own_hash && !is_alarmed => Decision::Yield,
            None if !is_alarmed && comparison.differs_after_last_report(self.absence_timeout) => {
                Decision::Raise
            }
            Some(_) | None => Decision::Nothing,
        }
    }

    /// Returns the check with which this member begins a comparison.
    pub fn begin(&self, attendance: Attendance) -> HistoryCheck {
        HistoryCheck {
            begun_by: 0,
            member: self.member,
            voters: attendance.voters,
            connected: attendance.connected,
            kind: DIGESTS,
            hash: 0,
        }
    }

    /// Returns the groups whose members differed in their latest comparison.
    pub fn differing(&self) -> impl Iterator<Item = GroupId> {
        let differing = self.groups.iter().filter(|(_, latest)| latest.differs());
        differing.map(|(group, _)| *group)
    }
}
