//! Members of a group compare their state through the group's log.
//!
//! A comparison of digests takes two entries. Each member takes its fingerprint when it applies the first one, and the
//! leader sends its own in the second one. A comparison of a part of the history, which earlier versions begin, has the
//! leader's number in its first entry. Both go on in the same way:
//!
//! ```text
//! leader ─────── its number ───────▶ log ─▶ each member ─ has the same ─▶ nothing is said
//!                                               └ has another ─▶ says so in the log, and then all others say theirs
//! a majority of the voters has another number than a member ─▶ its alarm CORRUPT
//! no number has a majority, and all have spoken ─▶ that alarm for each of them: nobody knows who is right
//!                                                  (those who are away have a while to come back)
//! ```
//! Nobody's state is replaced for that: an operator decides. Else the last good copy could go, where a rotten one has
//! made others of its kind.
//!
//! A comparison is repeated as long as members differ or have the alarm, which ends for a member that has what the
//! majority has. Who takes part follows what is in the log; so a new leader goes on where the old one was.
//!
//! Pure: hashes come from [`KvMachine`], and what is decided is for the caller to do.
//!
//! `docs/internals/state.md#digests` describes how the alarm restricts a leader and its snapshots.
//!
//! [`KvMachine`]: super::KvMachine

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use multiraft_engine::types::GroupId;
use multiraft_proto::kv_command::HistoryCheck;

use super::machine::{AppliedCheck, HashedPart, Part};

/// The compacted revision that marks a comparison of digests. No group has it, so a version without digests finds nothing
/// to compare and stays silent.
const DIGEST_MARKER: i64 = -1;

/// Whether an entry begins a comparison of digests.
pub(crate) fn begins_with_digests(check: &HistoryCheck) -> bool {
    check.begun_by == 0 && check.compacted == DIGEST_MARKER
}

/// What one member knows of the comparisons of its groups.
#[derive(Debug)]
pub struct Comparisons {
    member: u64,
    /// How long members that are not connected may decide who is right.
    absence_timeout: Duration,
    groups: BTreeMap<GroupId, Comparison>,
}

/// The members of a group that can take part in a comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attendance {
    /// All voters with data.
    pub voters: u32,
    /// Those members with data that are connected, this one and observers too.
    pub connected: u32,
}

/// The newest comparison of a group.
#[derive(Debug)]
struct Comparison {
    /// The entry that began it.
    begun_by: u64,
    part: Part,
    attendance: Attendance,
    is_end: bool,
    /// What members have said.
    reported: BTreeMap<u64, u32>,
    /// What this one has, once it was looked for.
    own: Option<u32>,
    /// The member that began a comparison of digests, and speaks first.
    initiator: Option<u64>,
    /// When the newest entry of it came.
    at: Instant,
    /// Since when members differ in this part.
    differs_since: Option<Instant>,
}

/// What a member does about a check.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Decision {
    /// Nothing.
    Nothing,
    /// It tells the others what it has.
    Say(HistoryCheck),
    /// It raises its alarm: its data differs, and nobody knows whose is right.
    Raise,
    /// It raises its alarm: a majority of the voters has other data.
    Yield,
    /// Its alarm ends: it has what the majority has.
    End,
}

/// What a leader is to compare next in a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Due {
    /// The part from this revision on again: members differ, or have differed.
    Again(i64),
    /// The part from this revision on.
    Next(i64),
    /// All of it is compared, up to this revision, and so long ago.
    Done(i64, Duration),
}

impl Comparison {
    fn new(
        begun_by: u64,
        check: &HistoryCheck,
        at: Instant,
        differs_since: Option<Instant>,
    ) -> Self {
        Self {
            begun_by,
            part: Part {
                first: check.first,
                last: check.last,
                compacted: check.compacted,
            },
            attendance: Attendance {
                voters: check.voters,
                connected: check.connected,
            },
            is_end: check.is_end,
            reported: BTreeMap::new(),
            own: None,
            initiator: None,
            at,
            differs_since,
        }
    }

    /// What a member says in it.
    fn check(&self, member: u64, hash: u32) -> HistoryCheck {
        HistoryCheck {
            begun_by: self.begun_by,
            member,
            voters: self.attendance.voters,
            connected: self.attendance.connected,
            first: self.part.first,
            last: self.part.last,
            compacted: self.part.compacted,
            hash,
            is_end: self.is_end,
        }
    }

    /// Whether members differ, and nobody is left to decide who is right.
    fn is_undecided(&self, absence_timeout: Duration) -> bool {
        let Attendance { voters, connected } = self.attendance;
        let reported = self.reported.len();
        let have_waited = self
            .differs_since
            .is_some_and(|at| at.elapsed() >= absence_timeout);
        self.differs()
            && reported >= connected as usize
            && (reported >= voters as usize || have_waited)
    }

    /// The number that a majority of the voters has. Observers have their data from one of them, and prove nothing.
    fn agreed(&self, voters: &BTreeSet<u64>) -> Option<u32> {
        let reported = || voters.iter().filter_map(|voter| self.reported.get(voter));
        let count = |hash: u32| reported().filter(|reported| **reported == hash).count();
        reported()
            .copied()
            .find(|hash| 2 * count(*hash) > voters.len())
    }

    fn differs(&self) -> bool {
        let mut hashes = self.reported.values();
        let first = hashes.next();
        hashes.any(|hash| Some(hash) != first)
    }
}

impl Comparisons {
    /// Those of this member. For so long, members that are not connected may decide who is right.
    pub fn new(member: u64, absence_timeout: Duration) -> Self {
        Self {
            member,
            absence_timeout,
            groups: BTreeMap::new(),
        }
    }

    /// A check was applied. Gives the part of which this member's number is asked for, if it is not known yet.
    pub fn note(&mut self, applied: &AppliedCheck) -> Option<Part> {
        let (group, check) = (applied.group, &applied.check);
        let begun_by = match check.begun_by {
            0 => applied.index.0,
            index => index,
        };
        let now = Instant::now();
        let before = self.groups.get(&group);
        if check.begun_by != 0 && before.is_some_and(|before| begun_by < before.begun_by) {
            return None; // it is over
        }
        // A group that has begun anew under its id has lower indexes than before.
        if before.is_none_or(|before| begun_by != before.begun_by) {
            let again = before.filter(|b| b.differs() && b.part.first == check.first);
            let differs_since = again.and_then(|before| before.differs_since);
            let new = Comparison::new(begun_by, check, now, differs_since);
            self.groups.insert(group, new);
        }
        let known = self.groups.get_mut(&group)?;
        if begins_with_digests(check) {
            (known.own, known.initiator) = (Some(check.hash), Some(check.member));
        } else {
            known.reported.insert(check.member, check.hash);
        }
        known.at = now;
        if known.differs() {
            known.differs_since.get_or_insert(now);
        }
        known.own.is_none().then_some(known.part)
    }

    /// What this member has in the newest comparison of a group.
    pub fn found(&mut self, group: GroupId, own: u32) {
        if let Some(comparison) = self.groups.get_mut(&group) {
            comparison.own = Some(own);
        }
    }

    /// What this member does about the newest comparison of a group with these voters, in which these have the alarm.
    pub fn decide(
        &self,
        group: GroupId,
        voters: &BTreeSet<u64>,
        alarmed: &BTreeSet<u64>,
    ) -> Decision {
        let found = self.groups.get(&group);
        let Some((comparison, own)) = found.and_then(|known| Some((known, known.own?))) else {
            return Decision::Nothing; // it cannot compare
        };
        let is_alarmed = alarmed.contains(&self.member);
        let reported = &comparison.reported;
        if !reported.contains_key(&self.member) {
            let must_report = is_alarmed
                || comparison.initiator == Some(self.member)
                || reported.values().any(|hash| *hash != own)
                || reported.keys().any(|member| alarmed.contains(member));
            return if must_report {
                Decision::Say(comparison.check(self.member, own))
            } else {
                Decision::Nothing
            };
        }
        match comparison.agreed(voters) {
            Some(agreed) if agreed == own && is_alarmed => Decision::End,
            Some(agreed) if agreed != own && !is_alarmed => Decision::Yield,
            None if !is_alarmed && comparison.is_undecided(self.absence_timeout) => Decision::Raise,
            Some(_) | None => Decision::Nothing,
        }
    }

    /// The check with which the leader begins a comparison of this part.
    pub fn begin(&self, hashed: &HashedPart, attendance: Attendance) -> HistoryCheck {
        HistoryCheck {
            begun_by: 0,
            member: self.member,
            voters: attendance.voters,
            connected: attendance.connected,
            first: hashed.part.first,
            last: hashed.part.last,
            compacted: hashed.part.compacted,
            hash: hashed.hash,
            is_end: hashed.is_end,
        }
    }

    /// The check with which the leader begins a comparison of digests.
    pub fn begin_digests(&self, attendance: Attendance) -> HistoryCheck {
        let whole = HashedPart {
            part: Part {
                first: 0,
                last: 0,
                compacted: DIGEST_MARKER,
            },
            hash: 0,
            is_end: true,
        };
        self.begin(&whole, attendance)
    }

    /// The groups whose members differed in their newest comparison.
    pub fn differing(&self) -> impl Iterator<Item = GroupId> {
        let differing = self.groups.iter().filter(|(_, known)| known.differs());
        differing.map(|(group, _)| *group)
    }

    /// What is to be compared next in a group, in which members have the alarm or not.
    pub fn due(&self, group: GroupId, has_alarm: bool) -> Due {
        let Some(known) = self.groups.get(&group) else {
            return Due::Next(0);
        };
        if has_alarm || known.differs() {
            Due::Again(known.part.first)
        } else if known.is_end {
            Due::Done(known.part.last, known.at.elapsed())
        } else {
            Due::Next(known.part.last + 1)
        }
    }
}
