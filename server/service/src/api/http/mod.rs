//! The HTTP endpoints that a node serves beside its gRPC services: health checks, metrics, and the web console's JSON calls.

pub mod health;
pub(crate) mod json;
pub mod metrics;
