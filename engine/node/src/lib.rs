//! Replicated state machines in your own service: thousands of Raft groups over one log.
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
//! let node = Node::builder(1, dir).start(InMemory::<Counter>::default()).await?;
//! node.create(7, [(1, node.address())]).await?; // the members: with more of them, each node makes this call
//! assert_eq!(node.call(7, "abc").await?, 3); // on the disks of a majority, and applied here
//! assert_eq!(node.read(7, |counter| counter.0).await?, 3); // all that was acknowledged anywhere before
//! node.shut_down().await?;
//! # Ok(())
//! # }
//! ```
//! A command whose answer is lost may have taken effect. [`Once`] around a state has it take effect once, however often its session
//! sends it. A session ends with its process: who starts anew has to look first what the last command has done.
//!
//! [`State`] is the short way: the state of a group is in memory, and saved as a whole. A machine that has a store of its own
//! implements [`StateMachine`] with the types in [`machine`]. The [`testkit`] tests both kinds. The rest of the engine is at
//! [`Node::host`]: [`multiraft_engine`] has the details.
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

/// The Rust code of the manual is compiled.
#[cfg(doctest)]
#[doc = include_str!("../../../docs/embedding.md")]
struct Manual;
