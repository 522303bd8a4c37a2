//! Checks of the log under crashes, corruption, power cuts and random histories. They need no server.
#![forbid(unsafe_code)]

pub mod corruptions;
pub mod crash_states;
#[allow(clippy::unwrap_used, reason = "a panic is the finding")]
pub mod histories;
pub mod power_cuts;
