//! Conversions between the engine's internal types and the forms that must stay compatible with earlier releases.
//!
//! Each release freezes its public types, its messages and its stored bytes. Data that a later release adds must fit into one of
//! those forms. This module holds all such conversions, so that the rest of the engine has one type for each meaning.
//!
//! The submodules are:
//!
//! | Module | Internal form | Released form |
//! |---|---|---|
//! | [`messages`] | [`Rpc`](crate::raft::rpc::Rpc) | [`Message`](crate::raft::message::Message) |
//! | [`notes`] | Optional fields of a membership (*notes*) | Extra records in the member list, which earlier releases skip |
//! | [`history`] | The summary of a log, with which peers detect diverged copies of a group | One of those notes |
//! | [`withdrawal`] | The reason why an undamaged replica has stopped serving | A fixed text in a `GroupError` |
//! | [`names`] | Crate-private functions with the usual Raft terms | Wrappers with the released names |
//! | [`raft_paths`] | The modules of [`crate::raft::extensions`] | Re-exports directly below [`crate::raft`] |

pub(crate) mod history;
pub(crate) mod messages;
pub(crate) mod names;
pub(crate) mod notes;
pub(crate) mod raft_paths;
pub(crate) mod withdrawal;
