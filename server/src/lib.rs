//! The `multiraft` program as a library, which a thin `main` calls: the command line, the benchmarks and the offline tools.
//!
//! The running node is the crate `multiraft-server-service`, and its client is `multiraft-server-client`.

#![forbid(unsafe_code)]

pub mod bench;
pub mod certs;
pub mod cli;
mod compat;
pub mod dev;
mod drop_in;
mod key_client;
mod log_files;
pub mod log_repair;
pub mod log_tool;
pub mod program;
pub mod serve;
pub mod stop;

pub use compat::*;

/// The release number, with the commit if `build.rs` has found one.
const VERSION: &str = env!("PROGRAM_VERSION");
