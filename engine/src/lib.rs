//! The engine of multiraft: a Raft core, an event loop (a *shard*) that drives many groups, and the host that runs shards on
//! threads.
//!
//! ```text
//! Host::propose ─▶ inbox ─▶ Shard::turn ─▶ write (Log) ─▶ send (Transport) ─▶ apply (StateMachine)
//!                    ▲                        │ durable and applied positions    │
//!                    └────────────────────────┴──────────────────────────────────┘
//! ```
//! The engine keeps three invariants:
//! - A message that promises something, such as a vote or a stored entry, is sent only when that is durable.
//! - A leader counts only the durable part of its own log towards a quorum.
//! - An entry is applied only when it is committed, and durable on this node.
//!
//! The modules for each task are:
//!
//! | To | Read |
//! |---|---|
//! | Run groups, propose commands and read | [`host`], [`config`], [`error`], [`events`] |
//! | Implement a state machine | [`state_machine`], [`snapshot`] |
//! | Supply a log or a transport | [`traits`], [`block`], [`types`] |
//! | Study the algorithm | [`raft`] for one group, then [`shard`] for the loop over many |
//!
//! This crate is internal, and promises no stable API. The crate `multiraft` assembles it with a log and a transport, for embedding.
#![forbid(unsafe_code)]

pub mod apply;
pub mod backoff;
pub mod block;
pub mod budget;
pub mod config;
pub mod description;
pub mod enrolment;
pub mod error;
pub mod events;
pub mod host;
mod interner;
pub mod leading;
pub mod mailbox;
pub mod meetings;
pub mod metrics;
mod migrate;
pub mod outage;
pub mod prefetch;
pub mod raft;
pub mod shard;
pub mod shortage;
mod small_queue;
pub mod snapshot;
pub mod space;
pub mod start;
pub mod state_machine;
pub mod task_queue;
pub mod traits;
pub mod types;
mod withdrawal;
