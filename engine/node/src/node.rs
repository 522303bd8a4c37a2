//! A node in this process: log, snapshots, connections and groups, put together.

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

/// How long a node that stops waits for the next leaders of its groups.
const HAND_OVER: Duration = Duration::from_secs(5);
/// How many election timeouts a request waits for a leader, and for its result.
const PATIENCE_ELECTIONS: u32 = 5;

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// Nodes are numbered from 1 on.
    #[error("a node's id is 1 or more")]
    Id,
    /// Other nodes cannot be told that one.
    #[error("a node that listens at {0} has to say where it is reached: Builder::advertise")]
    Everywhere(String),
    /// Whoever reached it there would be believed.
    #[error(
        "other machines reach a node at {0}, and nobody would ask them who they are: give it certificates \
         (Builder::authenticate), or trust the network (Builder::trust_network)"
    )]
    Exposed(SocketAddr),
    /// No address.
    #[error("`{0}` is no address: write HOST:PORT, as in 127.0.0.1:5001")]
    Address(String),
    /// The directory cannot be used.
    #[error(transparent)]
    Log(#[from] multiraft_logdb::Error),
    /// Nobody can be listened to.
    #[error(transparent)]
    Transport(multiraft_transport::Error),
    /// The groups cannot begin.
    #[error(transparent)]
    Groups(#[from] multiraft_engine::error::StartError),
    /// The runtime stops.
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

/// Why a group is not created or joined.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
    /// A member that there cannot be.
    #[error(transparent)]
    Member(#[from] StartError),
    /// See there.
    #[error(transparent)]
    Create(#[from] BootstrapError),
    /// See there.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// These groups of a batch were not created. The others were.
    #[error("not created: {}", summary(.0))]
    NotCreated(Vec<(GroupId, BootstrapError)>),
    /// These groups of a batch were not joined. The others were.
    #[error("not joined: {}", summary(.0))]
    NotJoined(Vec<(GroupId, JoinError)>),
}

/// The first failure of a batch, and the number of the others.
fn summary(failures: &[(GroupId, impl std::fmt::Display)]) -> String {
    match failures {
        [] => "no group".to_owned(),
        [(group, error)] => format!("group {group} ({error})"),
        [(group, error), rest @ ..] => format!("group {group} ({error}) and {} more", rest.len()),
    }
}

/// Why a command has no output.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// Nothing was sent.
    #[error("a command has at least one byte")]
    Empty,
    /// See there: it tells whether the command may have taken effect.
    #[error(transparent)]
    Proposal(#[from] ProposeError),
}

/// How a node is to be. See [`Node::builder`].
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
    change: Box<dyn FnOnce(&mut Config) + Send>,
    change_log: Box<dyn FnOnce(&mut Options) + Send>,
}

/// Nobody wants to know.
struct Nobody;

impl EventSink for Nobody {
    fn on_events(&self, _: Vec<GroupEvent>) {}
}

impl ConnectionSink for Nobody {
    fn on_connection(&self, _: NodeId, _: &PeerAddress, _: ConnectionKind, _: ConnectionState) {}
}

impl Builder {
    /// Where the other nodes reach this one, as `HOST:PORT`; port 0 takes a free one. The default is 127.0.0.1:0. Where other
    /// machines reach it, it has to [`authenticate`](Self::authenticate) them, or to [trust](Self::trust_network) them all.
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.listen = address.into();
        self
    }

    /// The address that other nodes are told, where it is not the one that is listened at.
    pub fn advertise(mut self, address: impl Into<String>) -> Self {
        self.advertise = Some(address.into());
        self
    }

    /// How nodes show each other who they are: by certificates, each for one node, or by a secret that all know. The default is
    /// not at all.
    pub fn authenticate(mut self, authentication: Authentication) -> Self {
        self.authentication = authentication;
        self
    }

    /// Lets other machines reach this node though it asks for no certificates: all of them can read and change everything.
    pub fn trust_network(mut self) -> Self {
        self.trusts_network = true;
        self
    }

    /// Nodes of another cluster are refused. The default is 1.
    pub fn cluster(mut self, id: u64) -> Self {
        self.cluster = id;
        self
    }

    /// Who is told what happens to the groups.
    pub fn events(mut self, events: Arc<dyn EventSink>) -> Self {
        self.events = events;
        self
    }

    /// Changes the engine's settings.
    pub fn configure(mut self, change: impl FnOnce(&mut Config) + Send + 'static) -> Self {
        self.change = Box::new(change);
        self
    }

    /// Changes the log's settings.
    pub fn configure_log(mut self, change: impl FnOnce(&mut Options) + Send + 'static) -> Self {
        self.change_log = Box::new(change);
        self
    }

    /// Opens the directory, and starts all groups that are in it.
    ///
    /// # Errors
    /// Each says what to do.
    pub async fn start<M: StateMachine>(self, machine: M) -> Result<Node<M>, StartError> {
        let node = NodeId::new(self.id).ok_or(StartError::Id)?;
        let listen = address(&self.listen)?;
        let advertise = self.advertise.as_deref().map(address).transpose()?;
        if advertise.is_none() && matches!(listen.host.as_str(), "0.0.0.0" | "::") {
            return Err(StartError::Everywhere(self.listen));
        }
        let identity = Identity {
            cluster_id: self.cluster,
            node,
        };
        let (dir, change_log) = (self.dir, self.change_log);
        let opened = spawn_blocking(move || {
            let mut options = Options::new(dir.join("log"), identity);
            change_log(&mut options);
            let log = LogDb::open(options)?;
            let snapshots = SnapshotDir::open_dir(&dir.join("snapshots"), log.incarnation())?;
            Ok::<_, multiraft_logdb::Error>((log, snapshots))
        });
        let (log, snapshots) = opened.await??;
        let net = multiraft_transport::Config {
            host: listen.host.clone(),
            port: listen.port,
            advertise: advertise.clone(),
            authentication: self.authentication,
            is_exposed: self.trusts_network,
            ..multiraft_transport::Config::new(self.cluster, node, log.incarnation())
        };
        let transport = TcpTransport::bind(net, snapshots.clone(), Handle::current()).await?;
        let own = PeerAddress {
            port: transport.local_addr().port(),
            ..listen
        };
        let mut config = Config::new(node);
        (self.change)(&mut config);
        (config.node, config.incarnation) = (node, log.incarnation());
        let election = config.tick * config.limits.election_ticks;
        let parts = Parts {
            log: log.clone(),
            transport,
            machine: Arc::new(machine),
            snapshots,
            events: self.events,
            connections: Arc::new(Nobody),
        };
        let host = spawn_blocking(move || Host::start(config, parts));
        Ok(Node {
            address: advertise.unwrap_or(own).to_string(),
            host: Arc::new(host.await??),
            log,
            patience: PATIENCE_ELECTIONS * election.max(Duration::from_secs(1)),
        })
    }
}

fn address(text: &str) -> Result<PeerAddress, StartError> {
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

/// A node that runs. One that is dropped stops as well, and blocks until it has.
pub struct Node<M: StateMachine> {
    address: String,
    host: Arc<Host<M>>,
    log: Arc<LogDb>,
    patience: Duration,
}

impl Node<InMemory<()>> {
    /// The node with this id, and its directory: all that it stores is there, and no other node's.
    pub fn builder(id: u32, dir: impl AsRef<Path>) -> Builder {
        Builder {
            id,
            dir: dir.as_ref().to_owned(),
            listen: "127.0.0.1:0".to_owned(),
            advertise: None,
            authentication: Authentication::None,
            trusts_network: false,
            cluster: 1,
            events: Arc::new(Nobody),
            change: Box::new(|_| {}),
            change_log: Box::new(|_| {}),
        }
    }
}

impl<M: StateMachine> Node<M> {
    /// Where the other nodes reach this one.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Starts a new group with these members, by id and address. The node of each makes the same call. Where the group is
    /// here already nothing happens, whoever its members are by now: so a service can call this at each start. A node that has
    /// left the group for good is refused: it can only [join](Self::join) again.
    ///
    /// # Errors
    /// Each says what to do.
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

    /// As [`Self::create`] for many groups with the same members, in one batch.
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

    /// Makes this node a member of a group that runs. These are its members, as far as the caller knows them, and this node.
    /// Returns when it has its vote.
    ///
    /// # Errors
    /// Each says what to do. As long as nobody is reached there is no answer: bound the time.
    pub async fn join<A: AsRef<str>>(
        &self,
        group: u32,
        members: impl IntoIterator<Item = (u32, A)>,
    ) -> Result<(), GroupError> {
        let members = membership(members)?;
        Ok(self.host.join(GroupId(group), members).await?)
    }

    /// As [`Self::join`] for many groups with the same members, in one batch. Waits for at most `patience`.
    ///
    /// # Errors
    /// [`GroupError::NotJoined`] lists the groups that failed or need more time. Calling again is safe.
    pub async fn join_all<A: AsRef<str>>(
        &self,
        groups: impl IntoIterator<Item = u32>,
        members: impl IntoIterator<Item = (u32, A)>,
        patience: Duration,
    ) -> Result<(), GroupError> {
        let batch = batch(groups, &membership(members)?);
        let failed = self.host.join_all(batch, patience).await;
        if failed.is_empty() {
            Ok(())
        } else {
            Err(GroupError::NotJoined(failed))
        }
    }

    /// Takes this node out of a group, and deletes what it has of it. Returns when nothing is left here.
    ///
    /// # Errors
    /// Each says what to do. Without a quorum there is no answer: bound the time.
    pub async fn leave(&self, group: u32) -> Result<(), LeaveError> {
        self.host.leave(GroupId(group)).await
    }

    /// Sends a command to a group, through any node that has it. Gives its output once it is on the disks of a majority, and
    /// applied here. Waits some seconds for a leader if there is none.
    ///
    /// # Errors
    /// Whether it took effect is unknown after [`ProposeError::Unknown`] and [`ProposeError::Stopped`], and when the
    /// future is dropped.
    pub async fn propose(
        &self,
        group: u32,
        command: impl Into<Bytes>,
    ) -> Result<M::Output, ProposeError> {
        let group = GroupId(group);
        let proposal = self
            .host
            .propose_within(group, command.into(), self.patience);
        proposal.await
    }

    /// Waits until the [machine](Self::machine) has every command of the group that was acknowledged anywhere before. A read
    /// of a state that has applied the returned index is linearizable.
    ///
    /// # Errors
    /// See [`ReadError`]. Trying again is safe.
    pub async fn read_index(&self, group: u32) -> Result<Index, ReadError> {
        let group = GroupId(group);
        self.host.read_index_within(group, self.patience).await
    }

    /// The state machine of this node. It may lag: see [`Self::read_index`].
    pub fn machine(&self) -> &M {
        self.host.machine()
    }

    /// How long a request waits for a leader, and for its result.
    pub(crate) fn patience(&self) -> Duration {
        self.patience
    }

    /// All that the engine can do with groups: their status, changes of members, transfers, snapshots.
    pub fn host(&self) -> &Arc<Host<M>> {
        &self.host
    }

    /// The log of all groups: what it counts, how large it is.
    pub fn log(&self) -> &Arc<LogDb> {
        &self.log
    }

    /// Hands over what this node leads, for some seconds at most, stops all groups, and closes the directory. Requests that come
    /// later are refused.
    ///
    /// # Errors
    /// What the machine says: it could not make its state durable. The log has all of it.
    pub async fn shut_down(&self) -> Result<(), M::Error> {
        self.host.hand_over_all(HAND_OVER).await;
        let (host, log) = (Arc::clone(&self.host), Arc::clone(&self.log));
        let stopped = spawn_blocking(move || {
            let flushed = host.shut_down();
            log.close();
            flushed
        });
        stopped.await.unwrap_or(Ok(())) // the runtime stops: it was dropped there
    }
}

impl<S: State> Node<InMemory<S>> {
    /// As [`Self::propose`], with what [`State::apply`] returned.
    ///
    /// # Errors
    /// See [`CallError`].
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
        Ok(output.ok_or(ProposeError::Unknown)?)
    }

    /// Looks at a group's state, with every command in it that was acknowledged anywhere before.
    ///
    /// # Errors
    /// Each says what to do.
    pub async fn read<T>(&self, group: u32, look: impl FnOnce(&S) -> T) -> Result<T, ReadError> {
        let needed = self.read_index(group).await?;
        let group = GroupId(group);
        self.host.machine().look(group, needed, look)
    }
}

pub(crate) fn membership<A: AsRef<str>>(
    members: impl IntoIterator<Item = (u32, A)>,
) -> Result<Membership, StartError> {
    let member = |(id, text): (u32, A)| {
        let member = Member {
            role: MemberRole::Voter,
            address: address(text.as_ref())?,
        };
        Ok((NodeId::new(id).ok_or(StartError::Id)?, member))
    };
    let members: Result<_, StartError> = members.into_iter().map(member).collect();
    Ok(Membership::new(members?))
}

fn batch(
    groups: impl IntoIterator<Item = u32>,
    members: &Membership,
) -> Vec<(GroupId, Membership)> {
    let with_members = |group| (GroupId(group), members.clone());
    groups.into_iter().map(with_members).collect()
}
