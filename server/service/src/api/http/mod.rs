//! The HTTP pages beside the gRPC services.

pub mod health;
pub(crate) mod json;
pub mod metrics;
