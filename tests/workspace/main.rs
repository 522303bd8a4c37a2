//! Checks of the source tree, in one executable.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "a test may stop where it stands"
)]

mod layout;
mod peer_protocol;
mod rust_version;
mod security;
