//! Whether a group's quorum has disk space for new data.
//!
//! A node whose disk is nearly full tells its peers, so that each member refuses puts by itself. Otherwise: 1. the leader has
//! more room than a follower that the quorum needs; 2. puts use up that follower's reserve; 3. no deletion commits any more.
//!
//! Only a leader knows which connected voters acknowledge, so it names further such groups. The puts of groups with another
//! quorum would use the reserve up too, so a node that some group needs takes no entries of the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use multiraft_engine::raft::membership::Configuration;
use multiraft_engine::raft::quorum::{VoteResult, joint_vote};
use multiraft_engine::shard::{FollowerStatus, GroupStatus};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::peer::PeerRequest;
use multiraft_server_cluster::is_directory;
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
/// Looks between two visits of all groups, which happen only while some node lacks room.
const LOOKS_PER_VISIT: u64 = 5;

/// What this node knows of full disks.
#[derive(Default)]
pub(super) struct FullPeers {
    /// The notices that report a lack of room, this node's too, with their times.
    notices: RwLock<BTreeMap<NodeId, (Instant, PeerRequest)>>,
    /// The groups of which this node takes no entries.
    declined: RwLock<Arc<BTreeSet<GroupId>>>,
}

impl FullPeers {
    pub fn on_notice(&self, from: NodeId, notice: &PeerRequest) {
        if reports_lack(notice) {
            let notice = (Instant::now(), notice.clone());
            self.notices.write().insert(from, notice);
        } else {
            self.notices.write().remove(&from);
        }
    }

    pub fn is_declined(&self, group: GroupId) -> bool {
        self.declined.read().contains(&group)
    }

    fn expire(&self) {
        let mut notices = self.notices.write();
        notices.retain(|_, (at, _)| at.elapsed() < NOTICE_LIFETIME);
    }

    fn is_named_by(&self, leader: NodeId, group: GroupId) -> bool {
        let notices = self.notices.read();
        let notice = notices.get(&leader);
        notice.is_some_and(|(_, notice)| notice.full_groups.binary_search(&group.0).is_ok())
    }
}

fn reports_lack(notice: &PeerRequest) -> bool {
    notice.lacks_room() || !notice.full_groups.is_empty()
}

impl HostBackend {
    fn full_nodes(&self) -> BTreeSet<NodeId> {
        let (notices, own) = (self.full_peers.notices.read(), self.about.node);
        let peers = notices.iter();
        let peers = peers.filter(|(id, (_, notice))| **id != own && notice.lacks_room());
        let own = self.lacks_room().then_some(own);
        peers.map(|(id, _)| *id).chain(own).collect()
    }

    /// Whether each quorum of a group's working voters includes one that lacks room.
    pub(super) fn needs_full_voter(&self, group: GroupId) -> bool {
        let full = self.full_nodes();
        if full.is_empty() {
            return false;
        }
        let mut live = self.events.connected();
        live.push(self.about.node);
        self.events.replica(group).is_some_and(|(members, leader)| {
            depends_on(&members.configuration(), &live, &full)
                || leader.is_some_and(|leader| self.full_peers.is_named_by(leader, group))
        })
    }

    /// Tells the peers of a lack of room, and forgets their expired notices. Never ends.
    pub(crate) async fn exchange_room(&self) {
        let Some(transport) = &self.transport else {
            return;
        };
        let (notices, mut notice) = (watch::Sender::default(), PeerRequest::default());
        let (mut notified, mut tasks) = (BTreeSet::new(), JoinSet::new());
        let mut visited = BTreeMap::new();
        for look in 0_u64.. {
            tokio::time::sleep(LOOK_PERIOD).await;
            self.full_peers.expire();
            while let Some(Ok(peer)) = tasks.try_join_next() {
                notified.remove(&peer);
            }
            if look.is_multiple_of(LOOKS_PER_VISIT) {
                notice.full_groups = self.visit_groups(&mut visited).await;
            }
            notice.lacks_room = Some(self.lacks_room());
            self.full_peers.on_notice(self.about.node, &notice);
            notices.send_if_modified(|sent| std::mem::replace(sent, notice.clone()) != notice);
            if !reports_lack(&notice) {
                continue;
            }
            let connected = self.events.connected();
            for (peer, address) in transport.peers() {
                if connected.contains(&peer) && notified.insert(peer) {
                    let transport = Arc::clone(transport);
                    tasks.spawn(notify(transport, peer, address, notices.subscribe()));
                }
            }
        }
    }

    /// Declines the groups that can do without this node. Returns the groups led here that need a full voter.
    async fn visit_groups(&self, visited: &mut BTreeMap<GroupId, GroupStatus>) -> Vec<u32> {
        let (full, mut declined) = (self.full_nodes(), BTreeSet::new());
        if self.host.machine().lacks_room_to_share() {
            let mut groups = self.events.groups();
            groups.retain(|group| !is_directory(group.0)); // it may use the reserve
            let others = groups.iter().filter(|&&it| !self.needs_full_voter(it));
            declined.extend(others);
            if declined.len() == groups.len() {
                declined.clear();
            }
        }
        let led = (!full.is_empty()).then(|| self.events.led());
        let (before, mut full_groups) = (std::mem::take(visited), Vec::new());
        if let Some(led) = led.filter(|led| !led.is_empty()) {
            for status in self.host.status(&led).await {
                let (group, voters) = (status.group, status.membership.configuration());
                let mut live = working(&status, before.get(&group));
                live.extend(&full); // it stalls while it declines the group
                let is_heir = |id: &&NodeId| voters.may_lead(**id) && !full.contains(id);
                if depends_on(&voters, &live, &full) {
                    full_groups.push(group.0);
                } else if declined.remove(&group)
                    && let Some(&heir) = live.iter().find(is_heir)
                {
                    self.host.transfer_leadership(group, heir); // a leader cannot decline
                }
                visited.insert(group, status);
            }
        }
        self.decline(declined);
        full_groups
    }

    fn decline(&self, groups: BTreeSet<GroupId>) {
        let mut declined = self.full_peers.declined.write();
        if **declined == groups {
            return;
        }
        if declined.is_empty() {
            tracing::warn!(
                "the disk is nearly full: this node takes entries only for the groups whose quorum needs it"
            );
        } else if groups.is_empty() && !self.host.machine().lacks_room() {
            self.host.lead_again();
        }
        *declined = Arc::new(groups);
        self.host.decline_entries(&declined);
    }
}

/// The voters that can commit with this leader: all but those that have stayed behind, without progress, since the last visit.
fn working(now: &GroupStatus, before: Option<&GroupStatus>) -> Vec<NodeId> {
    let is_stalled = |peer: &FollowerStatus| {
        before.is_some_and(|before| {
            let is_same =
                |was: &FollowerStatus| (was.node, was.matched) == (peer.node, peer.matched);
            peer.matched < before.commit && before.followers.iter().any(is_same)
        })
    };
    let followers = now.followers.iter();
    let followers = followers.filter(|peer| peer.is_reached && !is_stalled(peer));
    followers.map(|peer| peer.node).chain(now.leader).collect()
}

/// Sends notices until the last one reports no lack, or one fails. Each peer has its own task, so a slow one delays no other.
async fn notify(
    transport: Arc<TcpTransport>,
    peer: NodeId,
    address: PeerAddress,
    mut notices: watch::Receiver<PeerRequest>,
) -> NodeId {
    loop {
        let notice = notices.borrow_and_update().clone();
        let sent = inquire(&transport, peer, &address, &notice).await;
        if !reports_lack(&notice) {
            return peer;
        }
        drop(tokio::time::timeout(REPEAT_PERIOD, notices.changed()).await);
        if let Err(error) = sent {
            tracing::debug!(%peer, %error, "a peer has not learned of a lack of room");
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
