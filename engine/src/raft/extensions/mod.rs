//! What this implementation adds to the Raft paper and thesis.
//!
//! | Subject | Module | Rule |
//! |---|---|---|
//! | Members come and go | [`joining`] | A node asks to be added, and the leader promotes it when it has caught up. |
//! | | [`barrier`] | A joining replica counts for no quorum until the group has named a committed index to it. |
//! | | [`removal`] | A removed replica is deleted only when a quorum has applied its removal. |
//! | Disks forget | [`incarnation`] | A group records each member's data directory, so a wiped node cannot vote. |
//! | | [`quarantine`] | A replica that may have lost promises stays silent until the group has removed it. |
//! | | [`refill`] | A replica without a usable state still votes, and gets a snapshot. |
//! | | [`lineage`], [`history`], [`conflict`] | A replica follows no leader of another founding or branch. |
//! | | [`recovery`] | An operator shrinks a group that has lost its quorum. |
//! | Thousands of groups | [`quiescence`] | An idle group sends no heartbeats. |
//! | | [`placement`] | Leaders spread evenly over the nodes. |
//! | | [`spare_follower`] | Appends that no quorum needs may wait for a batch. |
//! | | [`prefetch`] | A shard loads the next replica's memory ahead of its step. |
//! | Upgrades | [`formats`] | A group uses a command format only when all members support it. |

pub(super) mod barrier;
pub(super) mod conflict;
pub(crate) mod formats;
pub(super) mod history;
pub(crate) mod incarnation;
pub(crate) mod joining;
pub(crate) mod lineage;
pub(super) mod placement;
pub(super) mod prefetch;
pub(super) mod quarantine;
pub(super) mod quiescence;
pub(crate) mod recovery;
pub(super) mod refill;
pub(super) mod removal;
pub(super) mod spare_follower;
