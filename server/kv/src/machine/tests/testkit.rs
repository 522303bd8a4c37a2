//! The machine under the testkit that embedding services use.

use std::fmt::Debug;

use multiraft::testkit::{Simulation, check_state_machine, simulate};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};

use super::*;
use crate::machine::model::request;

fn open_owned(dir: &Path) -> KvMachine {
    Arc::into_inner(open(dir)).unwrap()
}

/// The keys, the history and the leases of a group.
fn look(machine: &KvMachine, group: GroupId) -> impl PartialEq + Debug + use<> {
    machine.check_invariants();
    let lease = |id| {
        let lease = machine.lease(group, Index::ZERO, id).unwrap().1.unwrap();
        (id, (lease.ttl, BTreeSet::from_iter(lease.keys)))
    };
    let (_, leases) = machine.leases(group, Index::ZERO).unwrap();
    (
        machine.range(group, &all_at(0)).unwrap(),
        machine.hash(group, 0).unwrap(),
        leases.into_iter().map(lease).collect::<BTreeMap<_, _>>(),
    )
}

/// A put, a deletion, a transaction, a request about a lease, or a compaction.
fn command(random: u64) -> Bytes {
    let compaction = (1..80_i64, any::<bool>()).prop_map(|(revision, physical)| {
        Request::Compact(CompactionRequest { revision, physical })
    });
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &random.to_le_bytes().repeat(4));
    let mut runner = TestRunner::new_with_rng(ProptestConfig::default(), rng);
    let drawn = prop_oneof![15 => request(), 1 => compaction].new_tree(&mut runner);
    encode_command(drawn.unwrap().current()).unwrap()
}

#[test]
fn the_machine_keeps_the_rules_of_the_trait() {
    let commands: Vec<_> = (0..200).map(command).collect();
    check_state_machine(open_owned, look, &commands);
}

#[test]
fn replicas_agree_through_crashes_partitions_and_snapshots() {
    let run = |seed| simulate(Simulation::new(seed), open_owned, look, |_, n| command(n));
    let installs: u64 = (0..4).map(|seed| run(seed).unwrap().installs).sum();
    assert!(installs > 0, "no replica needed a snapshot");
}
