//! The real Raft core and its driver over a model disk and network, in memory.
//!
//! A [`scenario`] is a schedule in a text file. The [`search`] draws schedules for the `model` of a group, whose every step
//! the [`judge`] checks, and writes a failing one as a scenario.
#![forbid(unsafe_code)]

pub mod caught;
pub mod handshake;
pub mod judge;
mod model;
pub mod scenario;
pub mod search;
mod stored;
