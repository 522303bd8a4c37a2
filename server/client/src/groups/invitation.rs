//! Generates and recognises the node ids of invitations. An invitation is a placeholder member that is added to a group by its
//! address alone, before its node runs. The real node replaces the placeholder when it joins.
//!
//! The placeholder is a learner with a random node id, so a wrong address does not affect the quorum. The lowest bit of that id
//! encodes the role that the member will get.

use std::ops::Range;

/// The range of the random ids. It is large enough that a repeated id is very unlikely.
const IDS: Range<u32> = 1 << 31..u32::MAX - 1;

/// The role that an invited member asks for when it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Invitation {
    /// The member stays a learner until it is promoted.
    Learner,
    /// The member becomes a voter when it has caught up.
    Voter,
}

impl Invitation {
    /// Returns a new random node id for this invitation.
    pub fn draw(self) -> u32 {
        // The lowest bit is 1 for a voter, and 0 for a learner.
        let even_id = rand::random_range(IDS) & !1;
        even_id | u32::from(self == Self::Voter)
    }

    /// Returns the invitation that a node id encodes, or `None` for an ordinary id.
    pub fn of(node_id: u32) -> Option<Self> {
        let role = if node_id.is_multiple_of(2) {
            Self::Learner
        } else {
            Self::Voter
        };
        IDS.contains(&node_id).then_some(role)
    }
}
