//! The gRPC services and HTTP pages that a node offers to clients and operators.
//!
//! A handler decodes a request, passes it on, and encodes the result. Administrative calls go to `crate::operations`. Calls of
//! etcd's API go to the `Gate`, which checks permissions and limits before it accesses a group's log and state.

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
/// The limit is 95 % of the client's timeout, so that an error still reaches the client. A default applies if the client sets
/// no timeout.
fn call_timeout<T>(request: &tonic::Request<T>) -> std::time::Duration {
    crate::groups::convert::patience(request.metadata())
        .unwrap_or(crate::operations::OPERATION_TIMEOUT)
}
