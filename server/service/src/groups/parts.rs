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

/// What does not change while a node runs.
#[derive(Debug, Clone)]
pub struct NodeInfo {
    /// The node.
    pub node: NodeId,
    /// Its cluster.
    pub cluster_id: u64,
    /// Drawn when its data directory was made.
    pub incarnation: u64,
    /// Where clients reach its gRPC services.
    pub api_address: String,
    /// Where its peers reach it.
    pub raft_address: String,
    /// Where its data is.
    pub data_dir: String,
    /// Whether its gRPC services have a certificate.
    pub has_tls: bool,
}

/// The parts of a running node that its services stand on.
#[derive(Clone)]
pub struct NodeParts {
    /// Who it is.
    pub about: NodeInfo,
    /// Its groups.
    pub host: Arc<Host<KvMachine>>,
    /// Their log.
    pub log: Arc<LogDb>,
    /// What is known of them.
    pub events: Arc<EventHub>,
    /// The way to its peers.
    pub transport: Arc<TcpTransport>,
    /// The way of requests to its groups.
    pub gate: Gate<HostBackend>,
    /// What its API shows clients.
    pub certificates: Option<Certificates>,
}

impl NodeParts {
    /// What the log takes. The last figures stand in while the file system hangs.
    pub(crate) async fn log_space(&self) -> Arc<LogSpace> {
        let log = Arc::clone(&self.log);
        self.gate
            .backend()
            .log_space
            .ask(move || Arc::new(log.space()))
            .await
    }

    /// The same of the data directory's file system: all its bytes, and the free ones.
    pub(crate) async fn disk_space(&self) -> Option<(u64, u64)> {
        let account = Arc::clone(self.host.machine().account());
        let question = move || {
            let volume = account.measure();
            (volume.capacity_bytes > 0).then_some((volume.capacity_bytes, volume.free_bytes))
        };
        self.gate.backend().disk_space.ask(question).await
    }

    /// The flags of the certificate, key and revocation files that the node refuses. It serves with their earlier contents.
    pub(crate) fn refused_files(&self) -> Vec<&'static str> {
        let of_api = self
            .certificates
            .iter()
            .flat_map(Certificates::refused_files);
        of_api.chain(self.transport.refused_files()).collect()
    }

    /// When the certificates for clients and for peers expire, in seconds since 1970.
    pub fn expiries(&self) -> [Option<i64>; 2] {
        let shown = [
            self.certificates.as_ref().map(Certificates::shown),
            self.transport.certificate(),
        ];
        shown.map(|shown| expiry(&shown?))
    }
}
