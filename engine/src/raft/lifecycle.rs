//! The phases of a replica ([`Group`]), from its creation to its deletion.
//!
//! The Raft paper assumes that a server keeps its disk and its state machine's data (its *state*). A replica here can lose either,
//! and can leave its group and return. Its [`Phase`] determines what it may do in each of these situations. A healthy replica is in the
//! phase `Member`.
//!
//! `Group::phase` computes the phase, `Phase::rights` says what each phase allows, and `Phase::may_become` lists all transitions.
//! Each phase is explained at its variant of [`Phase`], below. The main paths through the phases are:
//!
//! | Event | Phases |
//! |---|---|
//! | The group is bootstrapped. | `Member` |
//! | The node joins a running group, or a repair has discarded its log. | `Joining` → `InDoubt` → `Member` |
//! | The node leaves, and a quorum confirms its removal. | `Member` → `Deleting` → `Left` |
//! | The disk was wiped. | `Uncounted` → `Deleting` → `Joining` → `InDoubt` → `Member` |
//! | The log was cut, or the disk was rolled back to an older copy. | `InDoubt` → `Member` |
//! | The group continues without the replica, and may lack its data. | `Outcast` or `Exporting` → `Deleting` → `Left` |
//! | The state is unusable for a while. | `Member` → `Halted` or `Refilling` → `Member` |
//! | The log may have diverged from other members' logs. | `Member` → `InConflict` or `Unverified` |
//!
//! The conditions of several phases can hold at once, for example those of `Halted` and `InConflict`. `Group::phases` returns them all,
//! and `Group::phase` returns the one that is declared first. The replica serves clients only if each of those phases allows that.

mod state;
#[cfg(test)]
mod tests;

pub(super) use self::state::Lifecycle;
use self::state::StopReason;
use super::Group;
use crate::description::{Certainty, Standing, Stop};
use crate::raft::membership::{Member, Membership};
use crate::types::NodeId;

/// The status of a replica. An earlier variant takes precedence over a later one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// The replica is deleted. The node keeps only its term, its vote and its last membership.
    Left,
    /// The node is deleting the entries, the state and the snapshots. The group cannot be created again on this node meanwhile.
    Deleting,
    /// The group continues without the replica, and may lack some of its entries. The replica is stopped. Its node *exports* the data
    /// (saves it to a file), and then deletes the replica.
    Exporting,
    /// A *quorum recovery* has excluded the replica: after a loss of quorum, an operator has continued the group with other members
    /// only. The replica is stopped like an `Exporting` one, but another recovery may include it again.
    Outcast,
    /// The replica has no log, and waits for a leader's snapshot. It is new to a running group, or a repair has discarded its log.
    /// It is also `InDoubt`.
    Joining,
    /// The node's disk was wiped, so the replica counts for no quorum, and must join again. The group detects the wipe because it
    /// records each member's *incarnation*: the random id of the node's data directory, which a wipe changes.
    ///
    /// The phase begins only when a peer reports the other incarnation. If just the replica's own membership records it, the phase stays
    /// as it is, but the same limits on votes and campaigns apply (`Group::group_has_other_incarnation`).
    Uncounted,
    /// The state machine cannot apply the next entry.
    Halted,
    /// The state machine's data is missing, or a snapshot is replacing it. The log, the term and the vote are intact.
    Refilling,
    /// The replica has no leader, and cannot elect one because the logs of other members have diverged from its own. That happens
    /// if a group is bootstrapped twice, or restored from old disks.
    InConflict,
    /// The replica is too far behind to check whether its log has diverged from the leader's. It exports its data as a precaution, and
    /// then follows that leader.
    Unverified,
    /// The replica may have forgotten a vote or an acknowledged entry ([`super::extensions::doubt`]).
    InDoubt,
    /// The replica has its log and its state. Only its role in the configuration, such as voter or learner, limits what it may do.
    Member,
}

/// What a replica may do in a phase. The rules of Raft and the replica's role in the configuration restrict it further.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rights {
    pub leads: Leads,
    /// Whether the replica may report that it is ready for clients, or resume serving them after a failure.
    pub serves: bool,
    pub deletion: Deletion,
}

/// Whether a replica may campaign.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leads {
    Never,
    /// Only after all other members have had the time to win ([`super::extensions::refill`]).
    AsLastResort,
    Yes,
}

/// The condition for deleting a replica's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Deletion {
    /// The deletion has begun or ended.
    Begun,
    /// The replica has no entries, so its node may delete it without the group's consent, unless the group may already count it as a
    /// member (`Group::may_count_as_member`).
    OnRequest,
    /// A quorum must confirm that the group continues without the replica ([`super::extensions::removal`]).
    AfterRemoval,
    /// The data may exist nowhere else, so the node must export it first.
    AfterExport,
}

impl Phase {
    /// Returns what a replica may do in this phase.
    #[rustfmt::skip]
    pub(crate) const fn rights(self) -> Rights {
        use Deletion::{AfterExport, AfterRemoval, Begun, OnRequest};
        let (leads, serves, deletion) = match self {
            Self::Left | Self::Deleting      => (Leads::Never,        false, Begun),
            Self::Exporting                  => (Leads::Never,        false, AfterExport),
            // An outcast has no leader, so it serves only reads of its own state.
            Self::Outcast                    => (Leads::Never,        true,  AfterExport),
            Self::Joining                    => (Leads::Never,        false, OnRequest),
            Self::Uncounted                  => (Leads::Never,        false, AfterRemoval),
            Self::Halted | Self::Refilling   => (Leads::AsLastResort, false, AfterRemoval),
            Self::InConflict                 => (Leads::Yes,          false, AfterExport),
            Self::Unverified | Self::InDoubt => (Leads::Yes,          false, AfterRemoval),
            Self::Member                     => (Leads::Yes,          true,  AfterRemoval),
        };
        Rights { leads, serves, deletion }
    }

    /// Whether this phase may be followed by `next`. A phase that follows `Deleting` or `Left` belongs to a new replica.
    pub(crate) fn may_become(self, next: Self) -> bool {
        let starts_joining = next == Self::Joining;
        let stops_running = matches!(next, Self::Outcast | Self::Exporting | Self::Deleting);
        // `Uncounted` and all later variants are phases of a running replica with a log.
        let runs_with_log = next >= Self::Uncounted;
        let is_allowed = match self {
            Self::Left => starts_joining,
            Self::Deleting => starts_joining || next == Self::Left,
            Self::Exporting => next == Self::Deleting,
            // `Left` is reached only through `Deleting`.
            Self::Joining => next != Self::Left,
            // Another quorum recovery may include an outcast again.
            Self::Outcast
            | Self::Uncounted
            | Self::Halted
            | Self::Refilling
            | Self::InConflict
            | Self::Unverified
            | Self::InDoubt
            | Self::Member => stops_running || runs_with_log,
        };
        self == next || is_allowed
    }
}

impl Group {
    /// The replica's phase.
    pub(crate) fn phase(&self) -> Phase {
        self.phases().next().unwrap_or(Phase::Member)
    }

    /// All phases other than `Member` whose condition holds, in the order of their precedence. `Deleting` and `Left` never appear,
    /// because the node tracks those two outside the Raft core.
    pub(crate) fn phases(&self) -> impl Iterator<Item = Phase> {
        let stop_reason = self.lifecycle.stop_reason();
        let is_in_doubt = matches!(self.certainty(), Certainty::InDoubt | Certainty::Newcomer);
        let conditions = [
            (
                Phase::Exporting,
                matches!(stop_reason, Some(StopReason::Exporting(_))),
            ),
            (
                Phase::Outcast,
                matches!(stop_reason, Some(StopReason::Outcast)),
            ),
            (Phase::Joining, self.must_join()),
            (
                Phase::Uncounted,
                self.report_of_other_incarnation().is_some(),
            ),
            (Phase::Halted, self.log.is_halted()),
            (Phase::Refilling, self.log.needs_or_restores_snapshot()),
            (Phase::InConflict, self.is_stopped_by_conflict()),
            (Phase::Unverified, self.needs_export()),
            (Phase::InDoubt, is_in_doubt),
        ];
        (conditions.into_iter()).filter_map(|(phase, applies)| applies.then_some(phase))
    }

    /// Returns the replica's *standing*, a coarse form of its phase that is stored on disk.
    pub fn standing(&self) -> Standing {
        if self.is_quarantined() {
            Standing::Quarantined
        } else if self.must_join() {
            Standing::Joining
        } else {
            Standing::Member
        }
    }

    /// Whether the replica has no log, and accepts no entries before its first snapshot.
    pub(crate) fn must_join(&self) -> bool {
        !self.lifecycle.is_member()
    }

    /// Whether the replica accepts no entries until it has joined its group. A quarantined replica counts too.
    pub fn is_joining(&self) -> bool {
        self.must_join()
    }

    /// Whether the replica is quarantined: a repair has discarded its log, and no snapshot has replaced its state yet.
    pub fn is_quarantined(&self) -> bool {
        self.lifecycle.is_quarantined()
    }

    /// Whether the group may already count this joining replica as a member, so that its node must not simply delete it.
    ///
    /// That is possible in three cases:
    ///
    /// - The replica knows a leader.
    /// - It is a witness, and a leader has ever treated it as a member. A witness is a voter from its addition on.
    /// - It stands in the place of a member whose disk was wiped or repaired.
    pub fn may_count_as_member(&self) -> bool {
        let is_added_witness = self.is_witness && self.lifecycle.leader_reported_index().is_some();
        let replaces_member = self.is_quarantined() || self.rejoin_target().is_some();
        self.leader.is_some() || is_added_witness || replaces_member
    }

    /// Adds nodes to which a joining or quarantined replica sends its requests. Does nothing for a member, which knows its peers.
    pub(crate) fn add_contacts(&mut self, members: impl IntoIterator<Item = NodeId>) {
        if self.must_join() {
            self.lifecycle.add_contacts(members);
        }
    }

    /// The role and the address with which the replica rejoins automatically, after its disk was wiped or rolled back.
    pub(crate) fn rejoin_target(&self) -> Option<&Member> {
        self.lifecycle.rejoin_target()
    }

    pub(crate) fn set_rejoin_target(&mut self, member: Option<Member>) {
        self.lifecycle.set_rejoin_target(member);
    }

    /// Enters [`Phase::Outcast`], unless the replica is exporting already.
    pub(crate) fn become_outcast(&mut self) {
        if self.membership_after_export().is_none() {
            self.stop(StopReason::Outcast);
        }
    }

    /// Enters [`Phase::Exporting`]. `membership` is stored as the last membership when the replica is deleted after the export.
    pub(crate) fn become_exporting(&mut self, membership: Membership) {
        self.stop(StopReason::Exporting(Box::new(membership)));
    }

    pub(in crate::raft) fn stop_to_store(&self) -> Option<Stop> {
        Some(match self.lifecycle.stop_reason()? {
            StopReason::Exporting(_) => Stop::Exporting,
            StopReason::Outcast => Stop::Outcast,
        })
    }

    /// The membership that an exporting replica records when it is deleted.
    pub(crate) fn membership_after_export(&self) -> Option<&Membership> {
        match self.lifecycle.stop_reason()? {
            StopReason::Exporting(membership) => Some(membership),
            StopReason::Outcast => None,
        }
    }

    /// Stops a replica that becomes `Outcast` or `Exporting`. Marks its whole log as committed, so that an export includes all entries.
    /// An export of only the entries that are known to be committed could lose a write:
    ///
    /// 1. A write is acknowledged to its client.
    /// 2. The replicas that hold it crash before they store the commit index.
    /// 3. A quorum recovery excludes those replicas, and their exports lack the write.
    fn stop(&mut self, reason: StopReason) {
        self.become_follower(self.hard_state.term, None);
        self.log.commit_to(self.log.last());
        self.lifecycle.set_stop_reason(Some(reason));
        // A stopped replica forgets any conflict (`Phase::InConflict`), because `commit_to` above can cause a false one:
        // 1. Two outcasts have different uncommitted entries at one index, and each marks its own entry as committed.
        // 2. After a restart, they compare their logs, and conclude that the logs have diverged.
        self.history.conflict = None;
    }

    /// Whether the replica is an outcast or exporting. It then ignores all messages.
    pub(crate) fn is_stopped(&self) -> bool {
        self.lifecycle.stop_reason().is_some()
    }

    /// Leaves [`Phase::Outcast`]. The caller must then run a quorum recovery. The replica cannot resume as an ordinary member, because
    /// `stop` has marked its whole log as committed.
    pub(crate) fn end_outcast(&mut self) {
        if self.phase() == Phase::Outcast {
            self.lifecycle.set_stop_reason(None);
            self.lifecycle.clear_removal_notices();
            self.history.needs_write = true;
        }
    }
}
