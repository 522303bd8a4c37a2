//! Recognises the gRPC statuses that only their message identifies.
//!
//! Each of them shares its code with unrelated errors, and has no metadata. They come from tonic or from earlier releases, so no
//! metadata can be added to them. [`crate::etcd_error`] decodes the errors of etcd's API for the same reason. No other code of
//! this crate decides by the text of a status.

use tonic::{Code, Status, TimeoutExpired};

/// Whether tonic's timer has ended the call, here or at the node. That timer runs in addition to the timeout in
/// [`Client::answer`](crate::Client::answer).
///
/// A connection that closes cancels its calls with the same code, for example when the node refuses the client's certificate.
/// The error's source cannot tell them apart, because a status from the node has none.
pub(crate) fn is_timer_expired(status: &Status) -> bool {
    status.code() == Code::Cancelled && status.message() == TimeoutExpired(()).to_string()
}

/// Whether a node has refused an import because its first request had no group.
///
/// The client sends such a request only for `--bump-revision`, so the node is too old for that option. The code is
/// `INVALID_ARGUMENT`, which other refusals of an import have too.
pub(crate) fn is_import_without_group(status: &Status) -> bool {
    status.message().contains("first part of an import")
}
