//! [`Node`], the simplest way to embed the engine: it combines a log, snapshots, connections and Raft groups in this process.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use multiraft_engine::config::Config;
use multiraft_engine::error::{BootstrapError, JoinError, LeaveError, ProposeError, ReadError};
use multiraft_engine::events::{EventSink, GroupEvent};
use multiraft_engine::host::{ConnectionSink, Host, Parts};
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::traits::{ConnectionKind, ConnectionState, PeerAddress};
use multiraft_engine::types::{GroupId, Index, NodeId};
use multiraft_logdb::{Identity, LogDb, Options, SnapshotDir};
use multiraft_transport::{Authentication, TcpTransport};
use tokio::runtime::Handle;
use tokio::task::{JoinError as TaskError, spawn_blocking};

use crate::memory::{InMemory, State};

/// The time for which a stopping node waits for its leadership transfers.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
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
        "other machines reach a node at {0}, and nobody would ask them who they are: give it certificates \
         (Builder::authenticate), or trust the network (Builder::trust_network)"
    )]
    Exposed(SocketAddr),
    /// An address does not have the form `HOST:PORT`.
    #[error("`{0}` is no address: write HOST:PORT, as in 127.0.0.1:5001")]
    Address(String),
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

/// Why a group was not created or joined. This is not the error type of state machines, [`crate::machine::GroupError`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
    /// A member's id or address is invalid.
    #[error(transparent)]
    Member(#[from] StartError),
    /// The engine refused to create the group.
    #[error(transparent)]
    Create(#[from] BootstrapError),
    /// The node could not join the group.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// [`Node::create_all`] failed for these groups. It created the others.
    #[error("not created: {}", summary(.0))]
    NotCreated(Vec<(GroupId, BootstrapError)>),
    /// [`Node::join_all`] failed for these groups. It joined the others.
    #[error("not joined: {}", summary(.0))]
    NotJoined(Vec<(GroupId, JoinError)>),
}

/// Formats the first failure of a batch, and the number of the others.
fn summary(failures: &[(GroupId, impl std::fmt::Display)]) -> String {
    match failures {
        [] => "no group".to_owned(),
        [(group, error)] => format!("group {group} ({error})"),
        [(group, error), rest @ ..] => format!("group {group} ({error}) and {} more", rest.len()),
    }
}

/// Why [`Node::call`] returned no output.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The command is empty, and was not proposed.
    #[error("a command has at least one byte")]
    Empty,
    /// The proposal failed. [`Node::propose`] lists the errors after which it may still take effect.
    #[error(transparent)]
    Proposal(#[from] ProposeError),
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
    events: Arc<dyn EventSink>,
    /// The caller's changes to the engine's settings.
    configure_engine: Box<dyn FnOnce(&mut Config) + Send>,
    /// The caller's changes to the log's settings.
    configure_log: Box<dyn FnOnce(&mut Options) + Send>,
}

/// Discards events.
struct NullSink;

impl EventSink for NullSink {
    fn on_events(&self, _: Vec<GroupEvent>) {}
}

impl ConnectionSink for NullSink {
    fn on_connection(&self, _: NodeId, _: &PeerAddress, _: ConnectionKind, _: ConnectionState) {}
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

    /// Sets the receiver of the groups' events, such as new leaders and members. It must not block.
    pub fn events(mut self, events: Arc<dyn EventSink>) -> Self {
        self.events = events;
        self
    }

    /// Changes the engine's settings.
    pub fn configure(mut self, change: impl FnOnce(&mut Config) + Send + 'static) -> Self {
        self.configure_engine = Box::new(change);
        self
    }

    /// Changes the log's settings.
    pub fn configure_log(mut self, change: impl FnOnce(&mut Options) + Send + 'static) -> Self {
        self.configure_log = Box::new(change);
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
        let identity = Identity {
            cluster_id: self.cluster,
            node,
        };
        let (dir, configure_log) = (self.dir, self.configure_log);
        let opening = spawn_blocking(move || {
            let mut options = Options::new(dir.join("log"), identity);
            configure_log(&mut options);
            let log = LogDb::open(options)?;
            let snapshots = SnapshotDir::open_dir(&dir.join("snapshots"), log.incarnation())?;
            Ok::<_, multiraft_logdb::Error>((log, snapshots))
        });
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
        let mut config = Config::new(node);
        (self.configure_engine)(&mut config);
        // The caller's changes must not override the node's id, or its incarnation (the random id of its data directory).
        (config.node, config.incarnation) = (node, log.incarnation());
        let election_timeout = config.tick * config.limits.election_ticks;
        let parts = Parts {
            log: log.clone(),
            transport,
            machine: Arc::new(machine),
            snapshots,
            events: self.events,
            connections: Arc::new(NullSink),
        };
        let starting = spawn_blocking(move || Host::start(config, parts));
        Ok(Node {
            address: advertise.unwrap_or(bound_address).to_string(),
            host: Arc::new(starting.await??),
            log,
            request_timeout: REQUEST_TIMEOUT_ELECTIONS
                * election_timeout.max(Duration::from_secs(1)),
        })
    }
}

/// Parses `HOST:PORT`.
fn parse_address(text: &str) -> Result<PeerAddress, StartError> {
    let parts = text.rsplit_once(':');
    let parts = parts.and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.ok_or_else(|| StartError::Address(text.to_owned()))?;
    let host = host.trim_start_matches('[').trim_end_matches(']');
    if host.is_empty() {
        return Err(StartError::Address(text.to_owned()));
    }
    Ok(PeerAddress {
        host: host.to_owned(),
        port,
    })
}

/// A running node. Dropping it blocks until it has stopped. Only [`Self::shut_down`] transfers its leaderships first.
pub struct Node<M: StateMachine> {
    address: String,
    host: Arc<Host<M>>,
    log: Arc<LogDb>,
    request_timeout: Duration,
}

// `builder` does not depend on the state machine. It is defined for one arbitrary type, so that callers need no type argument.
impl Node<InMemory<()>> {
    /// Returns a builder for the node with this id. Each node needs a data directory of its own.
    pub fn builder(id: u32, dir: impl AsRef<Path>) -> Builder {
        Builder {
            id,
            dir: dir.as_ref().to_owned(),
            listen: "127.0.0.1:0".to_owned(),
            advertise: None,
            authentication: Authentication::None,
            trusts_network: false,
            cluster: 1,
            events: Arc::new(NullSink),
            configure_engine: Box::new(|_| {}),
            configure_log: Box::new(|_| {}),
        }
    }
}

impl<M: StateMachine> Node<M> {
    /// The address that peers dial, as `HOST:PORT`.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Creates a group with these voters, given by id and address. Each of those nodes must make the same call.
    ///
    /// The call has no effect if this node already has the group, whatever its members are. A service can therefore
    /// repeat it at each start.
    ///
    /// A *wiped* node is one that has lost its data directory. The other members detect that, and count the node again only after it
    /// has rejoined the group. This call starts the rejoin, which needs a quorum of the other voters. Reads on the wiped node fail until
    /// it is a voter again.
    ///
    /// A member that has been offline ever since the wiped node was first added has never seen the lost data directory, so it cannot
    /// detect the wipe. Acknowledged commands can be lost if such members and the wiped nodes together are a majority of `members`.
    /// For example, node 3 of three has never been online, and node 1 is wiped. Nodes 1 and 3 can then start the group again, empty.
    ///
    /// # Errors
    /// The members are invalid or omit this node, or the log cannot be written. A node that has left the group gets
    /// [`BootstrapError::HasLeft`], and can only [join](Self::join) it.
    pub async fn create<A: AsRef<str>>(
        &self,
        group: u32,
        members: impl IntoIterator<Item = (u32, A)>,
    ) -> Result<(), GroupError> {
        let members = membership(members)?;
        match self.host.bootstrap(GroupId(group), members).await {
            Ok(()) | Err(BootstrapError::Exists(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Creates many groups with the same members in one batch. Each is created as by [`Self::create`].
    ///
    /// # Errors
    /// [`GroupError::NotCreated`] lists the groups that failed.
    pub async fn create_all<A: AsRef<str>>(
        &self,
        groups: impl IntoIterator<Item = u32>,
        members: impl IntoIterator<Item = (u32, A)>,
    ) -> Result<(), GroupError> {
        let batch = batch(groups, &membership(members)?);
        let mut failed = self.host.bootstrap_all(batch).await;
        failed.retain(|(_, error)| !matches!(error, BootstrapError::Exists(_)));
        if failed.is_empty() {
            Ok(())
        } else {
            Err(GroupError::NotCreated(failed))
        }
    }

    /// Adds this node to a running group. `members` lists this node and at least one running member. The node catches up
    /// as a learner, and the call returns when it is a voter.
    ///
    /// The call waits for a leader without a time limit, so wrap it in a timeout. Calling again is safe.
    ///
    /// # Errors
    /// The members are invalid, the leader refuses the node, or the log cannot be written.
    pub async fn join<A: AsRef<str>>(
        &self,
        group: u32,
        members: impl IntoIterator<Item = (u32, A)>,
    ) -> Result<(), GroupError> {
        let members = membership(members)?;
        Ok(self.host.join(GroupId(group), members).await?)
    }

    /// Joins many groups with the same members in one batch, each as by [`Self::join`]. Waits for at most `timeout`.
    ///
    /// # Errors
    /// [`GroupError::NotJoined`] lists the groups that failed or need more time. Calling again is safe.
    pub async fn join_all<A: AsRef<str>>(
        &self,
        groups: impl IntoIterator<Item = u32>,
        members: impl IntoIterator<Item = (u32, A)>,
        timeout: Duration,
    ) -> Result<(), GroupError> {
        let batch = batch(groups, &membership(members)?);
        let failed = self.host.join_all(batch, timeout).await;
        if failed.is_empty() {
            Ok(())
        } else {
            Err(GroupError::NotJoined(failed))
        }
    }

    /// Removes this node from a group, and returns when its replica is deleted.
    ///
    /// The call waits for a quorum without a time limit, so wrap it in a timeout.
    ///
    /// # Errors
    /// The node is not a member, or has stopped serving. The last voter that stores data cannot leave while the group has other
    /// members, such as learners.
    pub async fn leave(&self, group: u32) -> Result<(), LeaveError> {
        self.host.leave(GroupId(group)).await
    }

    /// Proposes a command, and returns its output once a quorum has stored it and this node has applied it. A follower
    /// forwards the command to the leader. The time limit is five election timeouts, and at least 5 s.
    ///
    /// # Errors
    /// The command may still take effect after [`ProposeError::Unknown`] and [`ProposeError::Stopped`], and when the
    /// future is dropped.
    pub async fn propose(
        &self,
        group: u32,
        command: impl Into<Bytes>,
    ) -> Result<M::Output, ProposeError> {
        let group = GroupId(group);
        let proposal = self
            .host
            .propose_within(group, command.into(), self.request_timeout);
        proposal.await
    }

    /// Waits until the [state machine](Self::machine) has applied all of the group's commands that were acknowledged
    /// before the call. Returns the read index (thesis §6.4): a read is linearizable if it sees a state that has applied that index.
    ///
    /// # Errors
    /// No leader confirmed the read in time, or this node has no usable state of the group. A retry is always safe.
    pub async fn read_index(&self, group: u32) -> Result<Index, ReadError> {
        let group = GroupId(group);
        self.host
            .read_index_within(group, self.request_timeout)
            .await
    }

    /// The state machine of this node. It may lag: see [`Self::read_index`].
    pub fn machine(&self) -> &M {
        self.host.machine()
    }

    /// Returns the time for which a request waits for a leader and for its result.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.request_timeout
    }

    /// The engine's interface for status, membership changes, leadership transfers and snapshots.
    pub fn host(&self) -> &Arc<Host<M>> {
        &self.host
    }

    /// The log that all groups share, with its metrics and sizes.
    pub fn log(&self) -> &Arc<LogDb> {
        &self.log
    }

    /// Transfers this node's leaderships to other nodes, and waits for at most 5 s for that. Then stops all groups, and closes the
    /// data directory. Later requests are refused.
    ///
    /// # Errors
    /// The state machine could not flush its state. The next start applies the missing commands from the log.
    pub async fn shut_down(&self) -> Result<(), M::Error> {
        self.host.hand_over_all(TRANSFER_TIMEOUT).await;
        let (host, log) = (Arc::clone(&self.host), Arc::clone(&self.log));
        let stopped = spawn_blocking(move || {
            let flushed = host.shut_down();
            log.close();
            flushed
        });
        // The task has no result if it has panicked, or if a stopping runtime has dropped it.
        stopped.await.unwrap_or(Ok(()))
    }
}

/// The methods for [`InMemory`], the state machine that keeps one [`State`] in memory for each group.
impl<S: State> Node<InMemory<S>> {
    /// Proposes a command as [`Self::propose`] does, and returns the output of [`State::apply`].
    ///
    /// # Errors
    /// The command is empty, or the proposal failed.
    pub async fn call(
        &self,
        group: u32,
        command: impl Into<Bytes>,
    ) -> Result<S::Output, CallError> {
        let command = command.into();
        if command.is_empty() {
            return Err(CallError::Empty);
        }
        let output = self.propose(group, command).await?;
        // `InMemory` returns `None` only for an entry that is not a command.
        Ok(output.ok_or(ProposeError::Unknown)?)
    }

    /// Calls `inspect` with a group's state, and returns its result. The read is linearizable.
    ///
    /// # Errors
    /// The errors are those of [`Self::read_index`].
    pub async fn read<T>(&self, group: u32, inspect: impl FnOnce(&S) -> T) -> Result<T, ReadError> {
        let min_applied = self.read_index(group).await?;
        let group = GroupId(group);
        self.host
            .machine()
            .read_applied(group, min_applied, inspect)
    }
}

/// Builds a membership in which all these members are voters.
pub(crate) fn membership<A: AsRef<str>>(
    members: impl IntoIterator<Item = (u32, A)>,
) -> Result<Membership, StartError> {
    let member = |(id, text): (u32, A)| {
        let member = Member {
            role: MemberRole::Voter,
            address: parse_address(text.as_ref())?,
        };
        Ok((NodeId::new(id).ok_or(StartError::Id)?, member))
    };
    let members: Result<_, StartError> = members.into_iter().map(member).collect();
    Ok(Membership::new(members?))
}

/// Pairs each group with a copy of the membership.
fn batch(
    groups: impl IntoIterator<Item = u32>,
    members: &Membership,
) -> Vec<(GroupId, Membership)> {
    let with_members = |group| (GroupId(group), members.clone());
    groups.into_iter().map(with_members).collect()
}
