//! Digests of a group's initial members (its **founders**), which show whether a `Bootstrap` call repeats the one that created the
//! group.
//!
//! A caller may repeat its `Bootstrap` after the members have changed. A membership therefore keeps two digests of the original
//! call: one of its ids and roles, and one that also covers its addresses. Snapshots pass them to new members.
//! `docs/node-api.md#repeated-bootstrap` lists the calls that a member accepts.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};

use bytes::{BufMut, BytesMut};

use super::{Member, MemberRole, Membership, put_member};
use crate::traits::PeerAddress;
use crate::types::NodeId;

/// If a group's founders are unknown, a `Bootstrap` call counts as a repetition when this many of the members that it lists are still
/// in the group. If the call lists fewer members, all of them must be in the group.
///
/// One common member would prove nothing, because every call lists the node that receives it.
const MIN_COMMON_MEMBERS: usize = 2;

/// The record of the founders. They are unknown to a replica that is still joining, and in a group whose stored data has no such record.
///
/// One replica may have the digests while another lacks them, and their memberships must still be equal. All values of this type
/// therefore compare as equal.
#[derive(Debug, Clone, Copy, Default)]
pub struct Founders {
    pub(crate) digests: Option<Digests>,
}

/// Two checksums of a list of members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Digests {
    /// The checksum of the ids and roles.
    pub roles: u32,
    /// The checksum of the ids, roles and addresses.
    pub with_addresses: u32,
}

impl PartialEq for Founders {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Founders {}

impl Hash for Founders {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl Digests {
    /// Digests are stored, so the bytes that they cover must not change.
    fn of(members: &BTreeMap<NodeId, Member>) -> Self {
        let (mut roles, mut with_addresses) = (BytesMut::new(), BytesMut::new());
        for (&id, member) in members {
            // `put_member` always encodes an address. `roles` must not depend on the real one, so it gets an empty host and port 0.
            let without_address = member_without_port(member.role, String::new());
            for (out, member) in [
                (&mut roles, &without_address),
                (&mut with_addresses, member),
            ] {
                out.put_u32_le(id.get());
                put_member(out, member);
            }
        }
        Self {
            roles: crc32fast::hash(&roles),
            with_addresses: crc32fast::hash(&with_addresses),
        }
    }
}

fn member_without_port(role: MemberRole, host: String) -> Member {
    let address = PeerAddress { host, port: 0 };
    Member { role, address }
}

impl Membership {
    /// Records the present members as the founders.
    pub(crate) fn record_founders(&mut self) {
        self.founders.digests = Some(Digests::of(&self.members));
    }

    /// Returns the checksum of the founders' ids and roles, if they are known.
    pub(in crate::raft) fn founders_digest(&self) -> Option<u32> {
        self.founders.digests.map(|digests| digests.roles)
    }

    /// Whether the present members are the founders, in their first roles.
    pub(in crate::raft) fn has_only_founders(&self) -> bool {
        self.joint.is_none() && self.founders_digest() == Some(Digests::of(&self.members).roles)
    }

    /// Copies the founders from another membership of this group, if that membership knows them.
    pub(in crate::raft) fn keep_founders_of(&mut self, other: &Self) {
        let own = self.founders.digests;
        self.founders.digests = other.founders.digests.or(own);
    }

    /// Whether this membership knows its founders, and they differ from the present members of `other` in an id, role or address.
    pub(in crate::raft) fn founders_differ_from(&self, other: &Self) -> bool {
        let founders = self.founders.digests;
        founders.is_some_and(|founders| founders != Digests::of(&other.members))
    }

    /// Whether both memberships know their founders, and have the same ones.
    pub(in crate::raft) fn shares_founders_with(&self, other: &Self) -> bool {
        let own = self.founders.digests;
        own.is_some() && own == other.founders.digests
    }

    /// Whether a `Bootstrap` with the membership `call` is a repetition, which needs no change. It is one if it lists any of these:
    ///
    /// - The present members.
    /// - The founders, with their original addresses.
    /// - The founders, with the present address of each one that is still a member. Addresses can be corrected after the founding.
    ///
    /// If the founders are unknown, the members that the call and the group have in common decide (`MIN_COMMON_MEMBERS`).
    pub(crate) fn is_repeated_by(&self, call: &Self) -> bool {
        if self.members == call.members {
            return true;
        }
        let call_digests = Digests::of(&call.members);
        // `common` yields each node that is both in the call and in the present membership, as a pair of its two `Member` values.
        let listed = call.members.iter();
        let mut common = listed.filter_map(|(id, in_call)| Some((in_call, self.members.get(id)?)));
        match self.founders.digests {
            Some(founders) if founders == call_digests => true,
            Some(founders) => {
                founders.roles == call_digests.roles
                    && common.all(|(in_call, present)| in_call.address == present.address)
            }
            // The founders are unknown. A call with the present ids and roles can differ only in its addresses. It asks to correct
            // them, and is no repetition.
            None if Digests::of(&self.members).roles == call_digests.roles => false,
            None => common.count() >= call.members.len().min(MIN_COMMON_MEMBERS),
        }
    }
}
