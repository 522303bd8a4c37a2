//! The reasons for which a replica stops serving although its state is undamaged. Such a stop is a **withdrawal**.

/// The reason for a withdrawal. The variants are ordered by how urgently they need an operator, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("{}", self.cause())]
pub enum Withdrawal {
    /// The replica has found a peer whose log has diverged, because the group was bootstrapped twice or restored from old disks.
    Conflict,
    /// The group continues without the replica, and may lack some of its data. The replica is kept until that data has been exported
    /// to a file.
    Kept,
    /// The replica may have forgotten a vote or an acknowledged entry, and counts only together with all other voters.
    InDoubt,
    /// The node's data directory was wiped or replaced. The group knows the member by the id of the old directory, and so does not
    /// count this replica as a member.
    Uncounted,
}

impl Withdrawal {
    /// Returns a description of the cause.
    pub fn cause(self) -> &'static str {
        match self {
            Self::Conflict => {
                "this replica keeps its data and has stopped, because it is in conflict with another history of the group: nodes \
                 have started on empty volumes, or on earlier copies"
            }
            Self::Kept => {
                "the group goes on without this replica and may lack some of its data, so the replica stays until it is exported"
            }
            Self::InDoubt => {
                "this replica may have lost entries that it had acknowledged, because the end of the node's log was damaged, or the \
                 node runs on an earlier copy of its data directory"
            }
            Self::Uncounted => {
                "the group does not count this replica, because the node's data directory was wiped or replaced"
            }
        }
    }

    /// Returns advice for the operator.
    pub fn remedy(self) -> &'static str {
        match self {
            Self::Conflict => {
                "Start each node on its original volume: a history serves again when a quorum of its volumes is back. To give up a \
                 stopped replica instead, run `multiraft group leave` at its node, which exports it first. A planner then \
                 refills it; otherwise run `multiraft group add`. With `multiraft etcd`, keep the member's data directory, and \
                 replace the member."
            }
            Self::Kept => {
                "The node exports the replica to `outcasts` in its data directory, which needs twice the group's size in free \
                 space. The node's log says why an export fails."
            }
            Self::InDoubt => {
                "The replica serves again when the other voters have a quorum, or when all voters run. Start the absent voters on \
                 their latest volumes. If one stays away, see `multiraft node continue-without --help`."
            }
            Self::Uncounted => {
                "The replica rejoins when the other voters have a quorum, and no other process has its node's id. If too few \
                 voters have kept their data, see `multiraft group recover-quorum --help`. A member of `multiraft etcd` must be \
                 removed and added again."
            }
        }
    }
}
