//! The rules, each with its place in the Raft paper or in Ongaro's thesis.

use std::fmt;

/// A property that every step must keep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "`TEXTS` says what each one means")]
pub enum Rule {
    ElectionSafety,
    Election,
    OneVote,
    Campaign,
    LogMatching,
    Truncation,
    LeaderCompleteness,
    Commit,
    StateMachineSafety,
    Durability,
    Acknowledgement,
    Configuration,
    OneChange,
    Removal,
    Amnesia,
    Doubt,
    Recovery,
    Export,
    HistoryCheck,
    OneHistory,
    Proposal,
    Response,
    Storage,
    Read,
    Lease,
    Progress,
    Assertion,
}

/// A broken rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The rule.
    pub rule: Rule,
    /// The replicas and entries that break it.
    pub detail: String,
}

/// The outcome of a check.
pub type Verdict<T = ()> = Result<T, Violation>;

impl Rule {
    /// The failed check.
    pub fn broken<T>(self, detail: String) -> Verdict<T> {
        Err(Violation { rule: self, detail })
    }

    /// The rule's name, its statement, and its source.
    pub fn text(self) -> [&'static str; 3] {
        let row = TEXTS.iter().find(|(rule, _)| *rule == self);
        row.expect("each rule has a text").1
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule.text()[0], self.detail)
    }
}

const TEXTS: [(Rule, [&str; 3]); 27] = [
    (
        Rule::ElectionSafety,
        [
            "Election safety",
            "A term has one leader, which is elected once.",
            "Raft §5.2, Figure 3",
        ],
    ),
    (
        Rule::Election,
        [
            "Election",
            "A leader has the durable votes of a quorum, each for a log as complete as the voter's.",
            "Raft §5.2, §5.4.1",
        ],
    ),
    (
        Rule::OneVote,
        [
            "One vote",
            "A replica gives one vote in a term.",
            "Raft §5.2",
        ],
    ),
    (
        Rule::Campaign,
        [
            "Campaign",
            "A candidate is a voter with data, and has applied each change that it knows to be committed.",
            "thesis §4.1, §4.2.1",
        ],
    ),
    (
        Rule::LogMatching,
        [
            "Log matching",
            "An index and a term name one entry, and all entries before it.",
            "Raft §5.3, Figure 3",
        ],
    ),
    (
        Rule::Truncation,
        [
            "Truncation",
            "An entry stays until the leader of the replica's term has another one in its place.",
            "Raft §5.3, Figure 2",
        ],
    ),
    (
        Rule::LeaderCompleteness,
        [
            "Leader completeness",
            "No replica that could still win an election lacks a committed entry.",
            "Raft §5.4, Figure 8",
        ],
    ),
    (
        Rule::Commit,
        [
            "Commit",
            "Only a leader commits an entry, and only when the disks of a quorum have it.",
            "Raft §5.3, §6",
        ],
    ),
    (
        Rule::StateMachineSafety,
        [
            "State machine safety",
            "All replicas commit and apply the same entries, in order.",
            "Raft §5.4.3, Figure 3",
        ],
    ),
    (
        Rule::Durability,
        [
            "Durability",
            "A replica stores its term, vote and entries before it relies on them.",
            "Raft Figure 2, thesis §3.8",
        ],
    ),
    (
        Rule::Acknowledgement,
        [
            "Acknowledgement",
            "A leader counts only its own entries that a peer has stored and acknowledged in its term.",
            "Raft §5.3",
        ],
    ),
    (
        Rule::Configuration,
        [
            "Configuration",
            "A replica's configuration follows from the committed changes.",
            "Raft §6",
        ],
    ),
    (
        Rule::OneChange,
        [
            "One change at a time",
            "A leader logs a change after it has applied all earlier ones, and has committed an entry of its term.",
            "thesis §4.1",
        ],
    ),
    (
        Rule::Removal,
        [
            "Removal",
            "A replica believes only a removal that nothing has undone, and is deleted only when a quorum has stored it.",
            "thesis §4.2.2",
        ],
    ),
    (
        Rule::Amnesia,
        [
            "Amnesia",
            "A wiped node counts only in a configuration that has recorded its new incarnation.",
            "thesis §3.8",
        ],
    ),
    (
        Rule::Doubt,
        [
            "Doubt",
            "A replica that may have forgotten counts only with all voters, until it holds a later commit.",
            "thesis §3.8",
        ],
    ),
    (
        Rule::Recovery,
        [
            "Recovery",
            "A survivor with data leads alone only while the survivors are no quorum, and decides only who is a member.",
            "docs/internals/membership.md",
        ],
    ),
    (
        Rule::Export,
        [
            "Export",
            "An outcast is exported before its deletion, with each committed entry that its disk has.",
            "docs/internals/histories.md",
        ],
    ),
    (
        Rule::HistoryCheck,
        [
            "History check",
            "A replica follows a leader, or votes for an unrecorded candidate, only after an account on the same connection.",
            "docs/internals/histories.md",
        ],
    ),
    (
        Rule::OneHistory,
        [
            "One history",
            "A group whose disks never go back reports no conflict and no rollback.",
            "docs/internals/histories.md",
        ],
    ),
    (
        Rule::Proposal,
        [
            "Proposal",
            "A proposal is logged once, where its client is told, and never after a refusal.",
            "thesis §6.3",
        ],
    ),
    (
        Rule::Response,
        [
            "Response",
            "A client gets the result of its own request, a failure is final, and a read sees all that was committed before it.",
            "Raft §8",
        ],
    ),
    (
        Rule::Storage,
        [
            "Storage",
            "A node can start from its log, its state and its snapshots at any time, and keeps no data of a deleted replica.",
            "Raft §7, thesis §5.1",
        ],
    ),
    (
        Rule::Read,
        [
            "Read",
            "A read's index comes from a leader that a quorum has confirmed, and covers all that was committed before the read.",
            "Raft §8, thesis §6.4",
        ],
    ),
    (
        Rule::Lease,
        [
            "Lease",
            "A replica that has echoed a heartbeat votes for nobody while that lease can hold. A recovery waits as long.",
            "thesis §6.4.1",
        ],
    ),
    (
        Rule::Progress,
        [
            "Progress",
            "A group without faults elects, commits and reads.",
            "Raft §5.6",
        ],
    ),
    (
        Rule::Assertion,
        [
            "Assertion",
            "The engine's own assertions hold.",
            "engine/src",
        ],
    ),
];
