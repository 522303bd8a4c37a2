//! The flags of `serve` for TLS and authentication, of clients and of peers.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use multiraft_transport::{CertificateFiles, PemFile};

use super::args::heading;
use super::{Role, Roles};
use crate::config::{OPERATOR, PeerIdentity};

/// TLS and access control of the API, with etcd's flags.
#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("names").args(["trusted_ca_file", "token_file"]).multiple(true)))]
pub(super) struct TlsArgs {
    /// The API's server certificate and its intermediate certificates (PEM).
    ///
    /// Without a certificate, the API is unencrypted.
    #[arg(
        long,
        env = "MULTIRAFT_CERT_FILE",
        value_name = "FILE",
        requires = "key_file",
        help_heading = heading::CLIENT_TLS
    )]
    pub cert_file: Option<PathBuf>,
    /// The private key for --cert-file.
    #[arg(
        long,
        env = "MULTIRAFT_KEY_FILE",
        value_name = "FILE",
        requires = "cert_file",
        help_heading = heading::CLIENT_TLS
    )]
    pub key_file: Option<PathBuf>,
    /// The CA that must have signed client certificates.
    ///
    /// A certificate for a group's host name, such as orders.localhost, grants access to that group only. Any other
    /// certificate has the role that --operator, --writer, --reader or --client assigns to its common name.
    #[arg(
        long,
        env = "MULTIRAFT_TRUSTED_CA_FILE",
        value_name = "FILE",
        requires = "cert_file",
        help_heading = heading::CLIENT_TLS
    )]
    pub trusted_ca_file: Option<PathBuf>,
    /// The CRL for client certificates.
    ///
    /// The node rejects revoked certificates and closes their connections. `multiraft certs revoke` writes a CRL.
    #[arg(
        long,
        env = "MULTIRAFT_CLIENT_CRL_FILE",
        value_name = "FILE",
        requires = "trusted_ca_file",
        help_heading = heading::CLIENT_TLS
    )]
    pub client_crl_file: Option<PathBuf>,
    /// A file of bearer tokens, with NAME TOKEN on each line.
    ///
    /// A client that sends `authorization: Bearer TOKEN` is authenticated as NAME, as with a certificate. Every
    /// client then needs a token or a certificate, also for keys. SIGHUP reloads the file.
    #[arg(long, env = "MULTIRAFT_TOKEN_FILE", value_name = "FILE",
        help_heading = heading::ACCESS)]
    pub token_file: Option<PathBuf>,
    /// A switch that requires a certificate on every connection, even with --token-file.
    #[arg(long, env = "MULTIRAFT_CLIENT_CERT_AUTH", requires = "trusted_ca_file",
        help_heading = heading::CLIENT_TLS)]
    pub client_cert_auth: bool,
    /// The names of clients with the operator role, separated by commas.
    ///
    /// An operator has full control of the node and all its groups. The role applies with --trusted-ca-file or
    /// --token-file.
    #[arg(long, env = "MULTIRAFT_OPERATOR", value_name = "NAME", value_delimiter = ',',
        default_value = OPERATOR,
        help_heading = heading::ACCESS)]
    pub operator: Vec<String>,
    /// The names of clients with the writer role, separated by commas.
    ///
    /// A writer can transfer leadership, drain the node, take snapshots and compact logs. It also has the rights of
    /// a --reader. It cannot access keys. The flag requires --trusted-ca-file or --token-file.
    #[arg(
        long,
        env = "MULTIRAFT_WRITER",
        value_name = "NAME",
        value_delimiter = ',',
        requires = "names",
        help_heading = heading::ACCESS
    )]
    pub writer: Vec<String>,
    /// The names of clients with the reader role, separated by commas.
    ///
    /// A reader can read status, events and metrics. It cannot access keys. The flag requires --trusted-ca-file or
    /// --token-file.
    #[arg(
        long,
        env = "MULTIRAFT_READER",
        value_name = "NAME",
        value_delimiter = ',',
        requires = "names",
        help_heading = heading::ACCESS
    )]
    pub reader: Vec<String>,
    /// The names of clients that can access the keys of all groups, separated by commas.
    ///
    /// Each group's `Auth` permissions still apply. The name * matches every certificate without a role. The flag
    /// requires --trusted-ca-file or --token-file.
    #[arg(
        long,
        env = "MULTIRAFT_CLIENT",
        value_name = "NAME",
        value_delimiter = ',',
        requires = "names",
        help_heading = heading::ACCESS
    )]
    pub client: Vec<String>,
    /// A switch that lets other hosts use the API without certificates.
    ///
    /// Any client can then read, change and delete all groups. Use it only on a trusted network.
    #[arg(
        long,
        env = "MULTIRAFT_INSECURE_CLIENTS",
        conflicts_with = "trusted_ca_file",
        help_heading = heading::ACCESS
    )]
    pub insecure_clients: bool,
}

impl TlsArgs {
    /// Returns the role of each client name. A name with several roles gets the highest.
    pub fn roles(&self) -> Roles {
        // The highest role is listed last, because a later entry replaces an earlier one in the map.
        let given = [
            (&self.reader, Role::Read),
            (&self.writer, Role::Write),
            (&self.operator, Role::Operate),
        ];
        given
            .into_iter()
            .flat_map(|(names, role)| names.iter().map(move |name| (name.clone(), role)))
            .collect()
    }

    /// Returns the API's certificate files, or `None` if it has no certificate.
    pub fn files(&self) -> Option<CertificateFiles> {
        let authority = self.trusted_ca_file.clone();
        Some(CertificateFiles {
            certificate: pem("--cert-file", self.cert_file.clone()?),
            crl: self
                .client_crl_file
                .clone()
                .map(|path| pem("--client-crl-file", path)),
            key: pem("--key-file", self.key_file.clone()?),
            authority: authority.map(|path| pem("--trusted-ca-file", path)),
        })
    }
}

/// Pairs a file with the name of its flag.
fn pem(name: &'static str, path: PathBuf) -> PemFile {
    PemFile { name, path }
}

/// Peer authentication, with etcd's flags where it has them.
#[derive(Debug, Clone, Args)]
pub(super) struct PeerArgs {
    /// The certificate that this node presents to its peers (PEM).
    ///
    /// The certificate identifies one node by the subject alternative name `multiraft://CLUSTER/node/NODE`, such as
    /// `multiraft://1/node/3`. `multiraft certs` issues such certificates. The node reloads changed files while it
    /// runs.
    #[arg(
        long,
        env = "MULTIRAFT_PEER_CERT_FILE",
        value_name = "FILE",
        requires = "peer_key_file",
        requires = "peer_trusted_ca_file",
        help_heading = heading::PEERS
    )]
    pub peer_cert_file: Option<PathBuf>,
    /// The private key for --peer-cert-file.
    #[arg(
        long,
        env = "MULTIRAFT_PEER_KEY_FILE",
        value_name = "FILE",
        requires = "peer_cert_file",
        help_heading = heading::PEERS
    )]
    pub peer_key_file: Option<PathBuf>,
    /// The CA that signs the peer certificates of all nodes.
    ///
    /// This CA should sign no other certificates.
    #[arg(
        long,
        env = "MULTIRAFT_PEER_TRUSTED_CA_FILE",
        value_name = "FILE",
        requires = "peer_cert_file",
        help_heading = heading::PEERS
    )]
    pub peer_trusted_ca_file: Option<PathBuf>,
    /// The CRL for peer certificates.
    ///
    /// The node rejects revoked certificates and closes their connections.
    #[arg(
        long,
        env = "MULTIRAFT_PEER_CRL_FILE",
        value_name = "FILE",
        requires = "peer_cert_file",
        help_heading = heading::PEERS
    )]
    pub peer_crl_file: Option<PathBuf>,
    /// A switch that lets other hosts use the Raft port with only --cluster-secret-file.
    ///
    /// Anyone on the network path can then read and change all data. Use it only on a trusted network.
    #[arg(
        long,
        env = "MULTIRAFT_INSECURE_PEERS",
        requires = "cluster_secret_file",
        conflicts_with = "peer_cert_file",
        help_heading = heading::PEERS
    )]
    pub insecure_peers: bool,
    /// A file with a shared secret that authenticates peers without certificates.
    ///
    /// The secret must have at least 16 bytes. It keeps out unauthenticated and misconfigured nodes. It does not
    /// encrypt the traffic.
    #[arg(
        long,
        env = "MULTIRAFT_CLUSTER_SECRET_FILE",
        value_name = "FILE",
        conflicts_with = "peer_cert_file",
        help_heading = heading::PEERS
    )]
    pub cluster_secret_file: Option<PathBuf>,
    /// The ids of nodes whose connections are refused, separated by commas.
    ///
    /// This node does not connect to them either. Use it for a node that is retired or whose key is compromised,
    /// while its certificate is still valid.
    #[arg(long, env = "MULTIRAFT_REFUSE_NODE", value_name = "ID", value_delimiter = ',',
        value_parser = clap::value_parser!(u32).range(1..),
        help_heading = heading::PEERS)]
    pub refuse_node: Vec<u32>,
}

impl PeerArgs {
    /// Returns the method of peer authentication that the flags select.
    pub fn identity(&self) -> PeerIdentity {
        let certificates = || {
            Some(CertificateFiles {
                certificate: pem("--peer-cert-file", self.peer_cert_file.clone()?),
                crl: self
                    .peer_crl_file
                    .clone()
                    .map(|path| pem("--peer-crl-file", path)),
                key: pem("--peer-key-file", self.peer_key_file.clone()?),
                authority: Some(pem(
                    "--peer-trusted-ca-file",
                    self.peer_trusted_ca_file.clone()?,
                )),
            })
        };
        match (certificates(), &self.cluster_secret_file) {
            (Some(files), _) => PeerIdentity::Certificates(files),
            (None, Some(secret)) => PeerIdentity::Secret(secret.clone()),
            (None, None) => PeerIdentity::None,
        }
    }
}
