//! What the fuzzers run: a function of bytes for each target, that panics when something is wrong.
//!
//! They are here, and not beside libFuzzer, so that `cargo test` replays with them what was found.
#![forbid(unsafe_code)]
#![allow(
    clippy::missing_panics_doc,
    clippy::unwrap_used,
    reason = "a panic is the finding"
)]

#[cfg(feature = "server")]
mod backup;
mod bytes;
#[cfg(feature = "server")]
mod config;
#[cfg(feature = "server")]
mod gateway;
mod handshake;
#[cfg(feature = "server")]
mod kv;
mod snapshots;

pub use multiraft_judges::fuzz::{Target, raft_input, raft_search, raft_step, random_input};
pub use multiraft_tests_storage::histories::{log_image, logdb_ops, logdb_recover};

#[cfg(feature = "server")]
pub use self::backup::{backup_bucket, backup_seeds};
pub use self::bytes::{message_decode, wire_frame};
#[cfg(feature = "server")]
pub use self::config::config_file;
#[cfg(feature = "server")]
pub use self::gateway::{gateway_json, gateway_seeds};
pub use self::handshake::{handshake, handshake_seeds};
#[cfg(feature = "server")]
pub use self::kv::{kv_ops, kv_seeds};
pub use self::snapshots::{snapshot_chunks, transfer_bytes};

/// All of them, by name.
pub const TARGETS: &[(&str, Target)] = &[
    ("raft_search", raft_search),
    ("raft_step", raft_step),
    ("raft_input", raft_input),
    ("handshake", handshake),
    ("wire_frame", wire_frame),
    ("message_decode", message_decode),
    ("logdb_recover", logdb_recover),
    ("logdb_ops", logdb_ops),
    ("snapshot_chunks", snapshot_chunks),
    #[cfg(feature = "server")]
    ("kv_ops", kv_ops),
    #[cfg(feature = "server")]
    ("config_file", config_file),
    #[cfg(feature = "server")]
    ("gateway_json", gateway_json),
    #[cfg(feature = "server")]
    ("backup_bucket", backup_bucket),
];
