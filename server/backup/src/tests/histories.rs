//! Groups and directories that have gone back in time.

use multiraft_engine::raft::recovery::TERM_LEAP;
use multiraft_proto::cluster::group_record::State::{self, Active, Deleted, Purged};
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::{ClusterRecord, GroupRecord, NodeRecord, Records};

use super::records::group;
use super::*;
use crate::descent::Descent::{self, Behind, Diverged, NeedsJoin, Proven, Unknown};
use crate::name::RecordsName;
use crate::retention::Keep;
use crate::rollback::{descends, is_left_out};
use crate::tenants::Tenants;

impl Bench {
    /// A letter is a put, and a digit a compaction. `!` is an upload, and `+` a quorum recovery.
    fn play(&mut self, steps: &str) {
        for step in steps.chars() {
            match (step, step.to_digit(10)) {
                (_, Some(revision)) => self.compact(revision.into()),
                ('!', _) => self.ship(Streams::Slice),
                ('+', _) => self.term += TERM_LEAP,
                (key, _) => self.put(&key.to_string()),
            }
        }
    }

    /// Returns the descent without a join, and the final one.
    fn descent(&self) -> (Descent, Descent) {
        let mut tip = self.archive.tip(Timeline::of_term(GROUP.0, 1)).unwrap();
        let cut = self.machine.cut_with_digest(GROUP, tip.revision()).unwrap();
        match tip.descent(&cut).unwrap() {
            NeedsJoin => (
                NeedsJoin,
                self.archive.descent_by_join(&mut tip, &cut).unwrap(),
            ),
            descent => (descent, descent),
        }
    }
}

#[test]
fn only_the_history_of_a_chain_may_continue_it() {
    for (shipped, own, want) in [
        ("", "a", Unknown),
        ("a!bc!", "abc", Proven),
        ("a!bc!", "abcde", Proven),
        ("a!ac!", "aac4d", Proven),
        ("a!a3c!", "aa3cd", Proven),
        ("a!bc!", "ab", Behind),
        ("a!bc!", "ab222", Behind),
        ("a!bc!", "axy", Diverged),
        ("a!bc!", "axcde", Diverged),
        ("a!bc!", "axc4de", Diverged),
        ("a!b2!c!", "abcde", Diverged),
        ("a!bc!", "axcde5", Unknown),
        ("a!", "a+b", Diverged),
        ("a!+b!", "abc", Behind),
    ] {
        let mut bench = Bench::new();
        bench.play(shipped);
        bench.machine.remove_group(GROUP).unwrap();
        (bench.log, bench.term) = (Vec::new(), 1);
        bench.play(own);
        assert_eq!(bench.descent().1, want, "{shipped} {own}");
        assert_eq!(
            bench.restart().descent().1,
            want,
            "{shipped} {own}, from the store"
        );
    }
}

#[test]
fn an_idle_group_is_joined_once_after_a_compaction() {
    let mut bench = Bench::new();
    bench.play("a!a!3");
    assert_eq!(bench.descent(), (NeedsJoin, Proven));
    let mut tip = bench.archive.tip(bench.timeline()).unwrap();
    let cut = bench
        .machine
        .cut_with_digest(GROUP, tip.revision())
        .unwrap();
    bench.archive.descent_by_join(&mut tip, &cut).unwrap();
    let shipment = Shipment {
        cut,
        ..bench.cut().1
    };
    bench.upload((tip.position, shipment), Streams::Slice);
    assert_eq!(bench.descent(), (Proven, Proven));
    assert_eq!(bench.problems(Extent::All), "");
}

/// Each group has an id, a revision and a state.
fn records((generation, revision): (u32, u64), groups: &[(u32, u64, State)]) -> Records {
    let record = |&(id, revision, state)| GroupRecord {
        revision,
        ..group(id, id, state)
    };
    Records {
        cluster: Some(ClusterRecord {
            generation,
            revision,
            ..ClusterRecord::default()
        }),
        groups: groups.iter().map(record).collect(),
        ..Records::default()
    }
}

#[test]
fn records_descend_only_from_their_own_past() {
    let (kept, purged) = ((1, 3, Active), (2, 5, Purged));
    let stored = records((0, 5), &[kept, purged]);
    for (position, groups, want) in [
        ((0, 5), &[kept, purged][..], true),
        ((0, 9), &[(1, 6, Deleted), purged, (3, 7, Active)], true),
        ((1, 4), &[(1, 2, Active), purged], true),
        ((0, 4), &[kept, purged], false),
        ((0, 9), &[kept], false),
        ((1, 9), &[kept], false),
        ((0, 9), &[(1, 2, Active), purged], false),
        ((0, 9), &[(1, 3, Deleted), purged], false),
        ((0, 9), &[kept, (2, 8, Active)], false),
        ((0, 9), &[kept, purged, (3, 4, Active)], false),
    ] {
        assert_eq!(
            descends(&records(position, groups), &stored),
            want,
            "{position:?} {groups:?}"
        );
    }
}

#[test]
fn only_a_later_recovery_leaves_a_node_out() {
    let mut stored = records((1, 5), &[]);
    stored.nodes.push(NodeRecord {
        node_id: 2,
        wish: Wish::Retired.into(),
        ..NodeRecord::default()
    });
    for (node, generation, want) in [(2, 0, true), (1, 0, false), (2, 1, false)] {
        assert_eq!(
            is_left_out(node, &records((generation, 1), &[]), &stored),
            want
        );
    }
}

#[test]
fn retention_keeps_what_a_rollback_has_dropped_or_brought_back() {
    for (before, after, is_kept) in [
        (Active, None, true),
        (Purged, Some(Active), true),
        (Purged, None, false),
    ] {
        let mut bench = Bench::new();
        bench.play("a!");
        let states = [
            (0, 9, Some(before)),
            (1, 2, after),
            (1, 3, after),
            (1, 4, after),
            (1, 5, after),
        ];
        for (timeline, revision, state) in states {
            bench.tick();
            let name = RecordsName::new(timeline, ((0, revision), 1), bench.now);
            let groups = Vec::from_iter(state.map(|state| (GROUP.0, 1, state)));
            bench
                .archive
                .put_message(name, &records((0, revision), &groups))
                .unwrap();
            bench.set_stored(name, bench.now);
            bench.backdate();
            bench.archive.thin_records(Keep(Duration::ZERO)).unwrap();
        }
        let tenants = Tenants::read(bench.archive.clone()).unwrap();
        let counts = (bench.objects().len(), tenants.groups().count());
        assert_eq!(
            counts,
            (is_kept.into(), is_kept.into()),
            "{before:?} {after:?}"
        );
    }
}
