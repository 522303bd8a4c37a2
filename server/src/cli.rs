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
mod aliases;
mod backup;
mod certs_args;
mod client_args;
pub(crate) mod cluster;
mod config;
mod consent;
mod dev_args;
mod documentation;
mod etcdctl;
mod export_file;
mod failure;
pub(crate) mod group;
mod kv;
mod log_args;
mod logging;
pub(crate) mod node;
mod output;
pub(crate) mod parsers;
mod progress;
mod record_text;
mod status_commands;
mod status_table;
mod store;
pub(crate) mod table;
pub(crate) mod tree;
pub(crate) mod wrap;

pub(crate) use certs_args::{CertsSubcommand, NodeOrSeatArgs};
pub use certs_args::{ClientCertArgs, InitCertsArgs, RevokeArgs};
pub use client_args::{ConnectionArgs, NodeArgs};
pub use cluster::top::TopArgs;
pub use dev_args::{DevArgs, RAFT_PORT_OFFSET};
pub use failure::Failure;
pub use group::group_args::{
    CreateArgs, DeleteArgs, GroupListArgs, GroupStatusArgs, JoinArgs, LeaveArgs, RenameArgs,
};
pub use group::operator_args::{
    AddArgs, ExportArgs, ImportArgs, MemberArgs, RecoverArgs, ReplicaArgs, RoleName, TransferArgs,
};
pub use group::source_args::SourceArgs;
pub use kv::KvCommand;
pub use kv::kv_args::{DelArgs, GetArgs, KeyArgs, KeyCompactArgs, KeyWatchArgs, PutArgs, TxnArgs};
pub use log_args::{LogArgs, LogCommand, LogDirArgs, LogDumpArgs, Quarantine, RepairArgs};
pub use logging::{Logging, start_logging};
pub use multiraft_server_bench::args::{
    AppendBenchArgs, BenchArgs, BenchCommand, BenchLogArgs, BenchPlaceArgs, CompactBenchArgs,
    GroupsBenchArgs, GroupsCommand, GroupsWorkload, LoadArgs, LoadBenchArgs, LogWorkload,
    ReadBenchArgs, RecoverBenchArgs, Variant, WritesArg,
};
pub use multiraft_server_client::ANSWER_BYTES;
pub use multiraft_server_client::event::{EventText, Tone, describe};
pub use multiraft_server_client::text::escape;
pub use multiraft_server_service::config::args::{
    LogFormat, LoggingArgs, SegmentArgs, ServeArgs, SnapshotArgs,
};
pub use multiraft_server_service::config::tls_args::{PeerArgs, TlsArgs};
pub use node::event_line::{coloured_line, plain_line};
pub use node::node_args::{DrainArgs, NodeStatusArgs};
pub use output::{json_line, print_line, printable};
pub(crate) use output::{print_message, print_note};
pub(crate) use progress::WaitArgs;
pub use status_table::{node_table, summary_table};
pub use tree::ConfigCommand;

pub use crate::compat::certs_command::{CertsArgs, CertsCommand, NodeCertArgs};
pub use crate::compat::command_line::{
    Cli, ClientCommand, ClusterCommand, Command, DecommissionArgs, GroupCommand, NodeCommand,
    WatchArgs, run_client,
};
pub use crate::compat::new_member::NewMember;

#[cfg(test)]
mod tests;
