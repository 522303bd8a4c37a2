//! The `multiraft` program as a library, which a thin `main` calls: the command line, the benchmarks and the offline tools.
//!
//! **The library is internal to the program, and can change in any release.** The running node is the crate `multiraft-server-service`,
//! and its client is `multiraft-server-client`.

#![forbid(unsafe_code)]

mod bench;
mod certs;
mod cli;
mod dev;
mod drop_in;
mod key_client;
mod log_files;
mod log_repair;
mod log_tool;
pub mod program;
mod serve;
pub mod stop;

/// The release number, with the commit if `build.rs` has found one.
const VERSION: &str = env!("PROGRAM_VERSION");
