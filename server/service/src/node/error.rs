//! The errors of a node's start and stop, with advice for the operator.

use std::io::ErrorKind;
use std::net::SocketAddr;

use multiraft_engine::types::GroupId;
use multiraft_transport::certificates::CertificateError;

/// Why a node did not start, or did not stop cleanly.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages name the fields")]
pub enum NodeError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Log(#[from] multiraft_logdb::Error),
    /// The key-value store cannot be used.
    #[error("the key-value store: {0}")]
    Store(String),
    #[error(
        "the store has keys of group {group}, but the log does not have the group: log and store do \
         not belong together; restore the log directory beside the store, or start with an empty \
         data directory"
    )]
    NoLog { group: GroupId },
    #[error("{0}; {advice}", advice = raft_advice(.0))]
    RaftPort(multiraft_transport::Error),
    #[error("cannot listen on {address} for {what}: {source}; {}", listen_advice(.source, "--api-host", .flag))]
    Port {
        address: String,
        what: &'static str,
        flag: &'static str,
        source: std::io::Error,
    },
    /// The groups could not be started.
    #[error(transparent)]
    Engine(#[from] multiraft_engine::error::StartError),
    #[error(
        "at {address} other machines reach the Raft port, which would not authenticate them: give certificates with \
         --peer-cert-file, --peer-key-file and --peer-trusted-ca-file (`multiraft certs` makes them), or say --insecure-peers \
         with a --cluster-secret-file on a network that you trust"
    )]
    // The Raft port would accept unauthenticated peers from other machines.
    Exposed { address: SocketAddr },
    #[error(
        "at {address} other machines reach the API, which would give each client an operator's rights: require certificates with \
         --cert-file, --key-file and --trusted-ca-file (`multiraft certs` makes them), or say --insecure-clients on a network \
         that you trust"
    )]
    // The client API would accept unauthenticated clients from other machines.
    OpenApi { address: SocketAddr },
    /// The certificates of the API or of the Raft port, or the cluster's secret, cannot be used.
    #[error(transparent)]
    Certificates(#[from] CertificateError),
    #[error("whether clients need certificates or tokens changes only with a restart")]
    NeedsRestart,
    /// The cluster's metadata group refuses to register the node, or has recorded another data directory for the node's id.
    #[error("{0}")]
    Enrolment(String),
    /// The backup's bucket or its key file cannot be used.
    #[error("{0}")]
    Backup(String),
    /// The reflection service could not be built.
    #[error("the reflection service: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
    /// A task of the node has panicked or was cancelled.
    #[error("a task of the node failed: {0}")]
    Task(#[from] tokio::task::JoinError),
}

/// Returns the advice for a port that cannot be opened.
fn listen_advice(error: &std::io::Error, host_flag: &str, port_flag: &str) -> String {
    match error.kind() {
        ErrorKind::AddrInUse => {
            format!("choose another port with {port_flag}, or end the process that has it")
        }
        ErrorKind::PermissionDenied => format!("choose a port from 1024 on with {port_flag}"),
        _ => format!("{host_flag} must be an address or a name of this machine"),
    }
}

fn raft_advice(error: &multiraft_transport::Error) -> String {
    match error {
        multiraft_transport::Error::Bind { source, .. } => {
            listen_advice(source, "--raft-host", "--raft-port")
        }
        _ => "check --raft-host and --raft-port".to_owned(),
    }
}
