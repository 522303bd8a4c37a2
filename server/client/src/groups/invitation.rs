//! Members that were added by their address alone, before their nodes run.
//!
//! Such a member is a learner with a drawn id, so a wrong address costs no quorum. The id records the role that it is to have.

use std::ops::Range;

/// The ids that are drawn. An id is never drawn twice, in all probability.
const IDS: Range<u32> = 1 << 31..u32::MAX - 1;

/// The role that an invited member asks for when it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Invitation {
    /// It stays a learner until it is promoted.
    Learner,
    /// It gets a vote when it has caught up.
    Voter,
}

impl Invitation {
    /// A new node id for this invitation.
    pub fn draw(self) -> u32 {
        rand::random_range(IDS) & !1 | u32::from(self == Self::Voter)
    }

    /// `None`: the id was not drawn.
    pub fn of(node_id: u32) -> Option<Self> {
        let role = if node_id.is_multiple_of(2) {
            Self::Learner
        } else {
            Self::Voter
        };
        IDS.contains(&node_id).then_some(role)
    }
}
