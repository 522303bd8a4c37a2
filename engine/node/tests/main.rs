//! Tests of the embedded node and the testkit, in one executable.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "a test may stop where it stands"
)]

mod arguments;
mod contract;
mod node;
mod once;
mod recorded;
mod session_rows;
mod support;
mod tasks;
mod testkit;
