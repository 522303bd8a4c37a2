use std::collections::BTreeMap;

use super::*;
use crate::description::Description;
use crate::raft::conf_change::{Change, ConfChange, Transition};
use crate::raft::effects::Input;
use crate::raft::extensions::lineage::{HistorySummary, Lineage, Mark};
use crate::raft::membership::{Member, MemberRole};
use crate::raft::message::{Envelope, Message};
use crate::raft::{Identity, Limits, RoleName};
use crate::traits::{GroupWrite, PeerAddress, StoredGroup};
use crate::types::{GroupId, HardState};

/// Far more ticks than an election or the expiry of a rival takes.
const LONG_TICKS: u32 = 300;

fn id(node: u32) -> NodeId {
    NodeId::new(node).expect("not zero")
}

/// The disk of one of three voters. Each node's incarnation is its id.
#[derive(Clone)]
struct Disk {
    stored: StoredGroup,
    membership: Membership,
}

impl Disk {
    /// A disk from before the group's first election.
    fn blank() -> Self {
        let voter = |node| {
            let (host, role) = (format!("n{node}"), MemberRole::Voter);
            let address = PeerAddress { host, port: 1 };
            (id(node), Member { role, address })
        };
        let stored = StoredGroup {
            group: GroupId(1),
            meta: Bytes::new(),
            hard_state: HardState::default(),
            compacted: Default::default(),
            terms: Vec::new(),
        };
        let membership = Membership::new((1..=3).map(voter).collect());
        Self { stored, membership }.in_term(1)
    }

    /// A disk with the entries of term 1 up to `last`, all committed.
    fn committed(last: u64) -> Self {
        let mut disk = Self::blank().with_entries(1, last, 1);
        disk.stored.hard_state.commit = Index(last);
        disk.membership.index = Index(2);
        disk.membership.incarnations = (1..=3).map(|node| (id(node), node.into())).collect();
        let founding = Mark {
            term: Term(1),
            first: Index(1),
            previous: Term::ZERO,
            random: 7,
        };
        disk.membership = disk.membership.with_history_summary(HistorySummary {
            lineage: Lineage::default().continued(founding, Index::ZERO),
            ..HistorySummary::default()
        });
        disk
    }

    /// Adds entries from a leader that drew no mark, so the lineage does not identify their term.
    fn with_entries(mut self, first: u64, last: u64, term: u64) -> Self {
        let run = (Index(first), Index(last), Term(term));
        self.stored.terms.push(run);
        self.in_term(term)
    }

    fn in_term(mut self, term: u64) -> Self {
        self.stored.hard_state.term = Term(term);
        self
    }

    fn write(&mut self, write: &GroupWrite) {
        let stored = &mut self.stored;
        stored.hard_state = write.hard_state.unwrap_or(stored.hard_state);
        if let Some(cut) = write.truncate_from {
            stored.terms.retain_mut(|(first, last, _)| {
                *last = cut.prev().min(*last);
                *first < cut
            });
        }
        for block in &write.blocks {
            match stored.terms.last_mut().filter(|run| run.2 == block.term()) {
                Some(run) => run.1 = block.last(),
                None => stored
                    .terms
                    .push((block.first(), block.last(), block.term())),
            }
        }
    }

    fn read(&self, first: Index) -> Vec<Block> {
        let run = self.stored.terms.iter().find(|run| first <= run.1);
        let term = run.expect("the entry is stored").2;
        vec![Block::encode(
            first,
            term,
            &[(EntryKind::Noop, Bytes::new())],
        )]
    }
}

/// The running nodes. Their disks and their network have no latency.
struct Cluster {
    nodes: BTreeMap<NodeId, (Group, Disk)>,
    limits: Limits,
    /// The number of history requests so far.
    questions: usize,
}

impl Cluster {
    fn new(pre_vote: bool) -> Self {
        Self {
            nodes: BTreeMap::new(),
            limits: Limits {
                pre_vote,
                ..Limits::default()
            },
            questions: 0,
        }
    }

    /// Node 3 elects node 1, and fails before it gets an entry. Node 2 then starts on the original disk.
    fn after_rollback(pre_vote: bool, copy: &Disk, original: Disk) -> Self {
        let mut cluster = Self::new(pre_vote);
        cluster.start(1, copy.clone());
        cluster.start(3, copy.clone());
        cluster.elect(1, |it| !matches!(it.message, Message::AppendEntries { .. }));
        cluster.stop(3);
        cluster.start(2, original);
        cluster.pass(LONG_TICKS);
        cluster
    }

    fn start(&mut self, node: u32, disk: Disk) {
        let own = Identity {
            incarnation: node.into(),
            ..Identity::new(id(node))
        };
        let description = Description::member(disk.membership.clone(), id(node));
        let (stored, limits) = (&disk.stored, self.limits);
        let (applied, seed) = (stored.hard_state.commit, node.into());
        let replica = Group::restore(own, stored, description, applied, limits, false, seed);
        self.nodes.insert(id(node), (replica, disk));
    }

    fn stop(&mut self, node: u32) -> Disk {
        let (replica, mut disk) = self.nodes.remove(&id(node)).expect("it runs");
        disk.membership = replica.stored_membership();
        for (peer, _) in self.nodes.values_mut() {
            peer.step(Input::PeerDown(id(node)));
        }
        disk
    }

    fn replica(&mut self, node: u32) -> &mut Group {
        &mut self.nodes.get_mut(&id(node)).expect("it runs").0
    }

    /// Ticks only this node, until it leads.
    fn elect(&mut self, node: u32, arrives: fn(&Envelope) -> bool) {
        for _ in 0..LONG_TICKS {
            self.replica(node).step(Input::Tick);
            self.settle(arrives);
            if self.replica(node).role() == RoleName::Leader {
                return;
            }
        }
        panic!("node {node} is not elected");
    }

    /// Restarts nodes 1 and 3, which lead in turn.
    fn change_leaders(&mut self, count: u32) {
        for round in 0..count {
            for node in [1, 3] {
                let commit = self.replica(node).log.commit();
                let mut disk = self.stop(node);
                disk.stored.hard_state.commit = commit;
                self.start(node, disk);
            }
            self.elect(1 + round % 2 * 2, |_| true);
            self.pass(15);
        }
    }

    fn pass(&mut self, ticks: u32) {
        for _ in 0..ticks {
            for (replica, _) in self.nodes.values_mut() {
                replica.step(Input::Tick);
            }
            self.settle(|_| true);
        }
    }

    fn settle(&mut self, arrives: fn(&Envelope) -> bool) {
        let mut is_busy = true;
        while std::mem::take(&mut is_busy) {
            let mut sent = Vec::new();
            for (replica, disk) in self.nodes.values_mut() {
                let effects = replica.take_effects(&mut |first, _, _| Ok(disk.read(first)));
                is_busy |= !effects.is_empty();
                if let Some((number, write)) = effects.write {
                    disk.write(&write);
                    replica.step(Input::Durable(number));
                }
                sent.extend(effects.send.into_iter().chain(effects.send_when_durable));
            }
            for mut envelope in sent.into_iter().filter(arrives) {
                envelope.incarnation = envelope.from.get().into();
                let is_vote = matches!(envelope.message, Message::RequestVote(_));
                self.questions += usize::from(is_vote && envelope.term == Term::ZERO);
                if let Some((replica, _)) = self.nodes.get_mut(&envelope.to) {
                    replica.step(Input::Message(envelope));
                }
            }
        }
    }

    fn assert_no_election(&mut self, case: &str) {
        let last = self.replica(1).log.last();
        self.pass(LONG_TICKS);
        assert_eq!(self.replica(1).log.last(), last, "{case}");
    }
}

#[test]
fn a_replica_that_lacks_committed_entries_is_not_elected_again() {
    let unmarked = Disk::committed(10).with_entries(11, 30, 2);
    for (case, copy) in [
        ("a branch", Disk::committed(10)),
        ("a second founding", Disk::blank()),
        ("a branch that only an append shows", unmarked),
    ] {
        for pre_vote in [true, false] {
            let case = format!("{case}, pre_vote={pre_vote}");
            let mut cluster = Cluster::after_rollback(pre_vote, &copy, Disk::committed(20));
            cluster.assert_no_election(&case);
            for _ in 0..LONG_TICKS {
                assert!(cluster.replica(2).is_in_conflict(), "{case}");
                cluster.pass(1);
            }
        }
    }
}

#[test]
fn a_voter_that_has_forgotten_its_rival_does_not_elect_it_again() {
    let (copy, original) = (Disk::committed(10), Disk::committed(20));
    let mut cluster = Cluster::after_rollback(true, &copy, original);
    let restart = |cluster: &mut Cluster| {
        for node in [1, 2] {
            let disk = cluster.stop(node);
            cluster.start(node, disk);
        }
    };
    restart(&mut cluster);
    cluster.elect(1, |_| true); // node 2 has not been in node 1's term yet
    restart(&mut cluster);
    cluster.assert_no_election("after a restart");
}

#[test]
fn a_later_entry_does_not_end_a_conflict_that_only_an_append_shows() {
    let copy = Disk::committed(10).with_entries(11, 30, 2);
    let mut cluster = Cluster::after_rollback(true, &copy, Disk::committed(20));
    cluster.start(3, copy);
    cluster.elect(1, |it| {
        it.to != id(2) && !matches!(it.message, Message::AppendEntries { .. })
    });
    cluster.stop(3);
    let disk = cluster.stop(1);
    cluster.start(1, disk);
    cluster.assert_no_election("after another term");
}

#[test]
fn both_sides_of_an_uncommitted_branch_stay_rivals_until_the_original_history_leads() {
    let (copy, original) = (Disk::committed(10), Disk::committed(20));
    let mut cluster = Cluster::after_rollback(true, &copy, original.clone().in_term(2));
    for _ in 0..LONG_TICKS {
        assert_eq!(cluster.replica(1).rivals(), [id(2)]);
        assert_eq!(cluster.replica(2).rivals(), [id(1)]);
        cluster.pass(1);
    }
    cluster.start(3, original.in_term(2));
    cluster.elect(2, |it| it.from != id(1));
    cluster.pass(LONG_TICKS);
    let commit = cluster.replica(2).log.commit();
    for node in 1..=3 {
        let replica = cluster.replica(node);
        assert_eq!(replica.rivals(), [], "node {node}");
        assert_eq!(replica.log.commit(), commit, "node {node}");
        assert_eq!(replica.log.term(Index(20)), Some(Term(1)), "node {node}");
    }
}

#[test]
fn an_ordinary_election_requests_no_history() {
    let ahead = Disk::committed(10).with_entries(11, 12, 2);
    for (case, voter) in [
        ("an equal log", ahead.clone()),
        ("a shorter log", Disk::committed(10).with_entries(11, 11, 2)),
        ("an absence during the last term", Disk::committed(10)),
    ] {
        let mut cluster = Cluster::new(true);
        cluster.start(1, ahead.clone());
        cluster.start(2, voter);
        cluster.elect(1, |_| true);
        assert_eq!(cluster.questions, 0, "{case}");
    }
}

#[test]
fn a_voter_that_has_missed_the_entries_of_its_term_elects_their_holder() {
    let mut cluster = Cluster::new(true);
    cluster.start(1, Disk::committed(10).with_entries(11, 12, 2));
    cluster.start(2, Disk::committed(10).in_term(2));
    cluster.elect(1, |_| true);
    assert_eq!(cluster.replica(2).log.commit(), Index(13));
}

/// A restored copy of the initial member's disk defers only to a history that has recorded that member's incarnation.
#[test]
fn a_sole_founder_is_recorded_with_its_first_change() {
    let (mut cluster, mut disk) = (Cluster::new(true), Disk::blank());
    disk.membership.members.retain(|node, _| *node == id(1));
    cluster.start(1, disk);
    cluster.elect(1, |_| true);
    let founder = cluster.replica(1);
    founder.step(Input::Applied(Index(1)));
    let mut change = ConfChange::new(Transition::Auto, vec![Change::Learner(id(2))]);
    let address = Disk::blank().membership.members[&id(2)].address.clone();
    change.addresses.insert(id(2), address);
    let change = Box::new(change);
    founder.step(Input::ProposeConfChange { request: 1, change });
    cluster.settle(|_| true);
    let founder = cluster.replica(1);
    let (index, change) = founder.waiting_conf_changes().remove(0);
    founder.step(Input::ConfChange(index, Box::new(change)));
    assert!(founder.configuration().contains(id(2)));
    assert_eq!(founder.membership().incarnations.get(&id(1)), Some(&1));
}

/// A snapshot of the branch would otherwise replace the only copy of the original entries.
#[test]
fn a_branch_keeps_the_marks_that_an_absent_member_needs() {
    let mut cluster = Cluster::new(true);
    cluster.start(1, Disk::committed(5));
    cluster.start(3, Disk::committed(5));
    cluster.change_leaders(100);
    cluster.start(2, Disk::committed(6));
    cluster.pass(LONG_TICKS);
    assert_eq!(cluster.replica(2).rivals(), [id(1), id(3)]);
    assert_eq!(cluster.replica(2).log.last(), Index(6));
}

#[test]
fn a_long_absence_needs_no_export_and_its_marks_go_at_its_end() {
    let mut cluster = Cluster::new(true);
    cluster.start(1, Disk::committed(5));
    cluster.start(3, Disk::committed(5));
    cluster.change_leaders(100);
    cluster.start(2, Disk::committed(5));
    cluster.replica(2).enable_exports();
    cluster.pass(LONG_TICKS);
    let last = cluster.replica(1).log.last();
    for node in 1..=3 {
        let replica = cluster.replica(node);
        assert_eq!(replica.log.commit(), last, "node {node}");
        assert_eq!(replica.history.lineage.marks.len(), 16, "node {node}");
    }
}

#[test]
fn a_replica_before_the_oldest_mark_follows_only_after_its_export() {
    for (case, leaders, has_copy) in [("a copy has run", 40, true), ("a full lineage", 300, false)]
    {
        let mut cluster = Cluster::new(true);
        for node in (1..=3).filter(|node| *node != 2 || has_copy) {
            cluster.start(node, Disk::committed(5));
        }
        cluster.change_leaders(leaders);
        if has_copy {
            cluster.stop(2);
            cluster.change_leaders(1);
        }
        cluster.start(2, Disk::committed(5));
        cluster.replica(2).enable_exports();
        cluster.pass(LONG_TICKS);
        assert!(cluster.replica(2).needs_export(), "{case}");
        assert_eq!(cluster.replica(2).log.last(), Index(5), "{case}");
        cluster.replica(2).on_exported();
        cluster.pass(LONG_TICKS);
        assert!(!cluster.replica(2).needs_export(), "{case}");
        let last = cluster.replica(1).log.last();
        assert_eq!(cluster.replica(2).log.commit(), last, "{case}");
    }
}
