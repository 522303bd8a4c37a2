//! Tests that load the whole machine. They have an executable of their own, so that no other test runs beside them.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "a test may stop where it stands"
)]

mod allocations;
mod bench;

/// A test that other load would disturb holds this for writing, and all others for reading.
static MACHINE: tokio::sync::RwLock<()> = tokio::sync::RwLock::const_new(());
