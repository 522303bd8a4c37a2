//! Quorum arithmetic: the outcome of an election, and the highest index that a quorum has stored.
//!
//! A quorum is a majority of the voters, so any two quorums overlap. A joint configuration has two voter sets, its *halves*, and
//! needs a majority of each (Raft §6). An empty half imposes no condition, so the same functions serve a simple configuration.

use std::collections::BTreeSet;

use smallvec::SmallVec;

use crate::types::{Index, NodeId};

/// One match index for each voter.
type Indexes = SmallVec<Index, 7>;

/// The state of an election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VoteResult {
    /// A quorum has granted its votes.
    Won,
    /// Too many voters have refused for a quorum to be possible.
    Lost,
    /// More votes are needed.
    Pending,
}

/// Returns the highest index that a majority of `voters` holds (Raft §5.3). `matched` returns a voter's match index. The result is
/// `None` if there are no voters, because an empty set does not limit the commit index.
pub fn majority_index(
    voters: &BTreeSet<NodeId>,
    matched: impl Fn(NodeId) -> Index,
) -> Option<Index> {
    let mut indexes: Indexes = voters.iter().map(|&id| matched(id)).collect();
    indexes.sort_unstable();
    let quorum = indexes.len() / 2 + 1;
    indexes
        .len()
        .checked_sub(quorum)
        .and_then(|i| indexes.get(i))
        .copied()
}

/// Returns the highest index that a majority of each half holds.
pub fn joint_index(
    halves: [&BTreeSet<NodeId>; 2],
    matched: impl Fn(NodeId) -> Index,
) -> Option<Index> {
    let [incoming, outgoing] = halves.map(|half| majority_index(half, &matched));
    match (incoming, outgoing) {
        (Some(incoming), Some(outgoing)) => Some(incoming.min(outgoing)),
        _ => incoming.or(outgoing),
    }
}

/// Returns the highest index that is safe to commit while a pending change removes voters. `stays` is true for the voters that
/// remain after that change.
///
/// An index is safe if every majority of `voters` includes a remaining voter that holds it. The remaining voters can then block the
/// election of a candidate that lacks a committed entry. The result is zero if too few voters remain for that.
///
/// For example, voters A, B and C hold 9, 7 and 9, and C leaves. B and C are a majority, in which only B remains. B holds 7, so the
/// result is 7.
pub fn blocking_index(
    voters: &BTreeSet<NodeId>,
    stays: impl Fn(NodeId) -> bool,
    matched: impl Fn(NodeId) -> Index,
) -> Index {
    let remaining = voters.iter().copied().filter(|&id| stays(id));
    let mut indexes: Vec<Index> = remaining.map(matched).collect();
    indexes.sort_unstable();
    let blocking_count = voters.len().div_ceil(2); // any set of this many voters overlaps every majority
    let position = indexes.len().checked_sub(blocking_count);
    position
        .and_then(|position| indexes.get(position))
        .copied()
        .unwrap_or_default()
}

/// Counts the votes of one set of voters. `vote` returns `None` for a voter that has not responded.
pub fn majority_vote(
    voters: &BTreeSet<NodeId>,
    vote: impl Fn(NodeId) -> Option<bool>,
) -> VoteResult {
    if voters.is_empty() {
        return VoteResult::Won;
    }
    let quorum = voters.len() / 2 + 1;
    let yes = voters.iter().filter(|&&id| vote(id) == Some(true)).count();
    let no = voters.iter().filter(|&&id| vote(id) == Some(false)).count();
    if yes >= quorum {
        VoteResult::Won
    } else if voters.len() - no < quorum {
        VoteResult::Lost
    } else {
        VoteResult::Pending
    }
}

/// Counts the votes of a joint configuration. A candidate must win both halves, and loses if it loses either.
pub fn joint_vote(
    halves: [&BTreeSet<NodeId>; 2],
    vote: impl Fn(NodeId) -> Option<bool>,
) -> VoteResult {
    match halves.map(|half| majority_vote(half, &vote)) {
        [VoteResult::Won, VoteResult::Won] => VoteResult::Won,
        [VoteResult::Lost, _] | [_, VoteResult::Lost] => VoteResult::Lost,
        [VoteResult::Pending, _] | [_, VoteResult::Pending] => VoteResult::Pending,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(count: u32) -> BTreeSet<NodeId> {
        (1..=count).filter_map(NodeId::new).collect()
    }

    #[test]
    fn majority_index_is_the_highest_index_a_majority_holds() {
        for (matched, want) in [
            (&[][..], None), // no voters, no quorum
            (&[4], Some(4)),
            (&[4, 9], Some(4)), // half is not a majority
            (&[7, 5, 3], Some(5)),
            (&[7, 7, 3, 3], Some(3)),
            (&[1, 9, 9, 2, 9], Some(9)),
        ] {
            let voters = ids(u32::try_from(matched.len()).expect("small"));
            let got = majority_index(&voters, |id| Index(matched[id.get() as usize - 1]));
            assert_eq!(got, want.map(Index), "matched={matched:?}");
        }
    }

    #[test]
    fn blocking_index_is_held_by_a_remaining_voter_in_every_majority() {
        for (matched, leaving, want) in [
            (&[9, 0][..], 2, 9), // a majority of two includes both
            (&[9, 0, 9], 3, 0),
            (&[9, 7, 9], 3, 7),
            (&[9, 7, 0, 9], 4, 7), // three of four are a majority
            (&[9, 8, 7, 0, 9], 5, 7),
            (&[9], 1, 0), // no voter stays
        ] {
            let voters = ids(u32::try_from(matched.len()).expect("small"));
            let stays = |id: NodeId| id.get() != leaving;
            let held = |id: NodeId| Index(matched[id.get() as usize - 1]);
            let got = blocking_index(&voters, stays, held);
            assert_eq!(got, Index(want), "matched={matched:?}, {leaving} leaves");
        }
        assert_eq!(blocking_index(&ids(0), |_| true, |_| Index(9)), Index::ZERO);
    }

    #[test]
    fn a_joint_configuration_needs_both_halves() {
        let (old, new) = (ids(3), [NodeId::new(4)].into_iter().flatten().collect());
        let matched = |id: NodeId| Index(u64::from(10 - id.get()));
        assert_eq!(joint_index([&new, &old], matched), Some(Index(6)));
        assert_eq!(
            joint_index([&old, &BTreeSet::new()], matched),
            Some(Index(8))
        );
        let old_only = |id: NodeId| (id.get() < 4).then_some(true);
        assert_eq!(joint_vote([&new, &old], old_only), VoteResult::Pending);
        assert_eq!(
            joint_vote([&new, &old], |id| Some(id.get() != 4)),
            VoteResult::Lost
        );
        assert_eq!(joint_vote([&new, &old], |_| Some(true)), VoteResult::Won);
    }

    #[test]
    fn an_election_is_lost_once_a_majority_is_impossible() {
        let voters = ids(4);
        for (votes, want) in [
            ([Some(true), Some(true), None, None], VoteResult::Pending),
            ([Some(true), Some(true), Some(true), None], VoteResult::Won),
            (
                [Some(true), Some(true), Some(false), Some(false)],
                VoteResult::Lost,
            ),
            ([None, None, Some(false), Some(false)], VoteResult::Lost),
        ] {
            let got = majority_vote(&voters, |id| votes[id.get() as usize - 1]);
            assert_eq!(got, want, "votes={votes:?}");
        }
    }
}
