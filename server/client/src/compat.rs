//! Converts the error responses of released nodes to typed facts.
//!
//! Each of these errors shares its status code with unrelated errors, and has no metadata, so this module reads the message text.
//! A new cause gets a code or metadata, never a text.
//!
//! No other module of this crate decides by the text of a node's error. [`crate::etcd_error`] decodes etcd's errors.

use tonic::{Code, Status, TimeoutExpired};

/// Whether tonic's own timeout has ended the call, in this client or at the node. That timeout applies in addition to the one in
/// [`Client::answer`](crate::Client::answer).
///
/// A closed connection cancels its calls with the same code, for example when the node refuses the client's certificate.
/// `Error::source` cannot distinguish the two cases, because a status that the node has sent has no source.
pub(crate) fn is_timer_expired(status: &Status) -> bool {
    status.code() == Code::Cancelled && status.message() == TimeoutExpired(()).to_string()
}

/// Whether a node has refused an import because its first request had no group.
///
/// The client sends such a request only for `--bump-revision`, so this error means that the node is too old for that option. Its
/// code, `INVALID_ARGUMENT`, is also used for other import errors.
pub(crate) fn is_import_without_group(status: &Status) -> bool {
    status.message().contains("first part of an import")
}
