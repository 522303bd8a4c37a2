//! Scenarios, simulations and damaged logs, in one executable.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "a test may stop where it stands"
)]

mod fuzzing;
mod log_damage;
mod scenarios;
mod simulation;
