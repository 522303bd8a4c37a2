//! Conversions between the engine's internal types and the forms that earlier releases have fixed.
//!
//! Each release freezes its public types, its messages and its stored bytes. Data that a later release adds must fit into one of
//! those forms. This module holds all such conversions, so that the rest of the engine has one type for each meaning.
//!
//! | Module | Internal form | Released form |
//! |---|---|---|
//! | [`messages`] | [`Rpc`](crate::raft::rpc::Rpc) | [`Message`](crate::raft::message::Message) |
//! | [`notes`] | Optional facts about a replica | Duplicate member records in an encoded membership |
//! | [`history`] | A replica's lineage and commit index | One of those notes |
//! | [`withdrawal`] | The reason for which an intact replica does not serve | A fixed text in a `GroupError` |
//! | [`raft_paths`] | The modules of [`crate::raft::extensions`] | Their paths directly below [`crate::raft`] |

pub(crate) mod history;
pub(crate) mod messages;
pub(crate) mod notes;
pub(crate) mod raft_paths;
pub(crate) mod withdrawal;
