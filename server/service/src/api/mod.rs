//! The gRPC services and HTTP pages.
//!
//! A handler decodes a request, calls one operation or the `Gate`, and encodes the result. The gate is the path to a group's log
//! and state, and applies the access and admission checks.

pub mod admin;
pub mod console;
mod directory;
pub mod etcd;
pub(crate) mod guard;
pub mod http;
pub mod node;
pub(crate) mod router;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

type Reply<T> = Result<tonic::Response<T>, tonic::Status>;

/// Returns how long a call may wait for other nodes.
///
/// `patience` is slightly less than the timeout that the client has sent. A default applies if it has sent none.
fn call_timeout<T>(request: &tonic::Request<T>) -> std::time::Duration {
    crate::groups::convert::patience(request.metadata())
        .unwrap_or(crate::operations::OPERATION_TIMEOUT)
}
