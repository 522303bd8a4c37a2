//! The HTTP pages beside the gRPC services.

pub mod health;
pub mod metrics;
