//! Conversions between the engine's internal types and the forms that must stay compatible with earlier releases.
//!
//! Public types, messages and stored bytes cannot change once they are released. Data that a later release adds must therefore be
//! encoded in one of these *released forms*. This module holds all such conversions, so that the rest of the engine needs only the
//! internal types.
//!
//! The submodules are:
//!
//! | Module | Internal form | Released form |
//! |---|---|---|
//! | [`messages`] | [`Rpc`](crate::raft::rpc::Rpc) | [`Message`](crate::raft::message::Message) |
//! | [`notes`] | Optional fields of a membership | *Notes*: extra records in the member list, which earlier releases skip |
//! | [`history`] | The summary of a log, which peers compare to detect diverged logs | A note |
//! | [`withdrawal`] | The reason why a replica has stopped serving although its data is intact | A fixed text in a `GroupError` |
//! | [`fence`] | The failure of a whole node | An error of the log |
//! | [`names`] | Functions that were renamed internally | Public wrappers with the released names |
//! | [`raft_paths`] | The modules of [`crate::raft::extensions`] | Re-exports directly below [`crate::raft`] |

pub(crate) mod history;
pub(crate) mod messages;
pub(crate) mod notes;
