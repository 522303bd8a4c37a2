//! [`Builder`] holds the settings of a node. Its start assembles the log, the snapshots, the transport and the engine.

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::config::Config;
use multiraft_engine::events::EventSink;
use multiraft_engine::host::{Host, Parts};
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use multiraft_logdb::{Identity, LogDb, Options, SnapshotDir};
use multiraft_transport::{Authentication, TcpTransport};
use prometheus_client::registry::Registry;
use tokio::runtime::Handle;
use tokio::task::{JoinError as TaskError, spawn_blocking};

use crate::events::Publisher;
use crate::memory::InMemory;
use crate::node::Node;

/// The timeout of a request, as a number of election timeouts. It covers the wait for a leader and for the result.
const REQUEST_TIMEOUT_ELECTIONS: u32 = 5;

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The node id is 0. Ids start at 1.
    #[error("a node's id is 1 or more")]
    Id,
    /// The node listens on a wildcard address, such as 0.0.0.0, and has no [advertised](Builder::advertise) address.
    #[error("a node that listens at {0} has to say where it is reached: Builder::advertise")]
    Everywhere(String),
    /// Other machines can reach the address, but the node has neither certificates nor [`Builder::trust_network`].
    #[error(
        "other machines reach a node at {0}, which would not authenticate them: give it certificates \
         (Builder::authenticate), or trust the network (Builder::trust_network)"
    )]
    Exposed(SocketAddr),
    /// An address does not have the form `HOST:PORT`.
    #[error("`{0}` is no address: write HOST:PORT, as in 127.0.0.1:5001")]
    Address(String),
    /// A list of members has this id more than once.
    #[error("node {0} is listed more than once")]
    RepeatedId(u32),
    /// The data directory cannot be opened. It may be locked, damaged, or that of another node.
    #[error(transparent)]
    Log(#[from] multiraft_logdb::Error),
    /// The transport cannot start, for example because the port is in use or a certificate is invalid.
    #[error(transparent)]
    Transport(multiraft_transport::Error),
    /// The engine cannot start, for example because a setting is invalid or the state does not match the log.
    #[error(transparent)]
    Groups(#[from] multiraft_engine::error::StartError),
    /// The tokio runtime is shutting down, or a startup task has panicked.
    #[error("the runtime stops: {0}")]
    Stopping(#[from] TaskError),
}

impl From<multiraft_transport::Error> for StartError {
    fn from(error: multiraft_transport::Error) -> Self {
        match error {
            multiraft_transport::Error::Exposed(address) => Self::Exposed(address),
            error => Self::Transport(error),
        }
    }
}

/// The settings of a node, from [`Node::builder`].
#[must_use = "it does not start by itself"]
pub struct Builder {
    id: u32,
    dir: PathBuf,
    listen: String,
    advertise: Option<String>,
    authentication: Authentication,
    trusts_network: bool,
    cluster: u64,
    events: Option<Arc<dyn EventSink>>,
    engine_changes: Changes<Config>,
    log_changes: Changes<Options>,
}

/// The caller's changes to settings of the type `T`, in the order of the calls.
type Changes<T> = Vec<Box<dyn FnOnce(&mut T) + Send>>;

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder")
            .field("id", &self.id)
            .field("dir", &self.dir)
            .field("listen", &self.listen)
            .finish_non_exhaustive()
    }
}

// `builder` does not depend on the state machine. It is defined for one arbitrary type, so that callers need no type argument.
impl Node<InMemory<()>> {
    /// Returns a builder for the node with this id, which is 1 or more. Each node needs a data directory of its own.
    ///
    /// Write `Node::builder(…)` without a type argument, for any state machine. [`Builder::start`] determines the node's type.
    pub fn builder(id: u32, dir: impl AsRef<Path>) -> Builder {
        Builder {
            id,
            dir: dir.as_ref().to_owned(),
            listen: "127.0.0.1:0".to_owned(),
            advertise: None,
            authentication: Authentication::None,
            trusts_network: false,
            cluster: 1,
            events: None,
            engine_changes: Vec::new(),
            log_changes: Vec::new(),
        }
    }
}

impl Builder {
    /// Sets the address on which the node listens for peers, as `HOST:PORT`. Port 0 selects a free port. The default is 127.0.0.1:0.
    ///
    /// An address that other machines can reach requires [certificates](Self::authenticate) or [`Self::trust_network`].
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.listen = address.into();
        self
    }

    /// Sets the address that peers dial, if it differs from the listening address.
    pub fn advertise(mut self, address: impl Into<String>) -> Self {
        self.advertise = Some(address.into());
        self
    }

    /// Sets how peers authenticate: with a certificate for each node, or with a shared secret. The default is no
    /// authentication.
    pub fn authenticate(mut self, authentication: Authentication) -> Self {
        self.authentication = authentication;
        self
    }

    /// Accepts peers from other machines without certificates. Unless a [shared secret](Self::authenticate) is set, any machine that
    /// reaches the port can then read and change all data.
    pub fn trust_network(mut self) -> Self {
        self.trusts_network = true;
        self
    }

    /// Sets the cluster id. Peers with another id are refused. The default is 1.
    pub fn cluster(mut self, id: u64) -> Self {
        self.cluster = id;
        self
    }

    /// Sets a receiver for the engine's own events, which include snapshots and compactions. It runs on the engine's threads, so it
    /// must neither block nor panic. Most services use [`Node::events`] instead.
    pub fn events(mut self, events: Arc<dyn EventSink>) -> Self {
        self.events = Some(events);
        self
    }

    /// Changes the engine's settings. The changes of several calls apply in order.
    pub fn configure(mut self, change: impl FnOnce(&mut Config) + Send + 'static) -> Self {
        self.engine_changes.push(Box::new(change));
        self
    }

    /// Changes the log's settings. The changes of several calls apply in order.
    pub fn configure_log(mut self, change: impl FnOnce(&mut Options) + Send + 'static) -> Self {
        self.log_changes.push(Box::new(change));
        self
    }

    /// Opens or creates the data directory, and starts all groups in it.
    ///
    /// # Errors
    /// A setting is invalid, or the directory or the address cannot be used.
    pub async fn start<M: StateMachine>(self, machine: M) -> Result<Node<M>, StartError> {
        let node = NodeId::new(self.id).ok_or(StartError::Id)?;
        let listen = parse_address(&self.listen)?;
        let advertise = self.advertise.as_deref().map(parse_address).transpose()?;
        if advertise.is_none() && matches!(listen.host.as_str(), "0.0.0.0" | "::") {
            return Err(StartError::Everywhere(self.listen));
        }
        let mut config = Config::new(node);
        for change in self.engine_changes {
            change(&mut config);
        }
        // An invalid setting is refused before any file is created.
        (config.validate()).map_err(multiraft_engine::error::StartError::from)?;
        let identity = Identity {
            cluster_id: self.cluster,
            node,
        };
        let opening = spawn_blocking(move || open_directory(&self.dir, identity, self.log_changes));
        let (log, snapshots) = opening.await??;
        let transport_config = multiraft_transport::Config {
            host: listen.host.clone(),
            port: listen.port,
            advertise: advertise.clone(),
            authentication: self.authentication,
            is_exposed: self.trusts_network,
            ..multiraft_transport::Config::new(self.cluster, node, log.incarnation())
        };
        let transport =
            TcpTransport::bind(transport_config, snapshots.clone(), Handle::current()).await?;
        let bound_address = PeerAddress {
            port: transport.local_addr().port(),
            ..listen
        };
        // The caller's changes must not override the node's id, or its incarnation (the random id of its data directory).
        (config.node, config.incarnation) = (node, log.incarnation());
        let election_timeout = config.tick * config.limits.election_ticks;
        let mut registry = Registry::with_prefix("multiraft");
        log.metrics().register(&mut registry);
        snapshots.metrics().register(&mut registry);
        transport.metrics().register(&mut registry);
        let publisher = Arc::new(Publisher::new(self.events));
        let parts = Parts {
            log: log.clone(),
            transport,
            machine: Arc::new(machine),
            snapshots,
            events: publisher.clone(),
            connections: publisher.clone(),
        };
        let starting = spawn_blocking(move || {
            let host = Host::start(config, parts)?;
            host.start_watchdog().map(|()| host)
        });
        let host = starting.await??;
        host.metrics().register(&mut registry);
        Ok(Node {
            id: node,
            address: advertise.unwrap_or(bound_address).to_string().into(),
            host: Arc::new(host),
            log,
            publisher,
            registry: Arc::new(registry),
            request_timeout: REQUEST_TIMEOUT_ELECTIONS
                * election_timeout.max(Duration::from_secs(1)),
        })
    }
}

/// Opens or creates the log and the snapshots in a node's data directory. Blocks.
fn open_directory(
    dir: &Path,
    identity: Identity,
    changes: Changes<Options>,
) -> Result<(Arc<LogDb>, Arc<SnapshotDir>), multiraft_logdb::Error> {
    let mut options = Options::new(dir.join("log"), identity);
    for change in changes {
        change(&mut options);
    }
    let log = LogDb::open(options)?;
    let snapshots = SnapshotDir::open_dir(&dir.join("snapshots"), log.incarnation())?;
    Ok((log, snapshots))
}

/// Parses `HOST:PORT`.
pub(crate) fn parse_address(text: &str) -> Result<PeerAddress, StartError> {
    let parts = text.rsplit_once(':');
    let parts = parts.and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.ok_or_else(|| StartError::Address(text.to_owned()))?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let address = PeerAddress {
        host: host.to_owned(),
        port,
    };
    if host.is_empty() || !address.is_well_formed() {
        return Err(StartError::Address(text.to_owned()));
    }
    Ok(address)
}
