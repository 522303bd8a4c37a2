//! Replicated state machines in your own service: thousands of Raft groups that share one write-ahead log on each node.
//!
//! ```
//! use multiraft::{InMemory, Node, State};
//!
//! #[derive(Default)]
//! struct Counter(u64);
//!
//! impl State for Counter {
//!     type Output = u64;
//!
//!     fn apply(&mut self, command: &[u8]) -> u64 {
//!         self.0 += command.len() as u64;
//!         self.0
//!     }
//!     fn save(&self) -> Vec<u8> {
//!         self.0.to_le_bytes().to_vec()
//!     }
//!     fn load(saved: &[u8]) -> Option<Self> {
//!         saved.try_into().map(u64::from_le_bytes).map(Self).ok()
//!     }
//! }
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! # let dir = dir.path();
//! let node = Node::builder(1, dir).start(InMemory::<Counter>::default()).await?; // starts node 1, with its data in `dir`
//! node.create(7, [(1, node.address())]).await?; // creates group 7 with node 1; each listed member must make this call
//! assert_eq!(node.call(7, "abc").await?, 3); // returns once a majority has stored the command and this node has applied it
//! assert_eq!(node.read(7, |counter| counter.0).await?, 3); // a linearizable read
//! node.shut_down().await?;
//! # Ok(())
//! # }
//! ```
//! A command may take effect even though its response is lost, so a retry may apply it twice. To prevent that, wrap the state in
//! [`Once`] and send the commands through a [`Session`]. A session ends with its process. A restarted client must therefore read
//! the state to learn whether its last command took effect.
//!
//! [`State`] is the simple interface: a group's state is in memory, and is saved as a whole. A state machine with its own storage
//! implements [`StateMachine`] with the types in [`machine`]. The [`testkit`] tests both kinds. [`Node::host`] returns the
//! underlying engine, whose lower-level interface [`multiraft_engine`] documents.
#![forbid(unsafe_code)]

mod memory;
mod node;
mod once;
pub mod testkit;

pub use memory::{InMemory, State};
pub use multiraft_engine as engine;
pub use multiraft_engine::state_machine::StateMachine;
pub use multiraft_transport::{Authentication, CertificateFiles, Secret};
pub use node::{Builder, CallError, GroupError, Node, StartError};
pub use once::{MOST_SESSIONS, Once, Session, SessionError, Told};

/// The types that an implementation of [`StateMachine`] needs.
pub mod machine {
    pub use multiraft_engine::block::{Entry, EntryKind};
    pub use multiraft_engine::leading::Leading;
    pub use multiraft_engine::snapshot::{SnapshotIn, SnapshotOut, SnapshotView};
    pub use multiraft_engine::state_machine::{GroupError, Outputs, RestoreError, StateError};
    pub use multiraft_engine::types::{GroupId, Index, Term};
}

/// Compiles the Rust examples of the manual as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/embedding.md")]
struct Manual;
