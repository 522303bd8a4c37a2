//! The parts of a running node that its request handlers share.

use std::sync::Arc;

use multiraft_engine::host::Host;
use multiraft_engine::types::NodeId;
use multiraft_kv::KvMachine;
use multiraft_logdb::{LogDb, LogSpace};
use multiraft_transport::TcpTransport;

use super::events::EventHub;
use super::gate::Gate;
use super::local::HostBackend;
use crate::access::certificate::expiry;
use crate::access::tls::Certificates;

/// The identity and the addresses of a node. They do not change while it runs.
#[derive(Debug, Clone)]
pub struct NodeInfo {
    /// The node's id.
    pub node: NodeId,
    /// The cluster's id.
    pub cluster_id: u64,
    /// The random id that the data directory got when it was created.
    pub incarnation: u64,
    /// The address at which clients reach the gRPC services.
    pub api_address: String,
    /// The address at which peers reach the node.
    pub raft_address: String,
    /// The path of the data directory.
    pub data_dir: String,
    /// Whether the gRPC services use TLS.
    pub has_tls: bool,
}

/// The parts of a running node that its services use.
#[derive(Clone)]
pub struct NodeParts {
    /// Information about the node: its identity and its addresses.
    pub about: NodeInfo,
    /// The engine that runs the node's groups.
    pub host: Arc<Host<KvMachine>>,
    /// The write-ahead log that all groups share.
    pub log: Arc<LogDb>,
    /// The current leaders, members and connections, and the stream of their changes.
    pub events: Arc<EventHub>,
    /// The Raft transport.
    pub transport: Arc<TcpTransport>,
    /// The entry point from request handlers to groups.
    pub gate: Gate<HostBackend>,
    /// The API's certificates, if it uses TLS.
    pub certificates: Option<Certificates>,
}

impl NodeParts {
    /// Returns the log's disk usage. The previous figures are returned while the file system hangs.
    pub(crate) async fn log_space(&self) -> Arc<LogSpace> {
        let log = Arc::clone(&self.log);
        self.gate
            .backend()
            .log_space
            // `ask` runs the query on another thread, and caches its result.
            .ask(move || Arc::new(log.space()))
            .await
    }

    /// Returns the total and the free bytes of the data directory's file system, or `None` if they are unknown (a capacity of 0).
    /// The previous figures are returned while it hangs.
    pub(crate) async fn disk_space(&self) -> Option<(u64, u64)> {
        let space_account = Arc::clone(self.host.machine().account());
        let query = move || {
            let file_system = space_account.measure();
            (file_system.capacity_bytes > 0)
                .then_some((file_system.capacity_bytes, file_system.free_bytes))
        };
        self.gate.backend().disk_space.ask(query).await
    }

    /// Returns the command-line flags that name a certificate, key or revocation file which has become unusable.
    /// The node keeps using the earlier contents of those files.
    pub(crate) fn refused_files(&self) -> Vec<&'static str> {
        let api_flags = self
            .certificates
            .iter()
            .flat_map(Certificates::refused_files);
        api_flags.chain(self.transport.refused_files()).collect()
    }

    /// Returns when the certificates for clients and for peers expire, in seconds since 1970. The result has them in that order,
    /// with `None` for a certificate that is not in use.
    pub fn expiries(&self) -> [Option<i64>; 2] {
        // `Certificates::shown` returns the certificate that the API presents to clients.
        let certificates_in_use = [
            self.certificates.as_ref().map(Certificates::shown),
            self.transport.certificate(),
        ];
        certificates_in_use.map(|certificate| expiry(&certificate?))
    }
}
