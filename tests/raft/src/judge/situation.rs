//! Rare situations, which a search must reach to prove anything.

use std::ops::AddAssign;

/// Something that happens in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "`NAMES` says what each one means")]
pub enum Situation {
    Election,
    TwoLeaders,
    Transfer,
    Truncation,
    AcknowledgedBeforeTail,
    CommitBeforeTail,
    InheritedTail,
    CommitOutranked,
    OldTermOnQuorum,
    LostWrite,
    Snapshot,
    Joint,
    LeaderRemoved,
    ElectionInChange,
    WitnessDecides,
    Deleted,
    Read,
    FollowerRead,
    LeaseRead,
    Quiesced,
    Returned,
    Quarantined,
    QuarantineEnded,
    ElectedWithNewcomer,
    WentBack,
    RolledBack,
    DoubtEnded,
    ElectedByAll,
    Recorded,
    Wiped,
    Uncounted,
    ToldUncounted,
    WipedReplaced,
    StateLost,
    UnwrittenTail,
    UnwrittenBranch,
    ChangeWaits,
    ChangeUnread,
    RestartInChange,
    BoundVoterAsked,
    BoundTermRises,
    BoundVoterRestarts,
    RemovalPassedOver,
    RemovalRevived,
    NonVoterAsked,
    AmnesiacAsked,
    SnapshotOverTail,
    SnapshotDuringWrite,
    RemovalTold,
    StaleRemoval,
    ReturnLogged,
    RemovalRecovered,
    Rejoining,
    InheritedChange,
    ChangeOverBranch,
    UnreadChange,
    RestartBehindChange,
    AddedBeforeDeletion,
    Discarded,
    RecordLost,
    RoleSwitched,
    Replaying,
    SnapshotDuringRestore,
    StateMissing,
    SnapshotIgnored,
    TruncatedDuringFetch,
    DeletedDuringTask,
    DeletedWithSnapshot,
    DiscardedWithoutTerm,
    LateOutcome,
    TasksOverlap,
    TaskInterrupted,
    UnequalSurvivors,
    Recovery,
    MinorityDown,
    Healed,
    QuorumLost,
}

impl Situation {
    /// All of them, with their descriptions.
    pub const NAMES: [(Self, &str); 77] = [
        (Self::Election, "a leader is elected"),
        (
            Self::TwoLeaders,
            "a leader is elected while another one still leads",
        ),
        (
            Self::ElectionInChange,
            "a leader is elected with an uncommitted change",
        ),
        (
            Self::UnreadChange,
            "that change takes a vote, and it has not read it since its start",
        ),
        (
            Self::RemovalPassedOver,
            "a leader is elected without a peer's uncommitted removal",
        ),
        (
            Self::RemovalRevived,
            "a leader is elected with one, although a peer has a later log",
        ),
        (
            Self::UnwrittenBranch,
            "a leader is elected without a peer's unwritten entries",
        ),
        (Self::Transfer, "a leader hands over"),
        (Self::Truncation, "a replica drops conflicting entries"),
        (
            Self::AcknowledgedBeforeTail,
            "a follower acknowledges entries before a conflicting one",
        ),
        (
            Self::CommitBeforeTail,
            "a follower commits entries before a conflicting one",
        ),
        (
            Self::InheritedTail,
            "a follower gets entries of earlier terms, and commits only some",
        ),
        (
            Self::CommitOutranked,
            "it commits entries that a log with a later term lacks",
        ),
        (
            Self::OldTermOnQuorum,
            "a quorum has an uncommitted entry of an earlier term",
        ),
        (Self::LostWrite, "a crash loses a write"),
        (
            Self::UnwrittenTail,
            "a replica campaigns with unwritten entries",
        ),
        (
            Self::ChangeWaits,
            "a committed change waits for the disk or the apply stage",
        ),
        (Self::ChangeUnread, "it waits for a read of the log"),
        (
            Self::RestartInChange,
            "a replica starts with an unapplied change",
        ),
        (
            Self::RestartBehindChange,
            "it knows that this change is committed",
        ),
        (Self::Snapshot, "a snapshot is installed"),
        (
            Self::SnapshotOverTail,
            "a snapshot reaches a replica with a longer, uncommitted log",
        ),
        (
            Self::SnapshotDuringWrite,
            "a snapshot reaches a replica with unwritten entries",
        ),
        (
            Self::NonVoterAsked,
            "a member without a vote is asked for it",
        ),
        (
            Self::BoundVoterAsked,
            "a replica that backs a lease is asked for its vote",
        ),
        (Self::BoundTermRises, "such a replica enters a newer term"),
        (Self::BoundVoterRestarts, "such a replica restarts"),
        (Self::AmnesiacAsked, "a wiped node is asked for its vote"),
        (
            Self::RemovalTold,
            "a replica is told of a removal that it has not applied",
        ),
        (
            Self::ReturnLogged,
            "a replica that was told so logs its return",
        ),
        (Self::RemovalRecovered, "it survives a recovery instead"),
        (
            Self::StaleRemoval,
            "a member is told of a removal that is undone",
        ),
        (
            Self::InheritedChange,
            "a leader commits the change of an earlier one",
        ),
        (
            Self::ChangeOverBranch,
            "it does so while a replica has a later entry in that place",
        ),
        (Self::Joint, "a joint configuration is committed"),
        (
            Self::LeaderRemoved,
            "a leader commits the loss of its own vote",
        ),
        (Self::WitnessDecides, "a commit needs a witness"),
        (Self::Deleted, "a removed replica is deleted"),
        (Self::Read, "a read gets its index"),
        (Self::FollowerRead, "a follower serves a read"),
        (Self::LeaseRead, "a lease serves a read"),
        (Self::Quiesced, "a follower is told to quiesce"),
        (
            Self::AddedBeforeDeletion,
            "a removed replica is added again before its deletion",
        ),
        (Self::Rejoining, "a deleted replica is added again"),
        (Self::Returned, "a deleted replica is a member again"),
        (Self::StateLost, "a replica loses its state"),
        (Self::Quarantined, "a replica loses its log"),
        (Self::QuarantineEnded, "a snapshot replaces its state"),
        (
            Self::ElectedWithNewcomer,
            "a leader needs the vote of a newcomer",
        ),
        (
            Self::Recorded,
            "all members have stored each other's incarnations",
        ),
        (
            Self::WentBack,
            "a member returns to an earlier state of its disk",
        ),
        (Self::RolledBack, "only a peer's note tells it so"),
        (Self::DoubtEnded, "it catches up, and is sure again"),
        (
            Self::ElectedByAll,
            "a leader needs the votes of all voters after such a loss",
        ),
        (Self::Wiped, "a node is wiped"),
        (
            Self::Uncounted,
            "it applies the record of its former incarnation",
        ),
        (
            Self::ToldUncounted,
            "it has entries when a peer tells it of that record",
        ),
        (
            Self::WipedReplaced,
            "a wiped node's former incarnation is replaced or removed",
        ),
        (
            Self::Discarded,
            "a replica is deleted without a confirmation",
        ),
        (Self::RecordLost, "a former member loses its record"),
        (
            Self::TasksOverlap,
            "a snapshot task runs beside another one",
        ),
        (
            Self::RoleSwitched,
            "a replica that still exists is added in the other kind of role",
        ),
        (
            Self::Replaying,
            "a state applies part of its log again, behind its membership",
        ),
        (
            Self::SnapshotDuringRestore,
            "a snapshot is installed before the last one is restored",
        ),
        (
            Self::StateMissing,
            "a member that waits for its state gets a read index",
        ),
        (
            Self::SnapshotIgnored,
            "a snapshot reaches a replica that holds its last entry",
        ),
        (
            Self::TruncatedDuringFetch,
            "a log is cut while its entries are being read",
        ),
        (
            Self::DeletedDuringTask,
            "a replica is deleted while a snapshot task runs",
        ),
        (
            Self::DeletedWithSnapshot,
            "its deletion waits for a disk that needs a leader's snapshot",
        ),
        (
            Self::DiscardedWithoutTerm,
            "a quarantined replica without a term is deleted without a confirmation",
        ),
        (
            Self::LateOutcome,
            "a follower learns the place of a proposal after its commit",
        ),
        (Self::TaskInterrupted, "a crash interrupts a snapshot task"),
        (
            Self::UnequalSurvivors,
            "a recovery begins with survivors of different memberships",
        ),
        (Self::Recovery, "a survivor leads without a quorum"),
        (
            Self::MinorityDown,
            "a group serves while a minority is down",
        ),
        (Self::Healed, "a group serves after its faults"),
        (
            Self::QuorumLost,
            "a group stays down after losses that Raft does not tolerate",
        ),
    ];
}

/// How often each situation was reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tally {
    counts: [u64; Situation::NAMES.len()],
    /// One bit for each situation since the last [`Self::take_recent`].
    recent: u128,
}

impl Default for Tally {
    fn default() -> Self {
        Self {
            counts: [0; Situation::NAMES.len()],
            recent: 0,
        }
    }
}

impl Tally {
    pub(crate) fn count(&mut self, situation: Situation) {
        self.count_if(true, situation);
    }

    pub(crate) fn count_if(&mut self, holds: bool, situation: Situation) {
        self.counts[situation as usize] += u64::from(holds);
        self.recent |= u128::from(holds) << situation as u32;
    }

    /// The situations since the last call, as places in a table of all.
    pub(crate) fn take_recent(&mut self) -> impl Iterator<Item = usize> + use<> {
        let recent = std::mem::take(&mut self.recent);
        (0..recent.bit_width())
            .filter(move |at| recent >> at & 1 == 1)
            .map(|at| at as usize)
    }

    /// The count of one situation.
    pub fn of(&self, situation: Situation) -> u64 {
        self.counts[situation as usize]
    }
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        for (sum, count) in self.counts.iter_mut().zip(other.counts) {
            *sum += count;
        }
    }
}
