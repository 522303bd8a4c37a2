//! What judges the engine and its log without a server. It builds in a fraction of the time that a node takes, and most
//! work on the core needs nothing else.
#![forbid(unsafe_code)]

pub mod caught;
pub mod corruptions;
pub mod crash_states;
pub mod fuzz;
mod handshake;
pub mod linearize;
pub mod log_model;
pub mod scenario;
pub mod sim;
