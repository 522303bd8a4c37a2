//! Measurements of calls and of the process.

pub mod calls;
pub(crate) mod cgroup;
pub(crate) mod counts;
#[doc(hidden)]
pub mod log_queue;
pub(crate) mod process;
pub mod traces;
