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
