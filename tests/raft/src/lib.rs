//! The real Raft core and its driver over a model disk and network, in memory.
//!
//! A [`scenario`] is a schedule in a text file. The [`search`] draws schedules for the `model` of a group, whose every step
//! the [`judge`] checks, and writes a failing one as a scenario.
//!
//! A script steps bare cores, and the search steps shards. Both use the disk of `stored` and the messages in flight of `network`.
#![forbid(unsafe_code)]

pub mod caught;
pub mod handshake;
pub mod judge;
mod model;
mod network;
pub mod scenario;
pub mod search;
mod stored;
