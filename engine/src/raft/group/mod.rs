//! The methods of [`Group`](super::Group) that belong to no single rule of Raft.
//!
//! | Part | Subject |
//! |---|---|
//! | `restore.rs` | The start from the stored state |
//! | `step_down.rs` | The return to the role of a follower |
//! | `send.rs` | The queues for outgoing messages |
//! | `accessors.rs` | The values that the caller sets and reads |

mod accessors;
mod restore;
mod send;
mod step_down;
