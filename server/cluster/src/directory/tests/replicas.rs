//! Tables of what the steward of node 1 does with its replica of the first group.

use std::sync::Arc;

use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::raft::progress::ProgressState;
use multiraft_engine::raft::recovery::{Seen, TERM_LEAP};
use multiraft_engine::raft::{RoleName, conf_change};
use multiraft_engine::shard::{FollowerStatus, GroupStatus};
use multiraft_engine::types::{GroupId, Index, NodeId, Term};

use super::*;
use crate::internal::follow::GroupUpdate;
use crate::internal::names::{is_stopped, named};
use crate::internal::recovery::{check_survivor, is_export_kept};
use crate::internal::steward::{Action, LoggedSettings, Replicas, Steward, Task};

const GROUP: GroupId = GroupId(FIRST_GROUP_ID);

type Edit = fn(&mut GroupRecord);

fn id(node: u32) -> NodeId {
    NodeId::new(node).unwrap()
}

#[derive(Default)]
struct Replica {
    leads: bool,
    epoch: u64,
    is_outcast: bool,
    /// The progress of a copy to node 4, which is then a learner.
    copied: Option<(u64, u64)>,
}

impl Replica {
    fn membership(&self) -> Membership {
        let voters = (1..=3).map(|number| (number, MemberRole::Voter));
        let members = voters.chain(self.copied.map(|_| (4, MemberRole::Learner)));
        let member = |(number, role)| {
            let address = crate::address(&node(number, 7).raft_address).unwrap();
            (id(number), Member { role, address })
        };
        Membership::new(members.map(member).collect())
    }

    fn steward<'a>(&'a self, directory: &'a Directory, is_catalog_current: bool) -> Steward<'a> {
        Steward {
            node: id(1),
            catalog: &directory.catalog,
            is_catalog_current,
            replicas: self,
        }
    }

    /// The status of a leader whose followers have acknowledged nothing.
    fn status(&self) -> GroupStatus {
        let membership = self.membership();
        let follower = |&node| FollowerStatus {
            node,
            matched: Index(0),
            state: ProgressState::Probe,
            is_reached: true,
        };
        GroupStatus {
            awaited: std::collections::BTreeSet::new(),
            group: GROUP,
            role: RoleName::Leader,
            member_role: Some(MemberRole::Voter),
            term: Term(self.epoch * TERM_LEAP + 1),
            leader: Some(id(1)),
            commit: Index(1),
            applied: Index(1),
            first: Index(1),
            last: Index(1),
            snapshot: Index(0),
            followers: membership.members.keys().skip(1).map(follower).collect(),
            membership,
            is_joining: false,
            is_resting: false,
            failure: None,
            seen: Seen {
                membership: Index(0),
                last: (Index(1), Term(1)),
            },
        }
    }

    /// The action of that leader.
    fn lead(&self, directory: &Directory, is_catalog_current: bool) -> Action {
        let (steward, status) = (self.steward(directory, is_catalog_current), self.status());
        let Some(mut task) = Task::new(&steward, GROUP) else {
            return Action::Wait;
        };
        match task.next(&steward, Duration::ZERO).unwrap() {
            Action::ConfirmLeadership => task.lead(&steward, &status, Duration::ZERO),
            action => action,
        }
    }
}

impl Replicas for Replica {
    fn replica(&self, _: GroupId) -> Option<(Arc<Membership>, Option<NodeId>)> {
        Some((self.membership().into(), self.leads.then(|| id(1))))
    }

    fn has_state(&self, _: GroupId) -> bool {
        true
    }

    fn has_left(&self, _: GroupId) -> bool {
        false
    }

    fn is_outcast(&self, _: GroupId) -> bool {
        self.is_outcast
    }

    fn logged(&self, _: GroupId) -> LoggedSettings {
        LoggedSettings {
            name: "t0".to_owned(),
            ..LoggedSettings::default()
        }
    }

    fn is_connected(&self, _: NodeId) -> bool {
        true
    }

    fn is_working(&self, _: GroupId, voter: NodeId) -> bool {
        self.is_connected(voter)
    }

    fn snapshot_progress(&self, _: GroupId, _: NodeId) -> Option<(u64, u64)> {
        self.copied
    }
}

#[test]
fn a_replica_goes_only_for_a_reason_and_after_its_time() {
    let removed: Edit = |it| it.nodes = vec![2, 3];
    let recovered: Edit = |it| (it.nodes, it.epoch) = (vec![2, 3], 1);
    let cast_out: Edit = |it| (it.nodes, it.outcasts, it.epoch) = (vec![2], vec![1], 1);
    let deleted: Edit = |it| it.set_state(State::Deleted);
    let purged: Edit = |it| it.set_state(State::Purged);
    let counted: Edit = |it| it.epoch = 1;
    let behind: Edit = |it| (it.nodes, it.configuration) = (vec![2, 3], 0);
    let cases = [
        (counted, true, true, "Wait Wait Wait Wait Wait"),
        (behind, true, false, "Wait Wait Wait Wait Wait"),
        (
            removed,
            true,
            true,
            "Wait Wait ExportAndDiscard ExportAndDiscard ExportAndDiscard",
        ),
        (removed, false, true, "Wait Wait Wait Wait Wait"),
        (
            removed,
            true,
            false,
            "Wait Wait ExportAndDiscard ExportAndDiscard ExportAndDiscard",
        ),
        (removed, false, false, "Wait Wait Wait Wait Wait"),
        (recovered, true, false, "Wait Wait Stop Stop Stop"),
        (cast_out, true, false, "Stop Stop Stop Stop Stop"),
        (cast_out, false, false, "Wait Wait Wait Wait Wait"),
        (
            cast_out,
            true,
            true,
            "ExportAndDiscard ExportAndDiscard ExportAndDiscard ExportAndDiscard ExportAndDiscard",
        ),
        (deleted, true, false, "Wait Wait Wait Wait Wait"),
        (
            purged,
            true,
            false,
            "Discard Discard Discard Discard Discard",
        ),
        (
            purged,
            true,
            true,
            "Discard Discard Discard Discard Discard",
        ),
    ];
    for (row, (change, is_catalog_current, is_outcast, want)) in cases.into_iter().enumerate() {
        let mut directory = cluster(3, 1);
        edit(&mut directory, GROUP.0, change);
        let replica = Replica {
            is_outcast,
            ..Replica::default()
        };
        let steward = replica.steward(&directory, is_catalog_current);
        let mut task = Task::new(&steward, GROUP);
        let actions = [0, 30, 31, 86_399, 86_400].map(|seconds| {
            let now = Duration::from_secs(seconds);
            let action = task.as_mut().and_then(|it| it.next(&steward, now));
            format!("{:?}", action.unwrap_or(Action::Wait))
        });
        assert_eq!(actions.join(" "), want, "row {row}");
    }
}

#[test]
fn a_new_name_is_logged_even_from_a_stale_copy() {
    let mut directory = cluster(3, 1);
    let replica = Replica {
        leads: true,
        ..Replica::default()
    };
    for case @ (name, is_catalog_current, want) in [
        ("t0", false, false),
        ("t0", true, false),
        ("new", false, true),
        ("new", true, true),
    ] {
        edit(&mut directory, GROUP.0, |it| it.name = name.to_owned());
        let action = replica.lead(&directory, is_catalog_current);
        assert_eq!(matches!(action, Action::Propose(_)), want, "{case:?}");
    }
}

/// The directory undoes a move whose percentage does not rise.
#[test]
fn the_progress_of_a_move_follows_its_copy() {
    let mut directory = cluster(4, 1);
    let step = Move {
        from: 3,
        to: 4,
        ..Move::default()
    };
    edit(&mut directory, GROUP.0, |it| {
        (it.nodes, it.r#move) = (vec![1, 2, 3], Some(step));
    });
    for (copied, want) in [
        ((0, 0), 0),
        ((0, 9), 0),
        ((1, 9), 10),
        ((1 << 39, 1 << 40), 45),
        ((9, 9), 90),
    ] {
        let replica = Replica {
            leads: true,
            copied: Some(copied),
            ..Replica::default()
        };
        match replica.lead(&directory, true) {
            Action::Report(GroupUpdate::Seen(seen)) => {
                assert_eq!(seen.percent, want, "{copied:?}");
            }
            action => panic!("{copied:?}: {action:?}"),
        }
    }
}

#[test]
fn the_purge_of_a_group_spares_another_one_with_its_id() {
    let mut directory = cluster(6, 1);
    let other = Sighting {
        group_id: 7,
        nodes: vec![4, 5, 6],
        ..Sighting::default()
    };
    let change = directory.register(&other);
    write(&mut directory, change.unwrap());
    edit(&mut directory, 7, |it| it.set_state(State::Purged));
    for is_outcast in [false, true] {
        let replica = Replica {
            is_outcast,
            ..Replica::default()
        };
        let task = Task::new(&replica.steward(&directory, true), GroupId(7));
        assert!(task.is_none(), "{is_outcast}");
    }
}

#[test]
fn a_recovered_group_removes_the_learner_of_an_earlier_move() {
    let mut directory = cluster(5, 1);
    let step = Move {
        from: 3,
        to: 4,
        ..Move::default()
    };
    edit(&mut directory, GROUP.0, |it| {
        (it.nodes, it.r#move) = (vec![1, 2, 3, 5], Some(step));
    });
    let replica = Replica {
        leads: true,
        epoch: 1,
        copied: Some((0, 0)),
        ..Replica::default()
    };
    match replica.lead(&directory, true) {
        Action::Change(change, _) => {
            assert_eq!(change.changes, [conf_change::Change::Remove(id(4))]);
        }
        action => panic!("{action:?}"),
    }
}

#[test]
fn an_outcast_that_was_about_to_rejoin_stays_stopped_after_a_recovery_of_the_directory() {
    let mut directory = cluster(3, 1);
    let step = Move {
        to: 1,
        ..Move::default()
    };
    edit(&mut directory, GROUP.0, |it| {
        (it.nodes, it.outcasts) = (vec![2], vec![1]);
        (it.epoch, it.r#move) = (1, Some(step));
    });
    let records = crate::founding::recover(directory.catalog.since(0), 2, &[1]);
    directory.catalog.apply(records);
    assert!(
        directory
            .catalog
            .group(GROUP.0)
            .unwrap()
            .outcasts
            .is_empty()
    );
    assert!(is_stopped(&directory.catalog, GROUP, id(1)));
    assert!(!is_stopped(&directory.catalog, GROUP, id(2)));
}

#[test]
fn an_outcast_and_a_deleted_replica_do_not_serve_and_keep_their_exports() {
    let cases: [(Edit, bool); 3] = [
        (|_| {}, false),
        (|it| it.set_state(State::Deleted), true),
        (|it| (it.nodes, it.outcasts) = (vec![2], vec![1]), true),
    ];
    for (row, (change, want)) in cases.into_iter().enumerate() {
        let mut directory = cluster(3, 1);
        edit(&mut directory, GROUP.0, change);
        let catalog = &directory.catalog;
        assert_eq!(is_stopped(catalog, GROUP, id(1)), want, "row {row}");
        assert!(
            is_export_kept(catalog, GROUP.0, Duration::ZERO),
            "row {row}"
        );
    }
}

#[test]
fn a_replica_that_a_recovery_has_left_out_is_no_survivor() {
    let cases: [(Edit, bool); 3] = [
        (|_| {}, true),
        (|it| it.epoch = 1, false),
        (|it| it.outcasts = vec![1], false),
    ];
    for (row, (change, want)) in cases.into_iter().enumerate() {
        let (mut directory, status) = (cluster(3, 1), Replica::default().status());
        edit(&mut directory, GROUP.0, change);
        let checked = check_survivor(&directory.catalog, id(1), &status, &[id(1)].into());
        assert_eq!(checked.is_ok(), want, "row {row}");
    }
}

#[test]
fn a_replica_without_a_record_does_not_answer_to_a_recorded_name() {
    let (directory, forgotten) = (cluster(3, 1), GroupId(GROUP.0 + 1));
    assert_eq!(
        named(&directory.catalog, "t0", id(1), vec![forgotten]),
        [GROUP]
    );
}
