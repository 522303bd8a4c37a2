//! The public etcd v3 API: every group is an etcd of its own.
//!
//! A file a service, which only translates: requests are checked and proposed, or read from the machine
//! ([`multiraft_kv`]). What they share is the [`gate`]: which group is meant ([`route`]), waiting for the log or for a
//! confirmed read, who answers, and which error a client is told ([`status`]). [`backend`] is what they ask of the node.

pub mod answer;
pub mod answers;
pub mod auth;
pub mod auto_compaction;
pub mod backend;
mod binding;
pub mod certificate;
pub mod cluster;
pub mod corruption;
pub mod election;
pub mod gate;
#[cfg(test)]
pub(crate) mod group_of_one;
pub mod kv;
pub mod lease;
mod line;
pub mod lock;
pub mod maintenance;
mod outage;
pub mod pages;
pub mod route;
pub mod status;
pub(crate) mod streamed;
pub mod turns;
pub mod watch;

pub use backend::{Backend, BackendError, HeaderInfo};
pub use gate::Gate;

/// The version of etcd whose API this is: clients choose by it what they ask for.
pub const ETCD_VERSION: &str = "3.6.0";
