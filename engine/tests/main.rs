//! Tests of the Raft core and its encodings, in one executable.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "a test may stop where it stands"
)]

mod encodings;
mod extremes;
mod liveness;
mod newcomers;
mod replica;
mod restore;
