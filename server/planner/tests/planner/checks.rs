//! What must hold at each step and at rest. The checks read the records only, never the planner's indexes.

use multiraft_server_planner::{Group, Health, Hold, Move, Node, Planner, Reason, Wish};

use crate::cluster::{Cluster, GIB, new_voters};

pub fn is_live(node: &Node) -> bool {
    node.health == Health::Up && node.wish != Wish::Retired
}

fn is_receiver(node: &Node) -> bool {
    node.health == Health::Up && node.wish == Wish::Active
}

fn is_lost(node: &Node) -> bool {
    node.wish == Wish::Retired || (node.health == Health::Dead && node.wish != Wish::Maintenance)
}

impl Cluster {
    /// A planner as a new leader builds it.
    pub fn rebuilt(&self) -> Planner {
        let mut planner = Planner::default();
        self.nodes
            .iter()
            .for_each(|(id, node)| planner.set_node(*id, node.clone()));
        self.groups
            .iter()
            .for_each(|(id, group)| planner.set_group(*id, group.clone()));
        planner
    }

    /// Checks a move before it is recorded.
    pub fn check_start(&self, id: u32, moving: Move) {
        let old = &self.groups[&id];
        assert_eq!(
            (old.moving, old.hold),
            (None, None),
            "a busy or held group moves"
        );
        let new = new_voters(&Group {
            moving: Some(moving),
            ..old.clone()
        });
        assert!(
            self.has_quorum(&old.voters) && self.has_quorum(&new),
            "{moving:?} costs the quorum of {old:?}"
        );
        assert!(moving.from.is_none_or(|from| old.voters.contains(&from)));
        if moving.reason == Reason::Heal {
            assert!(
                moving.from.is_some_and(|from| is_lost(&self.nodes[&from])),
                "{moving:?} heals a sound node"
            );
        } else {
            assert!(
                new.iter().all(|voter| is_live(&self.nodes[voter])),
                "{moving:?} while a voter of {old:?} is down"
            );
        }
        if matches!(
            moving.reason,
            Reason::Zones | Reason::Disk | Reason::Balance
        ) {
            let least_gain = usize::from(moving.reason == Reason::Zones);
            assert!(
                self.crowding(&new) + least_gain <= self.crowding(&old.voters),
                "{moving:?} spoils the spread of {old:?}"
            );
            assert!(
                moving
                    .from
                    .is_some_and(|from| self.nodes[&from].wish != Wish::Maintenance)
            );
        }
        let cell = self.nodes[&old.voters[0]].cell;
        assert!(
            old.is_essential || !self.is_mass_failure(cell),
            "{moving:?} during a mass failure"
        );
        let Some(to) = moving.to else { return };
        let node = &self.nodes[&to];
        assert!(
            is_receiver(node) && self.may_join(old, moving.from, to),
            "{moving:?} of {old:?} to {node:?}"
        );
        assert!(
            node.used_bytes + old.bytes + GIB / 2 <= node.capacity_bytes,
            "{moving:?} fills a disk"
        );
        if !old.is_essential {
            assert_eq!(node.cell, cell, "{moving:?} leaves the cell");
            let arriving = self
                .groups
                .values()
                .filter(|group| group.moving.is_some_and(|other| other.to == Some(to)));
            let (count, bytes) = arriving.fold((1, old.bytes), |(count, bytes), group| {
                (count + 1, bytes + group.bytes)
            });
            assert!(
                count == 1 || (count <= 32 && bytes <= 256 << 20),
                "{count} moves and {bytes} bytes to node {to}"
            );
        }
    }

    /// No futile move is left without an undo.
    pub fn check_goes_on(&self, moving: Move) {
        let is_wanted = |node: &Node| matches!(node.wish, Wish::Active | Wish::Maintenance);
        let (from, to) = (
            moving.from.map(|node| &self.nodes[&node]),
            moving.to.map(|node| &self.nodes[&node]),
        );
        assert!(
            to.is_none_or(|to| to.health < Health::Absent && is_wanted(to)),
            "{moving:?} to a failed node"
        );
        let has_returned = from.is_some_and(|from| is_live(from) && is_wanted(from));
        assert!(
            moving.reason != Reason::Heal || !has_returned,
            "{moving:?} of a node that is back"
        );
    }

    /// Nothing is left that a move could improve, and what is left undone is reported.
    pub fn check_rest(&self) {
        let mut rebuilt = self.rebuilt();
        let blocked = self.planner.blocked();
        let ids = |planner: &Planner| {
            planner
                .blocked()
                .iter()
                .map(|blocked| blocked.group)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            ids(&self.planner),
            ids(&rebuilt),
            "the indexes have missed a blocked group"
        );
        assert_eq!(rebuilt.round(), [], "the indexes have missed a move");
        let replicas = self.replicas();
        for (id, group) in &self.groups {
            let is_sound = |voter: &u32| is_receiver(&self.nodes[voter]);
            if !group.voters.iter().all(is_sound) {
                assert!(
                    blocked.iter().any(|blocked| blocked.group == *id),
                    "{group:?} is not reported"
                );
            }
            if group.hold == Some(Hold::Pinned) || !self.has_quorum(&group.voters) {
                continue;
            }
            let is_intact = group.voters.iter().all(|voter| is_live(&self.nodes[voter]));
            for &from in &group.voters {
                for to in self.roomy_nodes(group, from) {
                    let (giver, taker) = (&self.nodes[&from], &self.nodes[&to]);
                    assert!(!is_lost(giver), "{group:?} could heal to {to}");
                    if !is_intact || !group.destination.is_empty() {
                        continue;
                    }
                    let new: Vec<u32> = group
                        .voters
                        .iter()
                        .map(|voter| if *voter == from { to } else { *voter })
                        .collect();
                    assert!(
                        self.crowding(&new) >= self.crowding(&group.voters),
                        "{group:?} could spread to {to}"
                    );
                    assert!(
                        group.is_essential
                            || group.voters.len() == group.wanted
                            || !self.may_join(group, None, to),
                        "{group:?} could resize"
                    );
                    if giver.zone != taker.zone {
                        continue;
                    }
                    assert_ne!(giver.wish, Wish::Leaving, "{group:?} could drain to {to}");
                    if group.voters.iter().all(is_sound) && !group.is_essential {
                        // Both nodes may be 10 % or one replica from their shares.
                        let level =
                            |node: &Node, replicas: f64| replicas / node.capacity_bytes as f64;
                        let high = level(
                            giver,
                            (replicas[&from] as f64 / 1.1).min(replicas[&from] as f64 - 1.0),
                        );
                        let low = level(
                            taker,
                            (replicas[&to] as f64 / 0.9).max(replicas[&to] as f64 + 1.0),
                        );
                        assert!(
                            high <= low * 1.0001,
                            "{group:?} could balance from {from} to {to}: {replicas:?}"
                        );
                    }
                }
            }
        }
    }

    /// The pairs of voters that share a zone.
    pub fn crowding(&self, voters: &[u32]) -> usize {
        let peers = |a: &u32| {
            voters
                .iter()
                .filter(|b| a < b && self.nodes[a].zone == self.nodes[b].zone)
                .count()
        };
        voters.iter().map(peers).sum()
    }

    fn roomy_nodes(&self, group: &Group, from: u32) -> impl Iterator<Item = u32> {
        let cell = self.nodes[&from].cell;
        let roomy = self.nodes.iter().filter(move |(id, node)| {
            is_receiver(node)
                && (group.is_essential || node.cell == cell)
                && (node.used_bytes + group.bytes) * 10 < node.capacity_bytes * 7
                && self.may_join(group, Some(from), **id)
        });
        roomy.map(|(id, _)| *id)
    }

    fn may_join(&self, group: &Group, from: Option<u32>, to: u32) -> bool {
        let address = |node: u32| {
            std::iter::successors(Some(node), |node| self.nodes[node].predecessor).last()
        };
        !group.voters.contains(&to)
            && group
                .voters
                .iter()
                .all(|voter| Some(*voter) == from || address(*voter) != address(to))
    }

    fn has_quorum(&self, voters: &[u32]) -> bool {
        voters
            .iter()
            .filter(|voter| is_live(&self.nodes[voter]))
            .count()
            > voters.len() / 2
    }

    fn is_mass_failure(&self, cell: u32) -> bool {
        let nodes = || {
            self.nodes
                .iter()
                .filter(|(_, node)| node.cell == cell && node.wish != Wish::Retired)
        };
        let failed = nodes().filter(|(id, node)| {
            node.health != Health::Up
                && node.wish != Wish::Maintenance
                && !node.is_confirmed_down
                && self.groups.values().any(|group| group.voters.contains(id))
        });
        failed.count() > (nodes().count() / 4).max(1)
    }
}
