//! Tracks the state of this node's groups and connections, and streams it to *watchers*, the clients of the gRPC call `Node.Watch`.
//!
//! A watcher first gets the current state, and then each later event in order.
//!
//! Invariants:
//! - No event is missed or repeated between the current state and the later events, because subscribing and publishing hold the
//!   same lock.
//! - Events pass through a bounded ring buffer ([`feed`]). A watcher that falls too far behind is told how many events it has lost.
//! - Neither a slow watcher nor a large number of watchers delays the publisher.
//!
//! A replica that starts with an empty disk cannot tell whether its group is new or its own data was wiped. Its events are therefore
//! *withheld* (stored, but not published) until the group has *admitted* it, that is, accepted it as a member.

mod admission;
pub mod feed;
mod queries;
pub(crate) mod replays;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::SystemTime;

use feed::{Feed, Watcher};
use multiraft_engine::events::{EventSink, GroupEvent, SnapshotEvent};
use multiraft_engine::host::ConnectionSink;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::state_machine::Withdrawal;
use multiraft_engine::traits::{ConnectionKind, ConnectionState, PeerAddress};
use multiraft_engine::types::{GroupId, NodeId, Term};
use multiraft_proto::console::Leadership;
use multiraft_proto::node::event::Event as Kind;
use multiraft_proto::node::{
    ConnectionEstablishedEvent, ConnectionFailedEvent, ConnectionInfo, Event, LeaderUpdatedEvent,
    LogCompactedEvent, LogDbCompactedEvent, MemberReadyEvent, MembershipChangedEvent,
    SendSnapshotAbortedEvent, SendSnapshotCompletedEvent, SendSnapshotStartedEvent,
    SnapshotCompactedEvent, SnapshotCreatedEvent, SnapshotReceivedEvent, SnapshotRecoveredEvent,
};
use multiraft_server_cluster::internal::health::{Admission, Elections};
use multiraft_server_cluster::is_directory;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::sole_tenant::FIRST_GROUPS;

/// The maximum length of a group's leader history.
const MAX_LEADERS: usize = 16;

/// Receives the engine's events, keeps the state that they describe, and publishes them to watchers.
pub struct EventHub {
    node: NodeId,
    /// The random id of the node's data directory, which a wiped disk loses. A replica counts as admitted once its group's membership
    /// records this id. If the field is `None`, no events are withheld ([`admission`]).
    incarnation: Option<u64>,
    node_state: Mutex<NodeState>,
    feed: Arc<Feed>,
    /// Signals an addition to [`NodeState::newly_connected`].
    peer_connected: Notify,
    /// Signals that a replica in [`NodeState::replays`] may now know its leader.
    replay_may_have_leader: Notify,
}

/// The state of the node's replicas and connections. It includes the events that describe this state, which a new watcher gets first.
#[derive(Default)]
struct NodeState {
    groups: BTreeMap<GroupId, GroupState>,
    /// The groups that this node has left and that continue on other nodes, with their last known members.
    left: BTreeMap<GroupId, Arc<Membership>>,
    /// The first groups of tenants that this node has had or has been told of, even if they have ended since.
    first_groups: Vec<GroupId>,
    /// The open connections of each peer and kind. One peer may have several connections for snapshots. No list is empty.
    connections: BTreeMap<(NodeId, ConnectionKind), Vec<OpenConnection>>,
    /// The peers that have connected since the last call of [`EventHub::take_newly_connected`].
    newly_connected: BTreeMap<NodeId, PeerAddress>,
    /// The replicas that are in a *replay*: they have loaded their state, but have not yet caught up with their leader.
    replays: BTreeMap<GroupId, replays::ReplayId>,
    /// The replicas that have lost their leader.
    leaderless: BTreeSet<GroupId>,
    /// The counter from which each new replay gets its `ReplayId`.
    last_replay_id: u64,
    /// The new replicas that their group has not admitted yet.
    unadmitted: BTreeMap<GroupId, Admission>,
    /// The replicas that have stopped serving but keep their data, with the reason.
    withdrawn: BTreeMap<GroupId, Withdrawal>,
    /// The elections since the last call of [`EventHub::take_elections`].
    elections: Elections,
    /// The number of replicas that were deleted since the node's start.
    deletions: u64,
}

struct OpenConnection {
    address: PeerAddress,
    /// The event that has announced the connection.
    event: Event,
}

impl NodeState {
    /// Handles a replica that has stopped, and so no longer waits to catch up or to be admitted.
    fn forget_replay_and_admission(&mut self, group: GroupId) {
        self.replays.remove(&group);
        self.unadmitted.remove(&group);
    }

    /// Removes a connection that has closed.
    fn end_connection(&mut self, node: NodeId, kind: ConnectionKind, address: &PeerAddress) {
        let Entry::Occupied(mut entry) = self.connections.entry((node, kind)) else {
            return;
        };
        let open_connections = entry.get_mut();
        if let Some(index) = open_connections
            .iter()
            .position(|open| open.address == *address)
        {
            open_connections.remove(index);
        }
        if open_connections.is_empty() {
            entry.remove();
        }
    }
}

/// The last published state of one local replica.
#[derive(Default)]
struct GroupState {
    /// The `MemberReady` event, if the replica is ready, and one `MembershipChanged` event for each member.
    member_events: Vec<Event>,
    membership: Arc<Membership>,
    /// The newest term and its leader. `None` until the engine has reported a term.
    last_leader_update: Option<LeaderUpdate>,
    /// The recent leaders, the newest first.
    leader_history: Vec<Leadership>,
    /// The number of leaders that were seen since the node's start.
    leader_changes: u64,
}

/// A term and its leader, with the event that has reported them.
struct LeaderUpdate {
    term: Term,
    /// `None` if the term has no known leader.
    leader: Option<NodeId>,
    event: Event,
}

impl GroupState {
    /// Returns the leader of the newest term, if one is known.
    fn leader(&self) -> Option<NodeId> {
        self.last_leader_update.as_ref()?.leader
    }

    /// Whether the replica has loaded a usable state, and has not halted since.
    fn is_ready(&self) -> bool {
        let is_ready = |event: &Event| matches!(event.event, Some(Kind::MemberReady(_)));
        self.member_events.iter().any(is_ready)
    }

    /// Adds an entry to the leader history. Consecutive terms without a leader share one entry, whose `node_id` is 0. The terms
    /// before the first known leader get no entry.
    fn add_to_leader_history(&mut self, term: Term, leader: Option<NodeId>, now: SystemTime) {
        let newest_entry = self.leader_history.first();
        let was_leaderless = newest_entry.is_none_or(|entry| entry.node_id == 0);
        if leader.is_none() && was_leaderless {
            return;
        }
        let since = now
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        self.leader_changes += u64::from(leader.is_some());
        self.leader_history.truncate(MAX_LEADERS - 1);
        self.leader_history.insert(
            0,
            Leadership {
                since_millis: u64::try_from(since.as_millis()).unwrap_or_default(),
                term: term.0,
                node_id: leader.map_or(0, NodeId::get),
            },
        );
    }
}

impl EventHub {
    /// Returns an empty hub for this node.
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            incarnation: None,
            node_state: Mutex::default(),
            feed: Arc::default(),
            peer_connected: Notify::new(),
            replay_may_have_leader: Notify::new(),
        }
    }

    /// Records groups that the node left before its last restart, and that continue on other nodes. Each has its last known members.
    pub(crate) fn record_left_groups(
        &self,
        groups: impl IntoIterator<Item = (GroupId, Membership)>,
    ) {
        let groups = groups
            .into_iter()
            .map(|(group, members)| (group, Arc::new(members)));
        self.node_state.lock().left.extend(groups);
    }

    /// Remembers that these groups exist or have existed.
    pub(crate) fn learn_of(&self, groups: impl IntoIterator<Item = GroupId>) {
        let mut node_state = self.node_state.lock();
        for group in groups {
            self.learn_of_group(&mut node_state, group);
        }
    }

    /// Adds a group to [`NodeState::first_groups`]. All peers then count as newly connected, which makes the address book tell them.
    fn learn_of_group(&self, node_state: &mut NodeState, group: GroupId) {
        let known = &mut node_state.first_groups;
        if known.len() == FIRST_GROUPS || known.contains(&group) || is_directory(group.0) {
            return;
        }
        known.push(group);
        for (&(node, kind), open) in &node_state.connections {
            if let (ConnectionKind::Messages, Some(connection)) = (kind, open.last()) {
                let address = connection.address.clone();
                node_state.newly_connected.insert(node, address);
            }
        }
        self.peer_connected.notify_one();
    }

    /// Returns the task that wakes watchers when they have new events. The caller must run the task, which never ends.
    pub fn waking(&self) -> impl Future<Output = ()> + Send + 'static {
        let feed = Arc::clone(&self.feed);
        async move { feed.wake_watchers().await }
    }

    /// Returns the current state as events, and a stream of all later events.
    pub fn subscribe(&self) -> (Vec<Event>, Watcher) {
        let node_state = self.node_state.lock();
        let groups = node_state
            .groups
            .iter()
            .filter(|(group, _)| !node_state.withholds(**group));
        let groups = groups.flat_map(|(_, group)| {
            group
                .member_events
                .iter()
                .chain(group.last_leader_update.iter().map(|update| &update.event))
        });
        let connections = node_state
            .connections
            .values()
            .flatten()
            .map(|connection| &connection.event);
        (
            groups.chain(connections).cloned().collect(),
            self.feed.watch(),
        )
    }

    /// Returns up to `limit` recent events, the newest first.
    pub fn newest(&self, limit: usize) -> Vec<Event> {
        self.feed.newest(limit)
    }

    /// Returns the peers to which this node has an open connection for Raft messages.
    pub fn connected(&self) -> Vec<NodeId> {
        let node_state = self.node_state.lock();
        let connections = node_state.connections.keys();
        let for_messages = connections.filter(|(_, kind)| *kind == ConnectionKind::Messages);
        for_messages.map(|(node, _)| *node).collect()
    }

    /// Waits for a new connection for Raft messages. Returns the peers that have connected since the last call.
    pub(crate) async fn take_newly_connected(&self) -> BTreeMap<NodeId, PeerAddress> {
        self.peer_connected.notified().await;
        std::mem::take(&mut self.node_state.lock().newly_connected)
    }

    /// Returns the newest leader of each group that has got one since the last call.
    pub(crate) fn take_elections(&self) -> Elections {
        std::mem::take(&mut self.node_state.lock().elections)
    }

    /// Records a group's new term or leader, and publishes the event.
    fn on_leader_updated(
        &self,
        node_state: &mut NodeState,
        group: GroupId,
        term: Term,
        leader: Option<NodeId>,
        now: SystemTime,
    ) {
        let group_state = node_state.groups.entry(group).or_default();
        // An event that repeats the last term and leader is dropped.
        if matches!(&group_state.last_leader_update, Some(last) if (last.term, last.leader) == (term, leader))
        {
            return;
        }
        let updated = LeaderUpdatedEvent {
            group_id: group.0,
            term: term.0,
            leader: leader.map_or(0, |node| u64::from(node.get())),
        };
        let event = timestamped(now, Kind::LeaderUpdated(updated));
        group_state.add_to_leader_history(term, leader, now);
        group_state.last_leader_update = Some(LeaderUpdate {
            term,
            leader,
            event: event.clone(),
        });
        node_state.update_leaderless(group, leader);
        (node_state.elections.0).extend(leader.map(|leader| (group, (term, leader))));
        self.publish_unless_withheld(node_state, group, event);
        // A replica that has won an election is evidently a member, so it counts as admitted.
        if leader == Some(self.node) {
            self.on_admitted(node_state, group, now);
        }
    }
}

fn membership_changed(group: GroupId, node: NodeId) -> Kind {
    Kind::MembershipChanged(MembershipChangedEvent {
        group_id: group.0,
        node_id: u64::from(node.get()),
    })
}

fn snapshot_event(group_id: u32, index: u64, event: SnapshotEvent) -> Kind {
    let peer = |node: NodeId| u64::from(node.get());
    match event {
        SnapshotEvent::Created => Kind::SnapshotCreated(SnapshotCreatedEvent { group_id, index }),
        SnapshotEvent::Compacted => {
            Kind::SnapshotCompacted(SnapshotCompactedEvent { group_id, index })
        }
        SnapshotEvent::SendStarted(to) => Kind::SendSnapshotStarted(SendSnapshotStartedEvent {
            group_id,
            index,
            to: peer(to),
        }),
        SnapshotEvent::SendCompleted(to) => {
            Kind::SendSnapshotCompleted(SendSnapshotCompletedEvent {
                group_id,
                index,
                to: peer(to),
            })
        }
        SnapshotEvent::SendAborted(to) => Kind::SendSnapshotAborted(SendSnapshotAbortedEvent {
            group_id,
            index,
            to: peer(to),
        }),
        SnapshotEvent::Received(from) => Kind::SnapshotReceived(SnapshotReceivedEvent {
            group_id,
            index,
            from: peer(from),
        }),
        SnapshotEvent::Recovered => {
            Kind::SnapshotRecovered(SnapshotRecoveredEvent { group_id, index })
        }
        SnapshotEvent::LogCompacted => Kind::LogCompacted(LogCompactedEvent { group_id, index }),
        SnapshotEvent::LogDbCompacted => {
            Kind::LogdbCompacted(LogDbCompactedEvent { group_id, index })
        }
    }
}

impl EventSink for EventHub {
    fn on_events(&self, events: Vec<GroupEvent>) {
        let mut node_state = self.node_state.lock();
        let now = SystemTime::now(); // read under the lock, so that the timestamps follow the order of the events
        for event in events {
            match event {
                GroupEvent::MemberReady { group, membership } => {
                    self.learn_of_group(&mut node_state, group);
                    let ready = MemberReadyEvent {
                        group_id: group.0,
                        node_id: u64::from(self.node.get()),
                    };
                    let nodes = membership.members.keys();
                    let changed = nodes.map(|&node| membership_changed(group, node));
                    let kinds = std::iter::once(Kind::MemberReady(ready)).chain(changed);
                    let member_events: Vec<Event> =
                        kinds.map(|kind| timestamped(now, kind)).collect();
                    // `on_loaded` decides whether the replica's events are withheld.
                    self.on_loaded(&mut node_state, group, &membership);
                    for event in &member_events {
                        self.publish_unless_withheld(&node_state, group, event.clone());
                    }
                    let group_state = node_state.groups.entry(group).or_default();
                    (group_state.member_events, group_state.membership) =
                        (member_events, membership);
                    node_state.begin_replay(group);
                }
                GroupEvent::MembershipChanged {
                    group,
                    membership,
                    changed,
                } => {
                    // A membership that records this node's incarnation proves the replica's admission.
                    if self.is_incarnation_recorded_in(&membership) {
                        self.on_admitted(&mut node_state, group, now);
                    }
                    for node in changed {
                        let event = timestamped(now, membership_changed(group, node));
                        self.publish_unless_withheld(&node_state, group, event);
                    }
                    // The stored events, which new watchers get, are rebuilt to list the current members.
                    let group_state = node_state.groups.entry(group).or_default();
                    let member_events = &mut group_state.member_events;
                    member_events.retain(|e| matches!(e.event, Some(Kind::MemberReady(_))));
                    let nodes = membership.members.keys();
                    let nodes =
                        nodes.map(|&node| timestamped(now, membership_changed(group, node)));
                    member_events.extend(nodes);
                    group_state.membership = membership;
                }
                GroupEvent::LeaderUpdated {
                    group,
                    term,
                    leader,
                } => self.on_leader_updated(&mut node_state, group, term, leader, now),
                GroupEvent::Left { group } => {
                    self.learn_of_group(&mut node_state, group);
                    node_state.deletions += 1;
                    node_state.forget_replay_and_admission(group);
                    node_state.withdrawn.remove(&group);
                    node_state.leaderless.remove(&group);
                    let group_state = node_state.groups.remove(&group).unwrap_or_default();
                    let mut members = group_state.membership.members.keys();
                    if members.any(|&node| node != self.node) {
                        node_state.left.insert(group, group_state.membership);
                    } else {
                        node_state.left.remove(&group); // this node was the last member
                    }
                }
                GroupEvent::Halted { group, error } => {
                    // Some errors, such as a log that conflicts with the peers' logs, mean that the replica has withdrawn.
                    if let Some(withdrawal) = error.withdrawal() {
                        node_state.withdrawn.insert(group, withdrawal);
                    }
                    // A halted replica cannot apply further entries, so new watchers must not see it as ready.
                    let member_events =
                        &mut node_state.groups.entry(group).or_default().member_events;
                    member_events.retain(|e| !matches!(e.event, Some(Kind::MemberReady(_))));
                    // A halted replica no longer waits to be admitted, so its withheld events are published. Otherwise watchers could
                    // miss its leader for good, because `on_leader_updated` drops any repetition of the withheld event.
                    self.publish_withheld(&mut node_state, group, now);
                    node_state.forget_replay_and_admission(group);
                }
                GroupEvent::Snapshot {
                    group,
                    index,
                    event,
                } => self
                    .feed
                    .publish(timestamped(now, snapshot_event(group.0, index.0, event))),
            }
        }
        if !node_state.replays.is_empty() {
            self.replay_may_have_leader.notify_one();
        }
    }
}

impl ConnectionSink for EventHub {
    fn on_connection(
        &self,
        node: NodeId,
        address: &PeerAddress,
        kind: ConnectionKind,
        state: ConnectionState,
    ) {
        let info = Some(ConnectionInfo {
            address: address.to_string(),
            snapshot: kind == ConnectionKind::Snapshots,
        });
        let mut node_state = self.node_state.lock();
        let now = SystemTime::now();
        let failed =
            |info| timestamped(now, Kind::ConnectionFailed(ConnectionFailedEvent { info }));
        let event = match state {
            ConnectionState::Established => {
                let established = ConnectionEstablishedEvent { info };
                let event = timestamped(now, Kind::ConnectionEstablished(established));
                let open_connections = node_state.connections.entry((node, kind)).or_default();
                open_connections.push(OpenConnection {
                    address: address.clone(),
                    event: event.clone(),
                });
                if kind == ConnectionKind::Messages {
                    node_state.newly_connected.insert(node, address.clone());
                    self.peer_connected.notify_one();
                }
                event
            }
            // A failed attempt to connect and a broken connection have the same event. Only the latter was open.
            ConnectionState::Failed => failed(info),
            ConnectionState::Broken => {
                node_state.end_connection(node, kind, address);
                failed(info)
            }
            ConnectionState::Closed => {
                node_state.end_connection(node, kind, address);
                return; // an orderly close has no event
            }
        };
        self.feed.publish(event);
    }
}

fn timestamped(at: SystemTime, kind: Kind) -> Event {
    Event {
        timestamp: Some(at.into()),
        event: Some(kind),
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll, Waker};

    use multiraft_engine::raft::membership::{Member, MemberRole};
    use tokio_stream::Stream;

    use super::*;

    fn node(id: u32) -> NodeId {
        NodeId::new(id).expect("not 0")
    }

    fn leader(term: u64, leader: u32) -> GroupEvent {
        GroupEvent::LeaderUpdated {
            group: GroupId(7),
            term: Term(term),
            leader: NodeId::new(leader),
        }
    }

    #[test]
    fn a_new_watcher_gets_the_current_state_and_then_each_change_once() {
        let hub = EventHub::new(node(1));
        hub.on_events(vec![leader(1, 0), leader(1, 2)]);
        let address = PeerAddress {
            host: "h".into(),
            port: 9,
        };
        let kind = ConnectionKind::Messages;
        hub.on_connection(node(2), &address, kind, ConnectionState::Established);
        let (current, mut live) = hub.subscribe();
        assert_eq!(current.len(), 2, "the last leader and the connection");
        hub.on_events(vec![leader(1, 2), leader(2, 3)]);
        let mut poll_event =
            || Pin::new(&mut live).poll_next(&mut Context::from_waker(Waker::noop()));
        let Poll::Ready(Some(Ok(event))) = poll_event() else {
            panic!("no event")
        };
        let Some(Kind::LeaderUpdated(event)) = event.event else {
            panic!("not a leader event")
        };
        assert_eq!((event.group_id, event.term, event.leader), (7, 2, 3));
        assert!(poll_event().is_pending(), "the repeated leader is no news");
    }

    #[test]
    fn a_group_is_elsewhere_if_this_node_has_left_it_and_other_members_remain() {
        let hub = EventHub::new(node(1));
        let group = GroupId(7);
        let member = Member {
            role: MemberRole::Voter,
            address: PeerAddress {
                host: "h".into(),
                port: 9,
            },
        };
        let ready = |nodes: &[u32]| {
            let members = nodes.iter().map(|&id| (node(id), member.clone()));
            let membership = Membership {
                members: members.collect(),
                ..Membership::default()
            };
            GroupEvent::MemberReady {
                group,
                membership: membership.into(),
            }
        };
        assert!(!hub.is_elsewhere(group), "nobody has heard of it");
        hub.on_events(vec![ready(&[1, 2]), GroupEvent::Left { group }]);
        assert!(hub.is_elsewhere(group));
        hub.on_events(vec![ready(&[1])]);
        assert!(!hub.is_elsewhere(group), "it is here again");
        hub.on_events(vec![GroupEvent::Left { group }]);
        assert!(!hub.is_elsewhere(group), "its last member has left");
        hub.record_left_groups([(group, Membership::default())]);
        assert!(hub.is_elsewhere(group), "as the log says");
    }

    #[test]
    fn a_new_watcher_is_told_of_the_connections_that_are_up_and_of_no_other() {
        use ConnectionState::{Broken, Closed, Established, Failed};
        let hub = EventHub::new(node(1));
        let address = PeerAddress {
            host: "h".into(),
            port: 9,
        };
        let kind = ConnectionKind::Snapshots;
        for (state, up) in [
            (Established, 1),
            (Established, 2), // a second snapshot transfer to the same node
            (Failed, 2),      // a third transfer fails to connect
            (Closed, 1),
            (Broken, 0),
            (Established, 1),
            (Closed, 0),
        ] {
            hub.on_connection(node(2), &address, kind, state);
            assert_eq!(hub.subscribe().0.len(), up, "{state:?}");
        }
    }
}
