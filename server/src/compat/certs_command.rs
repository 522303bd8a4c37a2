//! Keeps the argument types of `multiraft certs` that are part of the released API, and converts them to the current types.
//!
//! The only difference is that the released types lack `--seat`. A machine gets a new node id with each new disk, but keeps its
//! *seat* number: seat 3 has the ids 3, 10003, 20003 and so on. The certificate of a seat is valid for all those ids.

use std::path::PathBuf;

use clap::{Args, Subcommand, value_parser};

use crate::cli::parsers::parse_host_name;
use crate::cli::{
    CertsSubcommand, ClientCertArgs, Failure, InitCertsArgs, NodeOrSeatArgs, RevokeArgs,
};

/// The arguments of `multiraft certs`.
#[derive(Debug, Clone, Args)]
pub struct CertsArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: CertsCommand,
}

/// The subcommands of `multiraft certs`.
#[derive(Debug, Clone, Subcommand)]
pub enum CertsCommand {
    /// Create a cluster's two CAs, one for clients and one for peers.
    Init(InitCertsArgs),
    /// Issue a node's two certificates, one for the API and one for peers.
    Node(NodeCertArgs),
    /// Issue a client certificate.
    Client(ClientCertArgs),
    /// Add certificates to the CRLs of their CAs.
    ///
    /// Without certificates, the subcommand creates the initial, empty CRLs.
    Revoke(RevokeArgs),
}

/// The arguments of `multiraft certs node`.
#[derive(Debug, Clone, Args)]
pub struct NodeCertArgs {
    /// The directory that `certs init` created.
    #[arg(long, default_value = "certs")]
    pub dir: PathBuf,
    /// The id of the node.
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    pub node: u32,
    /// The host names or addresses that clients use to reach the node, separated by commas.
    #[arg(long, value_delimiter = ',', value_parser = parse_host_name)]
    pub host: Vec<String>,
    /// The validity period of the certificates.
    #[arg(long, default_value_t = 365, value_parser = value_parser!(u16).range(1..))]
    pub days: u16,
}

/// Runs a subcommand of `multiraft certs`.
pub fn run(command: &CertsCommand) -> Result<(), Failure> {
    let subcommand = match command.clone() {
        CertsCommand::Init(args) => CertsSubcommand::Init(args),
        CertsCommand::Node(args) => CertsSubcommand::Node(NodeOrSeatArgs {
            dir: args.dir,
            node: Some(args.node),
            seat: None,
            host: args.host,
            days: args.days,
        }),
        CertsCommand::Client(args) => CertsSubcommand::Client(args),
        CertsCommand::Revoke(args) => CertsSubcommand::Revoke(args),
    };
    subcommand.run()
}
