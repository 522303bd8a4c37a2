//! Tests for your own [`StateMachine`](crate::StateMachine).
//!
//! A machine that breaks a rule of the trait works for weeks, until a restart, a snapshot or a slow node makes replicas differ.
//! [`check_state_machine`] tries each rule on one machine. [`simulate`] runs a whole cluster of them through faults.

mod check;
mod cluster;
mod oracle;
mod process;
mod recorder;
mod simulation;

pub use check::check_state_machine;
#[doc(hidden)]
pub use process::Process;
pub use simulation::{Failure, Report, Rule, Simulation, simulate};
