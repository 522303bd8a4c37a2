//! Measurements of calls and of the process.

pub mod calls;
pub(crate) mod counts;
pub(crate) mod process;
pub mod traces;
