//! The arguments of `multiraft certs`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use multiraft_server_service::config::CLUSTER_ID;

use super::parsers::{parse_file_name, parse_host_name};

/// The arguments of `multiraft certs`.
#[derive(Debug, Clone, Args)]
#[command(
    long_about = "Makes certificates for nodes and clients, for a start. Whoever has an authority of his own signs them with \
        that: a node's certificate for the others has the URI multiraft://CLUSTER/node/NODE among its alternative names, and \
        is for servers and for clients.",
    after_help = "Examples:\n  \
    multiraft certs init                                       the authorities of a new cluster\n  \
    multiraft certs node --node 1 --host one.example           for each node; it prints the flags of `serve`\n  \
    multiraft certs client --name multiraft-operator           for whoever commands the nodes\n  \
    multiraft certs client --name shop --host orders.localhost for a program that may use one group\n\n\
    The files ca.key and peer-ca.key can let anybody in: keep them where no node is."
)]
pub struct CertsArgs {
    /// What to make.
    #[command(subcommand)]
    pub command: CertsCommand,
}

/// What `multiraft certs` makes.
#[derive(Debug, Clone, Subcommand)]
pub enum CertsCommand {
    /// Makes a cluster's authorities: one for its clients, one for its nodes among each other.
    Init(InitCertsArgs),
    /// Makes a node's certificates: one for its clients, one for the other nodes.
    Node(NodeCertArgs),
    /// Makes a client's certificate.
    Client(ClientCertArgs),
    /// Adds certificates to the revocation lists of their authorities. Without any it makes empty lists, for a start.
    Revoke(RevokeArgs),
}

/// The arguments of `multiraft certs revoke`.
#[derive(Debug, Clone, Args)]
pub struct RevokeArgs {
    /// The directory of `certs init`. Lists of other authorities stay for as long as those are in its ca.pem or peer-ca.pem.
    #[arg(long, value_name = "DIR", default_value = "certs")]
    pub dir: PathBuf,
    /// Files of certificates, such as certs/client-shop.pem.
    pub certificates: Vec<PathBuf>,
}

/// The arguments of `multiraft certs init`.
#[derive(Debug, Clone, Args)]
pub struct InitCertsArgs {
    /// The directory of the new files.
    #[arg(long, value_name = "DIR", default_value = "certs")]
    pub dir: PathBuf,
    /// The cluster's id, as in `serve --cluster-id`. Its nodes' certificates are worth nothing in another one.
    #[arg(long, value_name = "ID", default_value_t = CLUSTER_ID)]
    pub cluster: u64,
}

/// The arguments of `multiraft certs node`.
#[derive(Debug, Clone, Args)]
pub struct NodeCertArgs {
    /// The directory of `certs init`.
    #[arg(long, value_name = "DIR", default_value = "certs")]
    pub dir: PathBuf,
    /// The node's id.
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u32).range(1..))]
    pub node: u32,
    /// A name or an address by which clients reach the node. Several may be given; localhost, 127.0.0.1 and the names below
    /// localhost are always among them.
    #[arg(long, value_name = "HOST", value_delimiter = ',', value_parser = parse_host_name)]
    pub host: Vec<String>,
    /// How long the certificates are good. A node takes new ones without a restart.
    #[arg(long, value_name = "DAYS", default_value_t = 365,
        value_parser = clap::value_parser!(u16).range(1..))]
    pub days: u16,
}

/// The arguments of `multiraft certs client`.
#[derive(Debug, Clone, Args)]
pub struct ClientCertArgs {
    /// The directory of `certs init`.
    #[arg(long, value_name = "DIR", default_value = "certs")]
    pub dir: PathBuf,
    /// Who the client is: its user in the groups, or an operator of the nodes (`serve --operator`).
    #[arg(long, value_name = "NAME", value_parser = parse_file_name)]
    pub name: String,
    /// The host name of a group, such as orders.localhost: the certificate opens this group and nothing else.
    #[arg(long, value_name = "HOST", value_delimiter = ',', value_parser = parse_host_name)]
    pub host: Vec<String>,
    /// How long the certificate is good.
    #[arg(long, value_name = "DAYS", default_value_t = 365,
        value_parser = clap::value_parser!(u16).range(1..))]
    pub days: u16,
}
