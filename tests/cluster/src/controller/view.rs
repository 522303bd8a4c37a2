//! What the events have told the controller, and its comparison with a replica's status.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use multiraft_proto::admin::GroupStatus;
use multiraft_proto::node::Event;
use multiraft_proto::node::event::Event as Kind;

#[derive(Default)]
pub struct View {
    /// By group and node, from that node's present stream.
    replicas: BTreeMap<(u32, u32), Replica>,
    /// The leaders that any stream has named, by group and term.
    leaders: BTreeMap<(u32, u64), BTreeSet<u64>>,
}

#[derive(Default)]
struct Replica {
    ready_at: Option<SystemTime>,
    /// The term and its leader.
    leadership: (u64, u64),
    /// The members at the last check.
    members: BTreeSet<u64>,
    /// The nodes of `membership_changed` since then. The event does not say whether a node came or went.
    changed: BTreeSet<u64>,
    deleted_snapshots: BTreeSet<u64>,
}

impl View {
    /// `None` is the end of the node's stream.
    pub fn on_event(&mut self, node: u32, event: Option<&Event>) {
        let Some(event) = event else {
            return self.replicas.retain(|&(_, at), _| at != node);
        };
        match &event.event {
            Some(Kind::MemberReady(it)) => {
                let at = event.timestamp.and_then(|at| at.try_into().ok());
                self.replica(it.group_id, node).ready_at = at;
            }
            Some(Kind::MembershipChanged(it)) => {
                self.replica(it.group_id, node).changed.insert(it.node_id);
            }
            Some(Kind::LeaderUpdated(it)) => {
                self.replica(it.group_id, node).leadership = (it.term, it.leader);
                if it.leader != 0 {
                    self.leaders
                        .entry((it.group_id, it.term))
                        .or_default()
                        .insert(it.leader);
                }
            }
            Some(Kind::SnapshotCompacted(it)) => {
                self.replica(it.group_id, node)
                    .deleted_snapshots
                    .insert(it.index);
            }
            _ => {}
        }
    }

    fn replica(&mut self, group: u32, node: u32) -> &mut Replica {
        self.replicas.entry((group, node)).or_default()
    }

    /// A node that has left gets no further events of the group.
    pub fn forget(&mut self, group: u32, node: u32) {
        self.replicas.remove(&(group, node));
    }

    /// The time of the newest `member_ready`.
    pub fn ready_at(&self, group: u32, node: u32) -> Option<SystemTime> {
        self.replicas.get(&(group, node))?.ready_at
    }

    /// The leader of the newest term that had one.
    pub fn leader(&self, group: u32) -> Option<u32> {
        let (_, leaders) = self.leaders.range((group, 0)..(group + 1, 0)).next_back()?;
        u32::try_from(*leaders.first()?).ok()
    }

    pub fn has_deleted(&self, group: u32, node: u32, index: u64) -> bool {
        self.replicas
            .get(&(group, node))
            .is_some_and(|it| it.deleted_snapshots.contains(&index))
    }

    /// Two histories of a group use the same terms.
    pub fn forget_terms(&mut self) {
        self.leaders.clear();
    }

    /// Each term has at most one leader (Raft §5.2).
    pub fn check_terms(&self) -> Result<(), String> {
        match self.leaders.iter().find(|(_, leaders)| leaders.len() > 1) {
            Some(((group, term), leaders)) => Err(format!(
                "events name the leaders {leaders:?} for term {term} of group {group}"
            )),
            None => Ok(()),
        }
    }

    /// A stream names the replica's leader, and each node that came or went since the last check.
    pub fn check_changes(&mut self, node: u32, status: &GroupStatus) -> Result<(), String> {
        let (replica, members) = (self.replica(status.group_id, node), members(status));
        let (told, actual) = (replica.leadership, (status.term, status.leader_id.into()));
        if replica.ready_at.is_none() {
            return Err("no member_ready".to_owned());
        }
        if told != actual {
            return Err(format!(
                "events give term and leader {told:?}, not {actual:?}"
            ));
        }
        let missing = &(&members ^ &replica.members) - &replica.changed;
        if !missing.is_empty() {
            return Err(format!("no membership_changed for {missing:?}"));
        }
        replica.members = members;
        replica.changed.clear();
        Ok(())
    }

    /// A new stream also names no other node than the members.
    pub fn check_present(&mut self, node: u32, status: &GroupStatus) -> Result<(), String> {
        let strangers = &self.replica(status.group_id, node).changed - &members(status);
        if !strangers.is_empty() {
            return Err(format!("a new Watch names {strangers:?} as members"));
        }
        self.check_changes(node, status)
    }
}

fn members(status: &GroupStatus) -> BTreeSet<u64> {
    status.members.iter().map(|it| it.node_id.into()).collect()
}

#[cfg(test)]
mod tests {
    use multiraft_proto::node::{
        LeaderUpdatedEvent, MemberConfig, MemberReadyEvent, MembershipChangedEvent,
    };

    use super::*;

    fn tell(view: &mut View, node: u32, kind: Kind) {
        let event = Event {
            timestamp: Some(SystemTime::UNIX_EPOCH.into()),
            event: Some(kind),
        };
        view.on_event(node, Some(&event));
    }

    fn changed(node_id: u64) -> Kind {
        Kind::MembershipChanged(MembershipChangedEvent {
            group_id: 7,
            node_id,
        })
    }

    fn leader(term: u64, leader: u64) -> Kind {
        Kind::LeaderUpdated(LeaderUpdatedEvent {
            group_id: 7,
            term,
            leader,
        })
    }

    /// Node 1 has named the members 1 and 2, and leader 2 in term 5.
    fn view() -> View {
        let mut view = View::default();
        let ready = Kind::MemberReady(MemberReadyEvent {
            group_id: 7,
            node_id: 1,
        });
        for kind in [ready, changed(1), changed(2), leader(5, 0), leader(5, 2)] {
            tell(&mut view, 1, kind);
        }
        view
    }

    fn status(term: u64, leader_id: u32, members: &[u32]) -> GroupStatus {
        let member = |&node_id| MemberConfig {
            node_id,
            ..MemberConfig::default()
        };
        GroupStatus {
            group_id: 7,
            term,
            leader_id,
            members: members.iter().map(member).collect(),
            ..GroupStatus::default()
        }
    }

    #[test]
    fn a_wrong_leader_term_or_member_is_found() {
        assert_eq!(view().check_present(1, &status(5, 2, &[1, 2])), Ok(()));
        for actual in [
            status(6, 2, &[1, 2]),
            status(5, 1, &[1, 2]),
            status(5, 2, &[1, 2, 3]),
            status(5, 2, &[2]),
        ] {
            assert!(view().check_present(1, &actual).is_err(), "{actual:?}");
        }
    }

    #[test]
    fn a_removal_without_an_event_is_found() {
        let (mut view, shrunk) = (view(), status(5, 2, &[2]));
        assert_eq!(view.check_changes(1, &status(5, 2, &[1, 2])), Ok(()));
        assert!(view.check_changes(1, &shrunk).is_err());
        tell(&mut view, 1, changed(1));
        assert_eq!(view.check_changes(1, &shrunk), Ok(()));
    }

    #[test]
    fn two_leaders_of_a_term_are_found_after_a_stream_has_ended() {
        let mut view = view();
        view.on_event(1, None);
        assert_eq!((view.ready_at(7, 1), view.check_terms()), (None, Ok(())));
        tell(&mut view, 2, leader(5, 1));
        assert!(view.check_terms().is_err());
    }
}
