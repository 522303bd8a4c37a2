//! Defines the command line of the `multiraft` program, and runs the subcommands that act as clients of a node.
//!
//! `tree.rs` lists the top-level subcommands. `backup`, `cluster`, `group`, `kv` and `node` each have a folder.
//!
//! Invariants:
//! - The exit code is 0 for success, 1 for a failure, and 2 for an invalid command line or configuration.
//! - Results go to standard output. Errors and advice go to standard error.
//! - A closed pipe ends the output without an error message.
//! - Text from a node is escaped before it is printed.

mod advice;
mod backup;
mod certs_args;
mod client_args;
mod cluster;
mod config;
mod consent;
mod dev_args;
mod documentation;
mod etcdctl;
mod export_file;
mod failure;
mod group;
mod kv;
mod log_args;
mod logging;
mod node;
mod output;
mod parsers;
mod progress;
mod record_text;
mod status_commands;
mod status_table;
mod store;
pub(crate) mod table;
pub(crate) mod tree;
pub(crate) mod wrap;

pub(crate) use certs_args::{
    CertsSubcommand, ClientCertArgs, InitCertsArgs, NodeCertArgs, RevokeArgs,
};
pub(crate) use client_args::{ConnectionArgs, NodeArgs};
use cluster::top::TopArgs;
pub(crate) use dev_args::{DevArgs, RAFT_PORT_OFFSET};
pub(crate) use failure::Failure;
use group::group_args::{GroupStatusArgs, JoinArgs, LeaveArgs};
use group::operator_args::{
    AddArgs, ExportArgs, ImportArgs, MemberArgs, RecoverArgs, ReplicaArgs, TransferArgs,
};
use group::source_args::SourceArgs;
use kv::KvCommand;
use kv::kv_args::{DelArgs, GetArgs, KeyArgs, KeyCompactArgs, KeyWatchArgs, PutArgs, TxnArgs};
pub(crate) use log_args::{LogArgs, LogCommand, LogDirArgs, LogDumpArgs, Quarantine, RepairArgs};
pub(crate) use logging::{Logging, start_logging};
pub(crate) use multiraft_server_client::text::escape;
pub(crate) use node::event_line::{coloured_line, plain_line};
use node::node_args::{DrainArgs, NodeStatusArgs};
pub(crate) use output::{print_line, print_message, print_note};
pub(crate) use status_table::{node_table, summary_table};

#[cfg(test)]
mod tests;
