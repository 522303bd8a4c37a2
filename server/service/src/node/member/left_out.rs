//! Detects that a peer of this etcd member has forced a new cluster (`--force-new-cluster`) without it.
//!
//! The new cluster informs only a replica that contacts it through Raft, which then stops as an outcast (a replica that a recovery
//! has left out). The member therefore
//! also polls its peers. Otherwise: 1. the other former members start again; 2. they elect a leader among themselves; 3. clients
//! write to two histories.
//!
//! Only the addresses in the membership are polled, so a copy that is forced into a new cluster elsewhere stops no member.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use multiraft_engine::raft::recovery::TERM_LEAP;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use tokio::time::sleep;

use crate::config::EtcdMember;
use crate::groups::local::peers::view_of;
use crate::node::Node;

const PERIOD: Duration = Duration::from_secs(2);
/// The polling period while there is no leader. Former members should stop before they elect one.
const LEADERLESS_PERIOD: Duration = Duration::from_millis(100);

impl Node {
    /// Waits until a peer has recovered the group without this member. Returns the peer's address if a poll has found it.
    #[doc(hidden)]
    pub async fn left_out(&self) -> Option<PeerAddress> {
        let (mut polls, mut being_polled) = (
            FuturesUnordered::new(),
            BTreeSet::from([self.parts.about.node]),
        );
        while !self.parts.host.supervision().is_outcast(EtcdMember::GROUP) {
            let membership = self.parts.events.membership(EtcdMember::GROUP);
            for (peer, member) in membership.unwrap_or_default().members {
                if being_polled.insert(peer) {
                    polls.push(self.poll_peer_and_pause(peer, member.address));
                }
            }
            match polls.next().await {
                Some((_, Some(address))) => return Some(address),
                Some((peer, None)) => drop(being_polled.remove(&peer)),
                None => sleep(PERIOD).await,
            }
        }
        None
    }

    /// Polls one peer. Returns its address at once if it has recovered the group without this member, and `None` after a pause
    /// otherwise.
    async fn poll_peer_and_pause(
        &self,
        peer: NodeId,
        address: PeerAddress,
    ) -> (NodeId, Option<PeerAddress>) {
        let (parts, group) = (&self.parts, EtcdMember::GROUP);
        // A peer that is merely behind may lack this member too, but has seen no later recovery.
        // Each recovery advances the term by `TERM_LEAP`.
        if let Some((term, peer_membership)) =
            view_of(&parts.transport, peer, &address, group).await
            && !peer_membership.members.contains_key(&parts.about.node)
            && let Some(own) = parts.host.status(&[group]).await.pop()
            && !own.is_joining
            && term / TERM_LEAP > own.term.0 / TERM_LEAP
        {
            return (peer, Some(address));
        }
        sleep(
            parts
                .events
                .leader(group)
                .map_or(LEADERLESS_PERIOD, |_| PERIOD),
        )
        .await;
        (peer, None)
    }
}
