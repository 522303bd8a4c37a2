//! The node's telemetry: metrics and traces of gRPC calls, the resource usage of the process, and the queue for log output.

pub mod calls;
pub(crate) mod cgroup;
pub(crate) mod counts;
pub mod log_queue;
pub(crate) mod process;
pub mod traces;
