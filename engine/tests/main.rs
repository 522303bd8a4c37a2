//! Tests of the Raft core and its encodings, in one executable.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "a test may stop where it stands"
)]

mod barrier;
mod encodings;
mod extremes;
mod liveness;
mod replica;
mod restore;
