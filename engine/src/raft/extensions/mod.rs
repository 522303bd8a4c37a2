//! The rules that this implementation adds to the Raft paper and thesis.
//!
//! The paper describes one group, whose disks never lose a synced write. A node here runs thousands of groups. Their members
//! change often, and a disk can be wiped, damaged or restored from an earlier copy. The submodules are:
//!
//! | Subject | Module | Rule |
//! |---|---|---|
//! | Membership changes | [`joining`] | A node asks to be added. It is a learner until it has caught up, and is then promoted. |
//! | | [`removal`] | A removed replica is deleted only when a quorum has applied its removal. |
//! | Data loss | [`doubt`] | A replica that is new or may have forgotten a promise counts only together with all other voters. |
//! | | [`incarnation`] | A group records the id of each member's data directory, so a wiped node cannot vote. |
//! | | [`refill`] | A replica that has lost its state machine's data, but not its log, still votes, and gets a snapshot. |
//! | | [`lineage`], [`history`], [`conflict`] | A replica refuses the leader of a recreated or rolled-back copy of its group. |
//! | | [`recovery`] | An operator shrinks a group that has lost its quorum. |
//! | Thousands of groups | [`quiescence`] | An idle group sends no heartbeats. |
//! | | [`placement`] | Leaders spread evenly over the nodes. |
//! | | [`spare_follower`] | Appends to a follower that the quorum does not need may be delayed and batched. |
//! | | [`urgency`] | An input for which nothing waits may be postponed until the replica has another one. |
//! | | [`prefetch`] | While one replica handles its input, the memory of the next one is loaded into the CPU cache. |
//! | Upgrades | [`formats`] | A group uses a new version of the state machine's commands only when all members support it. |

pub(super) mod conflict;
pub(super) mod doubt;
pub mod formats;
pub(super) mod history;
pub mod incarnation;
pub mod joining;
pub mod lineage;
pub(super) mod placement;
pub(super) mod prefetch;
pub(super) mod quiescence;
pub mod recovery;
pub(super) mod refill;
pub(super) mod removal;
pub(super) mod spare_follower;
#[cfg(test)]
pub(in crate::raft) mod test_cluster;
pub(super) mod urgency;
