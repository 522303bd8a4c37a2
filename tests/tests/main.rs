//! Histories of real clusters, power cuts and fuzz regressions, in one executable.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "a test may stop where it stands"
)]

mod cluster;
mod layout;
mod log_memory;
mod power_cuts;
mod regressions;
mod rust_version;
mod surface;
