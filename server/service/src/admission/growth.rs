//! Tracks the groups that must refuse new data, because a node with one of their replicas is short of memory.
//!
//! Such a restriction is called a *stop*. Stops are checked before a request is proposed. Every committed entry is still applied,
//! so replicas cannot diverge.
//!
//! A node sends its stops to its peers in *notices*, and the peers enforce them too. Otherwise a node with free memory would accept
//! puts that a node without free memory must apply. The kernel would then kill the second node, with all its groups.

pub(crate) mod policy;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use multiraft_engine::types::{GroupId, NodeId};
use parking_lot::{RwLock, RwLockReadGuard};

use self::policy::{Stop, Stops, Verdict};

/// How long a peer's notice stays valid. A notice outlasts a restart of its sender, but expires if the sender stays down.
const NOTICE_LIFETIME: Duration = Duration::from_secs(60);

/// The stops that this node has decided, and those that its peers have announced.
#[derive(Debug, Default)]
pub(crate) struct Growth {
    /// The stops that follow from this node's own memory usage, and the group that a low-memory warning names, if any.
    own: RwLock<Verdict>,
    /// The stops of each peer that has any, with the time of its last notice.
    notices: RwLock<BTreeMap<NodeId, (Instant, Stops)>>,
}

impl Growth {
    /// Returns the strictest stop that any node requests for a group.
    pub fn stop_of(&self, group: GroupId) -> Option<Stop> {
        let own = self.own().stops.get(&group).copied();
        let notices = self.notices.read();
        let peer_stops = notices.values().filter_map(|(_, stops)| stops.get(&group));
        peer_stops.copied().max().max(own)
    }

    /// Returns the stops and the warning that follow from this node's own memory.
    pub fn own(&self) -> RwLockReadGuard<'_, Verdict> {
        self.own.read()
    }

    pub fn set_own(&self, verdict: Verdict) {
        *self.own.write() = verdict;
    }

    /// Replaces a peer's stops for a range of group ids. Returns all of the peer's stops if the set of stopped
    /// groups has changed.
    pub fn on_notice(
        &self,
        now: Instant,
        from: NodeId,
        ids: RangeInclusive<u32>,
        mut stops: Stops,
    ) -> Option<Stops> {
        let mut notices = self.notices.write();
        let previous_stops = notices.remove(&from).map_or_default(|(_, stops)| stops);
        stops.extend(
            previous_stops
                .iter()
                .filter(|(group, _)| !ids.contains(&group.0)),
        );
        let changed = previous_stops
            .keys()
            .ne(stops.keys())
            .then(|| stops.clone());
        if !stops.is_empty() {
            notices.insert(from, (now, stops));
        }
        changed
    }

    /// Removes the notices that were not repeated in time, and returns their senders.
    pub fn expire(&self, now: Instant) -> Vec<NodeId> {
        let mut expired = Vec::new();
        self.notices.write().retain(|peer, (received_at, _)| {
            let is_valid = now < *received_at + NOTICE_LIFETIME;
            if !is_valid {
                expired.push(*peer);
            }
            is_valid
        });
        expired
    }
}

#[cfg(test)]
#[test]
fn the_strictest_notice_holds_until_it_is_withdrawn_or_expires() {
    let growth = Growth::default();
    let now = Instant::now();
    let group = GroupId(7);
    let [first, second] = [1, 2].map(|id| NodeId::new(id).expect("not zero"));
    // Delivers a notice, and returns whether it has changed the set of groups that its sender stops.
    let changes = |from, ids, stops| growth.on_notice(now, from, ids, stops).is_some();
    assert!(changes(first, 0..=9, [(group, Stop::All)].into()));
    assert!(!changes(first, 0..=9, [(group, Stop::All)].into()));
    assert!(!changes(first, 8..=9, Stops::new()));
    assert!(changes(second, 0..=9, [(group, Stop::Large)].into()));
    assert_eq!(growth.stop_of(group), Some(Stop::All));
    assert_eq!(growth.stop_of(GroupId(8)), None);

    assert!(changes(first, 0..=9, Stops::new()));
    assert_eq!(growth.expire(now + NOTICE_LIFETIME / 2), []);
    assert_eq!(growth.stop_of(group), Some(Stop::Large));
    assert_eq!(growth.expire(now + NOTICE_LIFETIME), [second]);
    assert_eq!(growth.stop_of(group), None);
}
