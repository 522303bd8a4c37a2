//! A client for multiraft nodes. It parses no command line and prints nothing.
//!
//! [`Client`] is a connection to one node, and [`Failover`] tries several. [`groups`] has the procedures that take more than one
//! call. They return their results, and pass each non-fatal failure to [`Options::on_warning`]. [`cluster`] has the calls and
//! procedures for a cluster with a directory, which is the Raft group that stores the records of all nodes and groups.
//!
//! Error messages name the flags of the `multiraft` program, which correspond to the fields of [`Options`].
//!
//! The items that this documentation hides are steps of that program's commands. They promise no stable API.

#![forbid(unsafe_code)]

pub mod address;
mod client;
pub mod cluster;
mod dial;
mod error;
#[doc(hidden)]
pub mod etcd_error;
pub mod event;
#[doc(hidden)]
pub mod export;
mod failover;
mod group_ref;
pub mod groups;
#[doc(hidden)]
pub mod import;
mod options;
pub mod refusal;
mod survey;
pub mod text;
pub mod tls;

pub use client::{ANSWER_BYTES, Channel, Client, NODE_METADATA, NOT_ENROLLED};
pub use dial::dial;
pub use error::{Error, Warning};
pub use failover::Failover;
pub use group_ref::{GROUP_METADATA, GroupRef};
pub use options::Options;
pub use survey::Survey;
