//! A node's events and its failure, for the service and for its log.

use std::collections::BTreeSet;
use std::sync::Arc;

use multiraft_engine::error::NodeFailure;
use multiraft_engine::events::{EventSink, GroupEvent};
use multiraft_engine::host::ConnectionSink;
use multiraft_engine::state_machine::{GroupError, StateMachine};
use multiraft_engine::traits::{ConnectionKind, ConnectionState, PeerAddress};
use multiraft_engine::types::{NodeId, Term};
use parking_lot::{Mutex, RwLock};
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::sync::watch;

use crate::node::Node;
use crate::status::{Member, members_of};

/// The number of events by which a subscriber may fall behind.
const CAPACITY: usize = 1 << 15;

/// A change on this node. The events of one group arrive in order.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Event {
    /// The replica has its state, and can serve. This also ends a [halt](Self::Halted).
    #[non_exhaustive]
    Ready {
        /// The group.
        group: u32,
    },
    /// The term or the leader that this node knows has changed.
    ///
    /// A node that is cut off may learn seconds after its successor's election that it no longer leads. This event is therefore no lock.
    #[non_exhaustive]
    Leader {
        /// The group.
        group: u32,
        /// The term.
        term: Term,
        /// The leader's node id, or `None` if none is known.
        leader: Option<u32>,
    },
    /// A membership change has taken effect on this node.
    #[non_exhaustive]
    Members {
        /// The group.
        group: u32,
        /// All members after the change.
        members: Vec<Member>,
    },
    /// The replica has stopped serving until its next [`Self::Ready`]. Other groups are not affected.
    #[non_exhaustive]
    Halted {
        /// The group.
        group: u32,
        /// The cause.
        error: GroupError,
    },
    /// This node has left the group or was removed from it, and its replica is being deleted.
    #[non_exhaustive]
    Left {
        /// The group.
        group: u32,
    },
    /// A connection to a peer was established.
    #[non_exhaustive]
    Connected {
        /// The peer's id.
        node: u32,
    },
    /// The connection to a peer has ended, or the first attempt to connect has failed. The node dials a member again by itself.
    #[non_exhaustive]
    Disconnected {
        /// The peer's id.
        node: u32,
    },
    /// The whole node has stopped serving, as [`Node::failed`] reports.
    Failed(NodeFailure),
    /// The subscriber has fallen more than 32,768 events behind, and has missed this many. [`Node::status_all`] has the current state.
    Missed(u64),
}

/// A subscription to a node's events, from [`Node::events`].
#[derive(Debug)]
pub struct Events {
    /// `None` once the node has stopped.
    receiver: Option<broadcast::Receiver<Event>>,
    /// `None` once the failure was returned.
    failure: Option<watch::Receiver<Option<NodeFailure>>>,
}

impl Events {
    /// Waits for the next event. Returns `None` once the node has stopped, and all its events were returned. Dropping the future
    /// loses no event.
    pub async fn next(&mut self) -> Option<Event> {
        let (receiver, failure) = (self.receiver.as_mut(), self.failure.as_mut());
        let event = tokio::select! {
            biased;
            Some(failure) = async { wait_for_failure(failure?).await } => {
                self.failure = None;
                return Some(Event::Failed(failure));
            }
            event = async { Some(receiver?.recv().await) } => event?,
        };
        match event {
            Ok(event) => Some(event),
            Err(RecvError::Lagged(count)) => Some(Event::Missed(count)),
            Err(RecvError::Closed) => None,
        }
    }
}

/// Returns `None` if the node is dropped without a failure.
async fn wait_for_failure(
    failure: &mut watch::Receiver<Option<NodeFailure>>,
) -> Option<NodeFailure> {
    failure.wait_for(Option::is_some).await.ok()?.clone()
}

/// Events and the node's failure.
impl<M: StateMachine> Node<M> {
    /// Subscribes to this node's events from now on. For a complete picture, subscribe first, and then read [`Self::status_all`].
    ///
    /// A slow subscriber never delays the node: it [misses](Event::Missed) events instead.
    pub fn events(&self) -> Events {
        Events {
            receiver: self.publisher.subscribe(),
            failure: Some(self.host.watch_failure()),
        }
    }

    /// Waits until this node has stopped serving, and returns the cause. The call never returns on a healthy node, and a
    /// [shutdown](Self::shut_down) is no failure.
    ///
    /// A failed node refuses all requests and closes its connections, and its peers elect other leaders. The process keeps running.
    /// A service should therefore wait for this call beside its own work, and then shut the node down and exit.
    pub async fn failed(&self) -> NodeFailure {
        match wait_for_failure(&mut self.host.watch_failure()).await {
            Some(failure) => failure,
            None => std::future::pending().await,
        }
    }
}

/// Passes the engine's events to the subscribers and to the application's sink, and logs them.
pub(crate) struct Publisher {
    sink: Option<Arc<dyn EventSink>>,
    channel: RwLock<Channel>,
    /// The peers whose last event was [`Event::Disconnected`]. Their further failed attempts to connect have no event.
    disconnected: Mutex<BTreeSet<NodeId>>,
}

enum Channel {
    /// Nobody has subscribed yet, so no memory is allocated.
    Unused,
    Open(broadcast::Sender<Event>),
    /// The node has stopped.
    Closed,
}

impl Publisher {
    pub fn new(sink: Option<Arc<dyn EventSink>>) -> Self {
        Self {
            sink,
            channel: RwLock::new(Channel::Unused),
            disconnected: Mutex::default(),
        }
    }

    /// Ends all subscriptions.
    pub fn close(&self) {
        *self.channel.write() = Channel::Closed;
    }

    /// Returns `None` if the node has stopped.
    fn subscribe(&self) -> Option<broadcast::Receiver<Event>> {
        let mut channel = self.channel.write();
        match &*channel {
            Channel::Open(sender) => Some(sender.subscribe()),
            Channel::Closed => None,
            Channel::Unused => {
                let (sender, receiver) = broadcast::channel(CAPACITY);
                *channel = Channel::Open(sender);
                Some(receiver)
            }
        }
    }

    fn publish(&self, events: impl IntoIterator<Item = Event>) {
        if let Channel::Open(sender) = &*self.channel.read() {
            for event in events {
                drop(sender.send(event)); // all subscribers may have gone
            }
        }
    }
}

/// Returns `None` for the events of snapshots and compactions.
fn convert(event: &GroupEvent) -> Option<Event> {
    Some(match event {
        GroupEvent::MemberReady { group, .. } => Event::Ready { group: group.0 },
        GroupEvent::LeaderUpdated {
            group,
            term,
            leader,
        } => Event::Leader {
            group: group.0,
            term: *term,
            leader: leader.map(NodeId::get),
        },
        GroupEvent::MembershipChanged {
            group, membership, ..
        } => Event::Members {
            group: group.0,
            members: members_of(membership),
        },
        GroupEvent::Halted { group, error } => Event::Halted {
            group: group.0,
            error: error.clone(),
        },
        GroupEvent::Left { group } => Event::Left { group: group.0 },
        GroupEvent::Snapshot { .. } => return None,
    })
}

impl EventSink for Publisher {
    fn on_events(&self, events: Vec<GroupEvent>) {
        for event in &events {
            // One lost peer can change thousands of groups, so these lines are not at the level INFO.
            tracing::debug!(?event, "an event of a group");
        }
        self.publish(events.iter().filter_map(convert));
        if let Some(sink) = &self.sink {
            sink.on_events(events);
        }
    }
}

impl ConnectionSink for Publisher {
    fn on_connection(
        &self,
        peer: NodeId,
        address: &PeerAddress,
        kind: ConnectionKind,
        state: ConnectionState,
    ) {
        if kind != ConnectionKind::Messages {
            return; // each transfer of a snapshot has a connection of its own
        }
        let (mut disconnected, node) = (self.disconnected.lock(), peer.get());
        if state == ConnectionState::Established {
            disconnected.remove(&peer);
            tracing::info!(%peer, %address, "connected to a peer");
            self.publish([Event::Connected { node }]);
        } else if disconnected.insert(peer) {
            if state != ConnectionState::Closed {
                tracing::warn!(%peer, %address, "a peer is unreachable");
            }
            self.publish([Event::Disconnected { node }]);
        }
    }
}
