use super::*;
use crate::types::NodeId;

/// Builds a summary. Each mark is given as its term, its first index and its random number.
fn summary(marks: &[(u64, u64, u32)], commit: (u64, u64)) -> HistorySummary {
    let add = |lineage: Lineage, &(term, first, random): &(u64, u64, u32)| {
        let mark = Mark {
            term: Term(term),
            first_index: Index(first),
            previous_term: lineage.marks.last().map_or(Term::ZERO, |mark| mark.term),
            random,
        };
        lineage.with_new_mark(mark, Index(commit.0))
    };
    HistorySummary {
        lineage: marks.iter().fold(Lineage::default(), add),
        commit: (Index(commit.0), Term(commit.1)),
        ..HistorySummary::default()
    }
}

/// Builds one side of a comparison. An incarnation's tens digit is its node id, so 21 belongs to node 2.
fn evidence<'a>(
    summary: &'a HistorySummary,
    own: u32,
    recorded_incarnations: &[u32],
) -> Evidence<'a> {
    let node_incarnation = |it: u32| (NodeId::new(it / 10).expect("not zero"), u64::from(it));
    Evidence {
        summary,
        quarantined_lineage: None,
        recorded_incarnations: recorded_incarnations
            .iter()
            .copied()
            .map(node_incarnation)
            .collect(),
        node_incarnation: node_incarnation(own),
    }
}

#[test]
fn marks_tell_histories_on_the_same_disks_apart() {
    let (first, second) = ((1, 1, 7), (3, 10, 8));
    let own = summary(&[first, second], (20, 3));
    for (marks, commit, want) in [
        (vec![first], (9, 1), Relation::Same),
        (vec![first, second, (4, 21, 9)], (30, 4), Relation::Same),
        (vec![first, (2, 5, 9)], (4, 1), Relation::Same), // a deposed leader's tail
        (vec![first], (10, 1), Relation::Diverged),
        (vec![first, (3, 10, 9)], (30, 3), Relation::Diverged),
        (vec![first, (4, 10, 9)], (900, 4), Relation::Diverged),
        (vec![first, second, (4, 20, 9)], (30, 4), Relation::Diverged),
        (vec![first, (4, 25, 9)], (30, 4), Relation::Diverged), // term 1 has more entries here
        (vec![(2, 1, 9)], (30, 2), Relation::FoundedTwice),
    ] {
        let other = summary(&marks, commit);
        let (one, other) = (
            evidence(&own, 10, &[10, 20]),
            evidence(&other, 20, &[10, 20]),
        );
        assert_eq!(one.relation_to(&other), want, "{marks:?}");
        assert_eq!(other.relation_to(&one), want, "{marks:?}");
    }
}

#[test]
fn leaders_that_commit_nothing_do_not_hide_a_branch() {
    let marks: Vec<_> = (1..600).map(|term| (term, term, 7)).collect();
    let own = summary(&marks, (200, 200));
    assert_eq!(own.last_term(), Term(599));
    assert_eq!(own.lineage.marks.len(), MAX_MARKS);
    // The branch begins in one of the last 128 committed terms, or of the 127 after them.
    for term in [73, 200, 201, 327] {
        let common = marks.iter().copied().filter(|mark| mark.0 < term);
        let branch: Vec<_> = common.chain([(term, term, 8)]).collect();
        let rival = summary(&branch, (term, term));
        let found = evidence(&rival, 10, &[10, 20]).relation_to(&evidence(&own, 20, &[10, 20]));
        assert_eq!(found, Relation::Diverged, "{term}");
    }
}

#[test]
fn incarnations_protect_a_group_of_an_earlier_release() {
    let (old, new) = (summary(&[], (100, 1)), summary(&[(1, 1, 7)], (5, 1)));
    let uncommitted = summary(&[(1, 1, 7)], (0, 0));
    let own = evidence(&old, 30, &[10, 20, 30]);
    for (other, node_incarnation, recorded_incarnations, want) in [
        (&old, 11, &[11, 21, 30][..], Relation::Same),
        (&old, 10, &[], Relation::Same),
        (&old, 11, &[11, 21, 31], Relation::FoundedTwice),
        (&new, 11, &[11, 21], Relation::FoundedTwice),
        (&new, 40, &[40, 50], Relation::FoundedTwice),
        (&new, 40, &[], Relation::FoundedTwice),
        (&uncommitted, 11, &[], Relation::UncommittedFounding),
    ] {
        let found = own.relation_to(&evidence(other, node_incarnation, recorded_incarnations));
        assert_eq!(
            found, want,
            "{node_incarnation} with {recorded_incarnations:?}"
        );
    }
}

#[test]
fn a_long_lineage_keeps_its_founding_and_proves_only_its_latest_terms() {
    let marks: Vec<_> = (1..=40).map(|term| (term, term, 7)).collect();
    let mut long = summary(&marks, (40, 40));
    assert_eq!(HistorySummary::decode(&long.encode()).as_ref(), Ok(&long));
    assert_eq!(long.lineage.pruned(Index(39)), None);
    long.lineage = long
        .lineage
        .pruned(Index(40))
        .expect("all members have the last term");
    assert_eq!(long.lineage.founding, Some(7));
    assert!(!long.has_dropped_marks_needed_by(&summary(&marks[..25], (25, 25))));
    assert!(long.has_dropped_marks_needed_by(&summary(&marks[..24], (24, 24))));
    assert!(long.covers(&summary(&marks[..25], (25, 25))));
    assert!(!long.covers(&summary(&marks[..24], (24, 24))));
    assert!(!long.covers(&summary(&marks, (41, 40))));
}

#[test]
fn a_node_that_has_left_is_no_rival_for_lack_of_common_members() {
    let (own, none) = (summary(&[(1, 1, 7)], (2, 1)), HistorySummary::default());
    for recorded_incarnations in [&[][..], &[20, 30]] {
        let found =
            evidence(&own, 20, recorded_incarnations).relation_to(&evidence(&none, 10, &[10]));
        assert_eq!(found, Relation::Same, "{recorded_incarnations:?}");
    }
}
