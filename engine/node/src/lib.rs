//! Replicated state machines in your own service: thousands of Raft groups that share one write-ahead log on each node.
//!
//! The reference starts at [`Node`]. Your state implements [`State`] if it is in memory, or [`StateMachine`] if it has its own storage.
//! The [`testkit`] tests both kinds.
//!
//! Client sessions make a retried command take effect at most once. [`Once`] is the wrapper that adds sessions to a [`State`], and
//! [`apply_once`] adds them to a [`StateMachine`]. Both return a [`Told`], which is the response to the client: the command's output, a new
//! session's id, or the reason why there is no output. [`MOST_SESSIONS`] is the maximum number of sessions in a group.
//!
// The file is a link to `docs/embedding.md`, so that a package includes it.
#![doc = include_str!("../guide.md")]
#![forbid(unsafe_code)]

mod builder;
pub mod engine;
mod entries;
pub mod error;
mod events;
mod groups;
mod members;
mod memory;
mod node;
mod session;
mod status;
pub mod testkit;

pub use builder::{Builder, StartError};
#[doc(no_inline)]
pub use bytes::Bytes;
pub use events::{Event, Events};
pub use groups::GroupError;
pub use memory::{InMemory, State};
pub use multiraft_engine::raft::membership::MemberRole;
pub use multiraft_engine::state_machine::StateMachine;
pub use multiraft_engine::types::NodeId;
pub use multiraft_transport::{Authentication, CertificateFiles, PemFile, Secret};
pub use node::{CallError, Node};
pub use session::{MOST_SESSIONS, Once, Session, SessionError, SessionStore, Told, apply_once};
pub use status::{Member, Status};

/// The settings that [`Builder::configure`] and [`Builder::configure_log`] change.
pub mod settings {
    pub use multiraft_engine::config::Config;
    pub use multiraft_engine::raft::progress::Window;
    pub use multiraft_engine::raft::read_index::ReadMode;
    pub use multiraft_engine::raft::{CommitNotice, Joins, Limits, OnRemoval};
    pub use multiraft_logdb::{Compression, Options as LogOptions, Writes};
}

/// The types that an implementation of [`StateMachine`] needs.
pub mod machine {
    pub use multiraft_engine::block::{Entry, EntryKind};
    pub use multiraft_engine::leading::Leading;
    pub use multiraft_engine::snapshot::{SnapshotIn, SnapshotOut, SnapshotView};
    pub use multiraft_engine::state_machine::{
        GroupError, Outputs, RestoreError, StateError, Withdrawal,
    };
    pub use multiraft_engine::types::{GroupId, Index, Term};
}
