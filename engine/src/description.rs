//! The description of a replica: the metadata that a node's log stores for a group, besides its entries and its hard state.
//!
//! At startup, a node restores each replica from that replica's description.
//!
//! ```text
//! u8 version | u8 standing | u8 is witness | u8 stop | u8 certainty | u32 rollbacks
//! rejoin:   u8 flag | the role and the address, if set
//! the lineage | the membership
//! ```
//! All integers are little endian. [`crate::migrate`] reads the versions below [`ENCODING_VERSION`].
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::migrate;
use crate::raft::extensions::lineage::Lineage;
use crate::raft::membership::{
    Member, Membership, MembershipError, put_member, put_option, take_flag, take_member,
    take_option,
};
use crate::types::NodeId;

const ENCODING_VERSION: u8 = 2;

/// The lifecycle stage of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// The replica is an initial member, or has received the group's state.
    Member,
    /// The replica joins a running group, and waits for a leader's snapshot.
    ///
    /// The stored membership is provisional: it lists the members that were passed to `Host::join`, including this node.
    ///
    /// That membership's `index` is zero, unless the group has removed an earlier replica of this node. It is then the log index of
    /// that removal, so that no older membership can remove the new replica.
    Joining,
    /// The replica has left the group. Only its term, its vote and the membership that removed it remain.
    ///
    /// The term and the vote keep the node from voting twice in one term if it joins again.
    Left,
    /// A log repair has discarded the replica's entries. It waits for a leader's snapshot, like a joining replica.
    ///
    /// Its term, vote and membership are the last readable ones, and may be outdated. Its state stays until that snapshot replaces
    /// it, because it may be the last copy of a write.
    Quarantined,
}

impl Standing {
    fn code(self) -> u8 {
        match self {
            Self::Member => 1,
            Self::Joining => 2,
            Self::Left => 3,
            Self::Quarantined => 4,
        }
    }

    pub(crate) fn from_code(code: u8) -> Result<Self, MembershipError> {
        let all = [Self::Member, Self::Joining, Self::Left, Self::Quarantined];
        all.into_iter()
            .find(|standing| standing.code() == code)
            .ok_or(MembershipError::Malformed)
    }
}

/// Whether a replica remembers all its votes and acknowledged entries (`raft/extensions/doubt.rs`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Certainty {
    /// It remembers them.
    Sure,
    /// It was created blank, and does not know yet whether the group is new.
    Founding,
    /// Its log was cut, or its node has gone back to an older copy of its data.
    InDoubt,
    /// It has begun without a log in a running group: by a join, or after a wipe or a repair.
    Newcomer,
}

impl Certainty {
    fn code(self) -> u8 {
        match self {
            Self::Sure => 1,
            Self::Founding => 2,
            Self::InDoubt => 3,
            Self::Newcomer => 4,
        }
    }

    fn from_code(code: u8) -> Result<Self, MembershipError> {
        [Self::Sure, Self::Founding, Self::InDoubt, Self::Newcomer]
            .into_iter()
            .find(|certainty| certainty.code() == code)
            .ok_or(MembershipError::Malformed)
    }
}

/// The reason why a replica has stopped, and has applied its uncommitted entries for an export.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// It is deleted after the export.
    Exporting,
    /// A quorum recovery has left it out. Another recovery may continue with it.
    Outcast,
}

fn stop_code(stop: Option<Stop>) -> u8 {
    match stop {
        None => 0,
        Some(Stop::Exporting) => 1,
        Some(Stop::Outcast) => 2,
    }
}

fn stop_from_code(code: u8) -> Result<Option<Stop>, MembershipError> {
    [None, Some(Stop::Exporting), Some(Stop::Outcast)]
        .into_iter()
        .find(|stop| stop_code(*stop) == code)
        .ok_or(MembershipError::Malformed)
}

/// The metadata of a replica, as the node's log stores it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Description {
    /// The replica's lifecycle stage.
    pub standing: Standing,
    /// Whether the replica is a witness, which votes but stores no state.
    ///
    /// The flag is stored because it cannot always be derived. The membership no longer lists a replica that has been removed. An
    /// empty state machine does not imply a witness, because any replica may have lost its unflushed state in a crash.
    pub is_witness: bool,
    /// The group's members.
    pub membership: Membership,
    /// The marks by which the replica compares its log with a peer's.
    pub lineage: Lineage,
    /// The role and address with which the replica joins its group again after a loss of data. A restart resumes that rejoin.
    pub rejoin_target: Option<Member>,
    /// Set if the replica is stopped until its data has been saved to a file.
    pub stop: Option<Stop>,
    /// Whether the replica remembers all its promises.
    pub certainty: Certainty,
    /// The node's [count of rollbacks](crate::meetings::Meetings::rollbacks) for which `certainty` holds.
    pub rollbacks: u32,
}

impl Description {
    /// Returns the description of a replica that is no witness, and has nothing stored besides its membership.
    pub fn new(standing: Standing, membership: Membership) -> Self {
        let certainty = match standing {
            Standing::Member | Standing::Left => Certainty::Sure,
            Standing::Joining | Standing::Quarantined => Certainty::Newcomer,
        };
        Self {
            standing,
            is_witness: false,
            membership,
            lineage: Lineage::default(),
            rejoin_target: None,
            stop: None,
            certainty,
            rollbacks: 0,
        }
    }

    /// Returns the description of `node`'s replica as a member of a group with this membership.
    pub fn member(membership: Membership, node: NodeId) -> Self {
        Self {
            is_witness: membership.configuration().witnesses.contains(&node),
            ..Self::new(Standing::Member, membership)
        }
    }

    /// Returns the description of a quarantined replica, based on its `last` readable description.
    ///
    /// The membership is empty if `last` is `None` or cannot be decoded.
    pub fn lost(last: Option<&[u8]>) -> Self {
        match last.and_then(|bytes| Self::decode(bytes).ok()) {
            Some(last) => Self {
                is_witness: last.is_witness,
                lineage: last.lineage,
                ..Self::new(Standing::Quarantined, last.membership)
            },
            None => Self::new(Standing::Quarantined, Membership::default()),
        }
    }

    /// Returns the bytes that the log stores.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(ENCODING_VERSION);
        out.put_u8(self.standing.code());
        out.put_u8(self.is_witness.into());
        out.put_u8(stop_code(self.stop));
        out.put_u8(self.certainty.code());
        out.put_u32_le(self.rollbacks);
        put_option(&mut out, self.rejoin_target.as_ref(), put_member);
        self.lineage.put(&mut out);
        out.put_slice(&self.membership.encode());
        out.freeze()
    }

    /// Reads what [`Description::encode`] wrote, in any version.
    ///
    /// # Errors
    /// The bytes are not a valid description.
    pub fn decode(encoded: &[u8]) -> Result<Self, MembershipError> {
        let Some(mut bytes) = encoded.strip_prefix(&[ENCODING_VERSION]) else {
            return migrate::description(encoded);
        };
        Ok(Self {
            standing: Standing::from_code(bytes.try_get_u8()?)?,
            is_witness: take_flag(&mut bytes)?,
            stop: stop_from_code(bytes.try_get_u8()?)?,
            certainty: Certainty::from_code(bytes.try_get_u8()?)?,
            rollbacks: bytes.try_get_u32_le()?,
            rejoin_target: take_option(&mut bytes, take_member)?,
            lineage: Lineage::take(&mut bytes)?,
            membership: Membership::decode(bytes)?,
        })
    }
}
