use crate::raft::effects::Input;
use crate::raft::extensions::test_cluster::{Cluster, Disk, id};
use crate::raft::membership::{Member, MemberRole};
use crate::raft::message::{AppendResponse, Envelope, JoinRequest, Message};
use crate::traits::PeerAddress;
use crate::types::{GroupId, Index};

#[test]
fn a_quorum_depends_on_a_new_witness_only_if_no_voter_is_joining() {
    // Node 3 is either absent, or asks for its first snapshot.
    for is_joining in [false, true] {
        let mut cluster = Cluster::new(true);
        for node in 1..=2 {
            cluster.start(node, Disk::committed(5));
        }
        cluster.elect(1, |_| true);
        let last = cluster.replica(1).log().last();
        cluster.replica(1).step(Input::Applied(last));
        let request = JoinRequest {
            node: id(4),
            incarnation: 4,
            member: Member {
                role: MemberRole::Witness,
                address: PeerAddress {
                    host: "n4".into(),
                    port: 1,
                },
            },
        };
        let term = cluster.replica(1).term();
        let input = |from: u32, message| {
            Input::Message(Envelope {
                group: GroupId(1),
                from: id(from),
                to: id(1),
                term,
                incarnation: from.into(),
                message,
            })
        };
        for _ in 0..10 {
            if is_joining {
                let response = AppendResponse::StateMissing { from: Index::ZERO };
                cluster
                    .replica(1)
                    .step(input(3, Message::AppendEntriesResponse(response)));
            }
            cluster
                .replica(1)
                .step(input(4, Message::Join(Box::new(request.clone()))));
            cluster.pass(3);
        }
        let next = cluster.replica(1).pending_configuration();
        assert_eq!(next.is_some(), !is_joining, "{next:?}");
    }
}
