//! What judges the engine and its log without a server. It builds in a fraction of the time that a node takes, and most
//! work on the core needs nothing else.
#![forbid(unsafe_code)]

pub mod corruptions;
pub mod crash_states;
pub mod fuzz;
pub mod linearize;
pub mod log_model;
pub mod sim;

pub use multiraft_judges_scenarios::{caught, scenario};
