//! Damaged logs, random histories and power cuts, in one executable.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "a test may stop where it stands"
)]

mod histories;
mod log_damage;
mod log_memory;
mod power_cuts;
