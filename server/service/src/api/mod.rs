//! The gRPC services and HTTP pages. A handler translates a request, calls a group or the host, and translates the result.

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
