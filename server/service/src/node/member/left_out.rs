//! Detects that a peer of this etcd member has forced a new cluster (`--force-new-cluster`) without it.
//!
//! Forcing a cluster is a *quorum recovery*: the group continues with fewer members, without the consent of a quorum. A replica that
//! the recovery has left out is an *outcast*, and must stop. An outcast learns this through Raft only if it contacts the new cluster,
//! so each member also polls its peers for their terms and memberships.
//!
//! Without the polls, the outcasts could restart and elect a leader among themselves. Clients would then write to two histories.
//!
//! Only the addresses in the membership are polled. A cluster that is forced from a copy at another address thus stops no member.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use multiraft_engine::raft::recovery::TERM_LEAP;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use tokio::time::sleep;

use crate::config::EtcdMember;
use crate::groups::local::peers::request_term_and_members;
use crate::node::Node;

const PERIOD: Duration = Duration::from_secs(2);
/// The polling period while there is no leader. It is short, so that outcasts stop before they elect a leader.
const LEADERLESS_PERIOD: Duration = Duration::from_millis(100);

/// The result of polling one peer.
enum PollOutcome {
    /// The peer at this address has recovered the group without this member.
    LeftOut(PeerAddress),
    /// The poll has shown no such recovery, and this peer is due for its next poll.
    PollAgain(NodeId),
}

impl Node {
    /// Waits until a peer has recovered the group without this member. Returns the peer's address if a poll has revealed the
    /// recovery, and `None` if a Raft message has.
    pub async fn left_out(&self) -> Option<PeerAddress> {
        let mut polls = FuturesUnordered::new();
        // The set starts with this node's own id, so that the node never polls itself.
        let mut being_polled = BTreeSet::from([self.parts.about.node]);
        while !self.parts.host.supervision().is_outcast(EtcdMember::GROUP) {
            let membership = self.parts.events.membership(EtcdMember::GROUP);
            for (peer, member) in membership.unwrap_or_default().members {
                if being_polled.insert(peer) {
                    polls.push(self.poll_peer_and_pause(peer, member.address));
                }
            }
            match polls.next().await {
                Some(PollOutcome::LeftOut(address)) => return Some(address),
                Some(PollOutcome::PollAgain(peer)) => drop(being_polled.remove(&peer)),
                None => sleep(PERIOD).await,
            }
        }
        None
    }

    /// Polls one peer. `LeftOut` is returned at once, and `PollAgain` only after the pause between two polls.
    async fn poll_peer_and_pause(&self, peer: NodeId, address: PeerAddress) -> PollOutcome {
        let (parts, group) = (&self.parts, EtcdMember::GROUP);
        // The peer's membership must lack this member. That alone proves nothing, because the peer may merely be behind. The peer must
        // also have seen a later recovery. Each recovery advances the term by `TERM_LEAP`, so `term / TERM_LEAP` counts the recoveries.
        if let Some((peer_term, peer_membership)) =
            request_term_and_members(&parts.transport, peer, &address, group).await
            && !peer_membership.members.contains_key(&parts.about.node)
            && let Some(own_status) = parts.host.status(&[group]).await.pop()
            && !own_status.is_joining
            && peer_term / TERM_LEAP > own_status.term.0 / TERM_LEAP
        {
            return PollOutcome::LeftOut(address);
        }
        sleep(
            parts
                .events
                .leader(group)
                .map_or(LEADERLESS_PERIOD, |_| PERIOD),
        )
        .await;
        PollOutcome::PollAgain(peer)
    }
}
