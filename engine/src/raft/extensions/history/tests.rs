use crate::raft::message::{Envelope, Message, Report};
use bytes::Bytes;

use super::*;
use crate::description::Description;
use crate::raft::Limits;
use crate::raft::effects::Input;
use crate::raft::extensions::incarnation::Identity;
use crate::raft::extensions::lineage::{HistorySummary, Mark};
use crate::raft::extensions::test_cluster::{Cluster, Disk};
use crate::raft::membership::Member;
use crate::raft::membership::MemberRole;
use crate::traits::{PeerAddress, StoredGroup};
use crate::types::Index;
use crate::types::{GroupId, HardState};

fn id(node: u32) -> NodeId {
    NodeId::new(node).expect("not zero")
}

/// Returns an imported group of nodes 1 and 2. It has the incarnation of node `recorded`, and one mark for each of `leaders` terms.
fn imported(recorded: u32, random: u32, leaders: u64) -> Description {
    let voter = Member {
        role: MemberRole::Voter,
        address: PeerAddress {
            host: "localhost".into(),
            port: 1,
        },
    };
    let add = |lineage: Lineage, term| {
        let mark = Mark {
            term: Term(term),
            first_index: Index(10 * term),
            previous_term: Term(term - 1),
            random,
        };
        let lineage = lineage.with_new_mark(mark, mark.first_index.prev());
        lineage.pruned(mark.first_index).unwrap_or(lineage)
    };
    let mut membership = Membership::new([(id(1), voter.clone()), (id(2), voter)].into());
    membership.incarnations = [(id(recorded), recorded.into())].into();
    Description {
        lineage: (2..2 + leaders).fold(Lineage::default(), add),
        ..Description::member(membership, id(recorded))
    }
}

#[test]
fn a_quarantined_replica_knows_its_group_by_the_marks_of_its_lost_log() {
    for (random, (own_leaders, leaders), rivals) in [
        (7, (1, 1), vec![]),
        (7, (1, 33), vec![]),
        (7, (30, 100), vec![]),
        (8, (1, 1), vec![id(2)]),
        (8, (30, 100), vec![id(2)]),
    ] {
        let stored = StoredGroup {
            group: GroupId(1),
            meta: Bytes::new(),
            hard_state: HardState::default(),
            compacted: Default::default(),
            terms: Vec::new(),
            may_have_forgotten: false,
        };
        let own = Identity {
            incarnation: 1,
            ..Identity::new(id(1))
        };
        let meta = imported(1, 7, own_leaders).encode();
        let (lost, limits) = (Description::lost(Some(&meta)), Limits::default());
        let mut replica = Group::restore(own, &stored, lost, Index::ZERO, limits, false, 1);
        let peer = imported(2, random, leaders);
        let summary = HistorySummary {
            lineage: peer.lineage,
            ..HistorySummary::default()
        };
        replica.step(Input::Message(Envelope {
            group: stored.group,
            from: id(2),
            to: id(1),
            term: Term(2),
            incarnation: 2,
            message: Message::HistoryResponse(Report {
                membership: peer.membership.into(),
                applied: Index(10),
                history: Some(Box::new(summary)),
            }),
        }));
        assert_eq!(replica.rivals(), rivals, "mark {random}, {leaders} leaders");
    }
}

/// The leader's lineage has dropped the mark of term 1, so only the founding shows that the two first entries differ.
#[test]
fn a_follower_drops_the_entries_of_another_founding_in_the_same_term() {
    let with_founding = |mut disk: Disk, founding| {
        disk.lineage = Lineage {
            founding: Some(founding),
            marks: [].into(),
        };
        disk
    };
    let mut cluster = Cluster::new(true);
    cluster.start(1, with_founding(Disk::committed(3), 7));
    cluster.start(2, with_founding(Disk::blank().with_entries(1, 1, 1), 8));
    cluster.start(3, with_founding(Disk::committed(3), 7));
    cluster.elect(1, |_| true);
    let disk = cluster.stop(2);
    assert_eq!(disk.truncated_from, Some(Index(1)));
    assert_eq!(disk.stored.terms, cluster.stop(1).stored.terms);
}
