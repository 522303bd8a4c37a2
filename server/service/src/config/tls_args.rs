//! The arguments of `serve` about certificates: of the API, and of the nodes among each other.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use multiraft_transport::{CertificateFiles, PemFile};

use super::{Role, Roles};
use crate::config::{OPERATOR, PeerIdentity};

/// The certificates of the API, by etcd's flags.
#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("names").args(["trusted_ca_file", "token_file"]).multiple(true)))]
pub struct TlsArgs {
    /// The certificate that the API shows its clients, as PEM, with those between it and its authority. Without it the
    /// API is spoken to in the clear.
    #[arg(
        long,
        env = "MULTIRAFT_CERT_FILE",
        value_name = "FILE",
        requires = "key_file"
    )]
    pub cert_file: Option<PathBuf>,
    /// The key of that certificate.
    #[arg(
        long,
        env = "MULTIRAFT_KEY_FILE",
        value_name = "FILE",
        requires = "cert_file"
    )]
    pub key_file: Option<PathBuf>,
    /// Let only clients in that have a certificate of this authority. One for a host name of a group, such as
    /// orders.localhost, opens that group and nothing else. Any other opens what --operator, --writer, --reader and --client
    /// give its common name.
    #[arg(
        long,
        env = "MULTIRAFT_TRUSTED_CA_FILE",
        value_name = "FILE",
        requires = "cert_file"
    )]
    pub trusted_ca_file: Option<PathBuf>,
    /// Refuse the certificates on this revocation list, and end their connections. `multiraft certs revoke` writes one.
    #[arg(
        long,
        env = "MULTIRAFT_CLIENT_CRL_FILE",
        value_name = "FILE",
        requires = "trusted_ca_file"
    )]
    pub client_crl_file: Option<PathBuf>,
    /// Lines of NAME TOKEN. A client that sends `authorization: Bearer TOKEN` has that name, as with a certificate. Without
    /// --trusted-ca-file tokens guard the node alone, and any client reaches keys. SIGHUP reads the file again.
    #[arg(long, env = "MULTIRAFT_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Ask every connection for a certificate, even with a --token-file.
    #[arg(long, env = "MULTIRAFT_CLIENT_CERT_AUTH", requires = "trusted_ca_file")]
    pub client_cert_auth: bool,
    /// With --trusted-ca-file or --token-file: the name of clients that may command the node and all its
    /// groups. Several may be given, separated by commas.
    #[arg(long, env = "MULTIRAFT_OPERATOR", value_name = "NAME", value_delimiter = ',',
        default_value = OPERATOR)]
    pub operator: Vec<String>,
    /// The same for clients that may transfer leadership, drain the node, make snapshots and compact logs, and do what a
    /// --reader may. They reach no keys.
    #[arg(
        long,
        env = "MULTIRAFT_WRITER",
        value_name = "NAME",
        value_delimiter = ',',
        requires = "names"
    )]
    pub writer: Vec<String>,
    /// The same for clients that may read status, events and metrics. They reach no keys.
    #[arg(
        long,
        env = "MULTIRAFT_READER",
        value_name = "NAME",
        value_delimiter = ',',
        requires = "names"
    )]
    pub reader: Vec<String>,
    /// The same for clients that reach the keys of all groups, as far as each group's `Auth` allows; * stands for every certificate
    /// without a role.
    #[arg(
        long,
        env = "MULTIRAFT_CLIENT",
        value_name = "NAME",
        value_delimiter = ',',
        requires = "names"
    )]
    pub client: Vec<String>,
    /// Let other machines reach the API without certificates. Each client can then read, change and delete all groups: only
    /// on a network that you trust.
    #[arg(
        long,
        env = "MULTIRAFT_INSECURE_CLIENTS",
        conflicts_with = "trusted_ca_file"
    )]
    pub insecure_clients: bool,
}

impl TlsArgs {
    /// A name with several roles has the highest.
    pub fn roles(&self) -> Roles {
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

    /// `None`: no certificates.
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

fn pem(name: &'static str, path: PathBuf) -> PemFile {
    PemFile { name, path }
}

/// How nodes know each other, by etcd's flags where it has them.
#[derive(Debug, Clone, Args)]
pub struct PeerArgs {
    /// The certificate that this node shows the other nodes, as PEM. It is for this node alone: among its alternative names is
    /// the URI `multiraft://CLUSTER/node/NODE`, such as `multiraft://1/node/3`. `multiraft certs` makes such ones. New files are
    /// read while the node runs.
    #[arg(
        long,
        env = "MULTIRAFT_PEER_CERT_FILE",
        value_name = "FILE",
        requires = "peer_key_file",
        requires = "peer_trusted_ca_file"
    )]
    pub peer_cert_file: Option<PathBuf>,
    /// The key of that certificate.
    #[arg(
        long,
        env = "MULTIRAFT_PEER_KEY_FILE",
        value_name = "FILE",
        requires = "peer_cert_file"
    )]
    pub peer_key_file: Option<PathBuf>,
    /// The authority of all nodes' certificates. Best it signs nothing else.
    #[arg(
        long,
        env = "MULTIRAFT_PEER_TRUSTED_CA_FILE",
        value_name = "FILE",
        requires = "peer_cert_file"
    )]
    pub peer_trusted_ca_file: Option<PathBuf>,
    /// Refuse the nodes' certificates on this revocation list, and end their connections.
    #[arg(
        long,
        env = "MULTIRAFT_PEER_CRL_FILE",
        value_name = "FILE",
        requires = "peer_cert_file"
    )]
    pub peer_crl_file: Option<PathBuf>,
    /// Let other machines reach the Raft port with a --cluster-secret-file alone. All data can be read and changed on the
    /// way: only on a network that you trust.
    #[arg(
        long,
        env = "MULTIRAFT_INSECURE_PEERS",
        requires = "cluster_secret_file",
        conflicts_with = "peer_cert_file"
    )]
    pub insecure_peers: bool,
    /// Without certificates: talk only to nodes that know the secret in this file, of 16 bytes at least. It keeps strangers and
    /// stray nodes out, but hides nothing from who listens on the way.
    #[arg(
        long,
        env = "MULTIRAFT_CLUSTER_SECRET_FILE",
        value_name = "FILE",
        conflicts_with = "peer_cert_file"
    )]
    pub cluster_secret_file: Option<PathBuf>,
    /// Have no connection with this node: one that is out of service, or whose key is lost, while its certificate is still
    /// valid. Several may be given, separated by commas.
    #[arg(long, env = "MULTIRAFT_REFUSE_NODE", value_name = "ID", value_delimiter = ',',
        value_parser = clap::value_parser!(u32).range(1..))]
    pub refuse_node: Vec<u32>,
}

impl PeerArgs {
    /// What they say.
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
