//! The arguments of `multiraft certs`, which creates a cluster's CAs, and issues and revokes certificates.
//!
//! A node's certificate is issued for one node id, or for *seats*. A seat is a machine's permanent number. The machine gets a new
//! node id with each new disk, and the certificate of its seat is valid for all those ids.
//!
//! The doc comments on the subcommands and flags are the text of `--help`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use multiraft_server_service::config::CLUSTER_ID;
use multiraft_transport::credentials::SEAT_STRIDE;

use super::parsers::{parse_file_name, parse_host_name};

/// Upper bound for the seats in one certificate. A larger certificate would approach the size limit of a TLS handshake.
const MAX_SEATS: u32 = 1000;

/// The subcommands of `multiraft certs`.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:\n  \
    multiraft certs init                                       creates the CAs of a new cluster\n  \
    multiraft certs node --node 1 --host one.example           for each node; prints its `serve` flags\n  \
    multiraft certs client --name multiraft-operator           for an operator\n  \
    multiraft certs client --name shop --host orders.localhost for a client of one group\n\n\
    Anyone with ca.key or peer-ca.key can issue any certificate. Do not store these files on a node.")]
pub(crate) enum CertsSubcommand {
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

/// The arguments of `multiraft certs revoke`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RevokeArgs {
    /// The directory that `certs init` created.
    ///
    /// The revocation list (CRL) of another CA is kept as long as that CA is in the directory's ca.pem or peer-ca.pem.
    #[arg(long, value_name = "DIR", default_value = "certs")]
    pub dir: PathBuf,
    /// The certificate files to revoke, such as certs/client-shop.pem.
    pub certificates: Vec<PathBuf>,
}

/// The arguments of `multiraft certs init`.
#[derive(Debug, Clone, Args)]
pub(crate) struct InitCertsArgs {
    /// The directory for the new files.
    #[arg(long, value_name = "DIR", default_value = "certs")]
    pub dir: PathBuf,
    /// The id of the cluster, as in `serve --cluster-id`.
    ///
    /// The nodes' certificates are valid only in this cluster.
    #[arg(long, value_name = "ID", default_value_t = CLUSTER_ID)]
    pub cluster: u64,
}

/// The arguments of `multiraft certs node`.
#[derive(Debug, Args)]
pub(crate) struct NodeCertArgs {
    /// The directory that `certs init` created.
    #[arg(long, value_name = "DIR", default_value = "certs")]
    pub dir: PathBuf,
    /// The id of the node.
    #[arg(long, value_name = "ID", required_unless_present = "seat", value_parser = clap::value_parser!(u32).range(1..))]
    pub node: Option<u32>,
    /// The number of a seat, or a range such as 1-30, instead of --node.
    ///
    /// A seat is a machine's fixed number, under which each new disk gets a new node id. The peer certificate is valid for all node
    /// ids of the seat. Seat 3 has the ids 3, 10003, 20003 and so on. The nodes of a range share their certificates, so a single
    /// one cannot be revoked.
    #[arg(long, value_name = "SEAT", conflicts_with = "node", value_parser = parse_seats)]
    pub seat: Option<(u32, u32)>,
    /// The host names or addresses that clients use to reach the node, separated by commas.
    ///
    /// The certificate always includes localhost, 127.0.0.1 and the names below localhost.
    #[arg(long, value_name = "HOST", value_delimiter = ',', value_parser = parse_host_name)]
    pub host: Vec<String>,
    /// The validity period of the certificates.
    ///
    /// A node loads new certificates without a restart.
    #[arg(long, value_name = "DAYS", default_value_t = 365,
        value_parser = clap::value_parser!(u16).range(1..))]
    pub days: u16,
}

/// The arguments of `multiraft certs client`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ClientCertArgs {
    /// The directory that `certs init` created.
    #[arg(long, value_name = "DIR", default_value = "certs")]
    pub dir: PathBuf,
    /// The name of the client.
    ///
    /// It is the etcd user name in a group, and selects the role on a node (`serve --operator`, `--writer`, `--reader`).
    #[arg(long, value_name = "NAME", value_parser = parse_file_name)]
    pub name: String,
    /// The host name of a group, such as orders.localhost.
    ///
    /// The certificate grants access to this group only.
    #[arg(long, value_name = "HOST", value_delimiter = ',', value_parser = parse_host_name)]
    pub host: Vec<String>,
    /// The validity period of the certificate.
    #[arg(long, value_name = "DAYS", default_value_t = 365,
        value_parser = clap::value_parser!(u16).range(1..))]
    pub days: u16,
}

/// Parses one seat, or a range such as `1-30`. Returns the first and the last seat.
fn parse_seats(text: &str) -> Result<(u32, u32), String> {
    // The node ids of one seat are `SEAT_STRIDE` apart, so seat numbers must be below that value.
    let seat = |text: &str| match text.parse() {
        Ok(seat @ 1..SEAT_STRIDE) => Ok(seat),
        Ok(seat) => Err(format!("{seat} is not in 1..{SEAT_STRIDE}")),
        Err(_) => Err("write a number, or a range such as 1-30".to_owned()),
    };
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (seat(first)?, seat(last)?);
    if (first..first + MAX_SEATS).contains(&last) {
        Ok((first, last))
    } else {
        Err(format!("write a rising range of at most {MAX_SEATS} seats"))
    }
}
