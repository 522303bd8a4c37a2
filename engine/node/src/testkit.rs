//! Tests for your own [`StateMachine`](crate::StateMachine).
//!
//! A state machine that violates a rule of the trait can work for weeks, until a restart, a snapshot or a slow node
//! makes replicas diverge. [`check_state_machine`] tests each rule on the state machine alone, without a cluster.
//! [`check_failing_command`] tests the rules after an error or a panic. [`simulate`] runs a whole cluster with injected faults.

mod check;
mod cluster;
mod oracle;
mod process;
mod recorder;
mod simulation;

pub use check::{check_failing_command, check_state_machine};
#[doc(hidden)]
pub use process::Process;
pub use simulation::{Failure, Report, Rule, Simulation, simulate};
