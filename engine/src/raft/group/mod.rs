//! The methods of [`Group`](super::Group) that belong to no single rule of Raft.
//!
//! The submodules are:
//!
//! | File | Subject |
//! |---|---|
//! | `restore.rs` | The creation of a replica from its stored state |
//! | `step_down.rs` | The return to the role of a follower |
//! | `send.rs` | The queues for outgoing messages |
//! | `accessors.rs` | The getters and setters for the code that drives the replica |

mod accessors;
mod restore;
mod send;
mod step_down;
