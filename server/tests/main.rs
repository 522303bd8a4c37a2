//! Tests of the `multiraft` program, in one executable: linking and the support code are paid for once.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "a test may stop where it stands"
)]

mod auth;
mod blocked_log;
mod broken_link;
mod clients;
mod commands;
mod console;
mod control_plane;
mod controller;
mod corruption;
mod damaged_snapshot;
mod defaults;
mod dev;
mod directory_verbs;
mod doubt;
mod etcd_clients;
mod etcd_members;
mod events;
mod faulty_disk;
mod full_disk;
mod golden;
mod hostile;
mod isolation;
mod kill;
mod kubernetes;
mod life;
mod log_repair;
mod membership;
mod memory;
mod moving;
mod names;
mod neighbours;
mod node_api;
mod operate;
mod operations;
mod peers;
mod requests;
mod serving;
mod settings;
mod slow_link;
mod support;
mod tenants;
mod tls;
mod volumes;
mod watch;
mod watch_progress;

/// A node allocates three segments when it starts.
const SEGMENT_SIZE: Option<&str> = Some("1MiB");
