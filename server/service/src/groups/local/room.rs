//! Whether a group's quorum has disk space for new data.
//!
//! A node whose disk is nearly full tells its peers, so that each member refuses puts by itself. Otherwise: 1. the leader has
//! more room than a follower that the quorum needs; 2. puts use up that follower's reserve; 3. no deletion commits any more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use multiraft_engine::raft::membership::Configuration;
use multiraft_engine::raft::quorum::{VoteResult, joint_vote};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::peer::PeerRequest;
use multiraft_transport::TcpTransport;
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::HostBackend;
use super::peers::inquire;
use crate::groups::Backend;

/// A node repeats its notice this often while it lacks room.
const REPEAT_PERIOD: Duration = Duration::from_secs(1);
/// A notice expires, because its sender may restart with more room.
const NOTICE_LIFETIME: Duration = Duration::from_secs(6);
/// The interval between two looks at the store's last measurement.
const LOOK_PERIOD: Duration = Duration::from_millis(100);

/// The peers that lack room, with the time of their last notice.
#[derive(Default)]
pub(super) struct FullPeers(RwLock<BTreeMap<NodeId, Instant>>);

impl FullPeers {
    pub fn on_notice(&self, from: NodeId, lacks_room: bool) {
        if lacks_room {
            self.0.write().insert(from, Instant::now());
        } else {
            self.0.write().remove(&from);
        }
    }

    fn expire(&self) {
        let mut notices = self.0.write();
        notices.retain(|_, at| at.elapsed() < NOTICE_LIFETIME);
    }
}

impl HostBackend {
    /// Whether each quorum of a group's connected voters includes one that lacks room.
    pub(super) fn needs_full_voter(&self, group: GroupId) -> bool {
        let mut full: BTreeSet<NodeId> = self.full_peers.0.read().keys().copied().collect();
        full.extend(self.lacks_room().then_some(self.about.node));
        if full.is_empty() {
            return false;
        }
        let mut live = self.events.connected();
        live.push(self.about.node);
        let membership = self.events.membership(group);
        membership.is_some_and(|members| depends_on(&members.configuration(), &live, &full))
    }

    /// Tells the peers while this node lacks room, and forgets their expired notices. Never ends.
    pub(crate) async fn exchange_room(&self) {
        let Some(transport) = &self.transport else {
            return;
        };
        let lacks_room = watch::Sender::new(false);
        let (mut notified, mut tasks) = (BTreeSet::new(), JoinSet::new());
        loop {
            tokio::time::sleep(LOOK_PERIOD).await;
            self.full_peers.expire();
            while let Some(Ok(peer)) = tasks.try_join_next() {
                notified.remove(&peer);
            }
            lacks_room.send_replace(self.lacks_room());
            if !*lacks_room.borrow() {
                continue;
            }
            let connected = self.events.connected();
            for (peer, address) in transport.peers() {
                if connected.contains(&peer) && notified.insert(peer) {
                    let transport = Arc::clone(transport);
                    tasks.spawn(notify(transport, peer, address, lacks_room.subscribe()));
                }
            }
        }
    }
}

/// Sends notices until the last one says that there is room, or one fails. Each peer has its own task, so a slow one delays no other.
async fn notify(
    transport: Arc<TcpTransport>,
    peer: NodeId,
    address: PeerAddress,
    mut lacks_room: watch::Receiver<bool>,
) -> NodeId {
    loop {
        let is_full = *lacks_room.borrow();
        let notice = PeerRequest {
            lacks_room: Some(is_full),
            ..PeerRequest::default()
        };
        let sent = inquire(&transport, peer, &address, &notice).await;
        if !is_full {
            return peer;
        }
        drop(tokio::time::timeout(REPEAT_PERIOD, lacks_room.wait_for(|lacks| !lacks)).await);
        if let Err(error) = sent {
            tracing::debug!(%peer, %error, "a peer has not learned that this node lacks room");
            return peer;
        }
    }
}

/// Whether the `live` voters can commit, but not without the `full` ones. A group without any quorum has another error.
fn depends_on(configuration: &Configuration, live: &[NodeId], full: &BTreeSet<NodeId>) -> bool {
    let can_commit = |nodes: &[NodeId]| {
        joint_vote(configuration.halves(), |id| Some(nodes.contains(&id))) == VoteResult::Won
            && nodes.iter().any(|&id| configuration.may_lead(id))
    };
    let mut with_room = live.to_vec();
    with_room.retain(|id| !full.contains(id));
    can_commit(live) && !can_commit(&with_room)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes<T: FromIterator<NodeId>>(digits: &str) -> T {
        let ids = digits.chars().filter_map(|digit| digit.to_digit(10));
        ids.filter_map(NodeId::new).collect()
    }

    #[test]
    fn puts_are_refused_when_each_live_quorum_has_a_full_voter() {
        for case @ (voters, outgoing, witnesses, live, full, is_refused) in [
            ("12", "", "", "12", "2", true),
            ("123", "", "", "123", "2", false),
            ("123", "", "", "123", "23", true),
            ("123", "", "", "12", "2", true),
            ("123", "", "", "12", "3", false),
            ("12", "", "", "124", "4", false), // a learner
            ("12", "", "", "124", "2", true),
            ("12345", "", "", "12", "2", false), // no quorum
            ("123", "", "3", "123", "2", false),
            ("123", "", "23", "123", "1", true),
            ("134", "12", "", "1234", "2", true),
        ] {
            let configuration = Configuration {
                voters: nodes(voters),
                outgoing: nodes(outgoing),
                witnesses: nodes(witnesses),
                ..Configuration::default()
            };
            let found = depends_on(&configuration, &nodes::<Vec<_>>(live), &nodes(full));
            assert_eq!(found, is_refused, "{case:?}");
        }
    }
}
