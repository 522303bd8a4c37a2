//! A running multiraft node.

#![forbid(unsafe_code)]

pub mod access;
pub mod admission;
pub mod api;
pub mod config;
pub mod groups;
mod net;
pub mod node;
pub mod telemetry;
