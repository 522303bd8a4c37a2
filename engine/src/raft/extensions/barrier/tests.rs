use crate::raft::effects::Input;
use crate::raft::extensions::test_cluster::{Cluster, Disk, id};
use crate::raft::membership::{Member, MemberRole};
use crate::raft::message::{Envelope, JoinRequest, Message};
use crate::traits::PeerAddress;
use crate::types::{GroupId, Term};

#[test]
fn a_quorum_depends_on_a_new_witness_only_if_it_has_its_barrier() {
    for lacks_barrier in [true, false] {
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
            lacks_barrier,
        };
        for _ in 0..10 {
            cluster.replica(1).step(Input::Message(Envelope {
                group: GroupId(1),
                from: id(4),
                to: id(1),
                term: Term(2),
                incarnation: 4,
                message: Message::Join(Box::new(request.clone())),
            }));
            cluster.pass(3);
        }
        let next = cluster.replica(1).pending_configuration();
        assert_eq!(next.is_some(), !lacks_barrier, "{next:?}");
    }
}
