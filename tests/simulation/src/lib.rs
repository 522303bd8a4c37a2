//! What judges the engine without a server. It builds in a fraction of the time that a node takes, and most
//! work on the core needs nothing else.
#![forbid(unsafe_code)]

pub mod fuzz;
pub mod linearize;
pub mod log_model;
pub mod sim;

pub use multiraft_judges_scenarios::{caught, scenario};
