//! The node record, and its encoding. All integers are little endian.
//!
//! ```text
//! record:    u8 version | u32 rollbacks | stamps | for each peer its sightings | its proof (a stamp) | its groups
//! stamps:    u8 count × stamp
//! stamp:     u64 start | u64 count
//! sightings: u8 count × (u64 incarnation | stamp)
//! groups:    u32 count × u32 group
//! ```
//! The sightings, the proofs and the groups are three maps, each with a `u16` count and a `u32` node id before each value.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::raft::membership::{MembershipError, put_map, take_map};
use crate::types::{GroupId, NodeId};

const VERSION: u8 = 1;
/// The starts whose stamps a node keeps. A peer that has been absent for more starts proves nothing.
pub(super) const MAX_STARTS: usize = 32;
/// The data directories of one peer whose stamps a node keeps.
pub(super) const MAX_SIGHTINGS: usize = 8;

/// A point in the life of a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp {
    /// The random id of the process. It tells two lives apart that have continued from one copy.
    start: u64,
    /// The number of stamps so far, in all processes.
    count: u64,
}

/// The last stamp of each recent process, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Stamps(Vec<Stamp>);

/// The newest stamp that a peer has announced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sighting {
    pub incarnation: u64,
    pub stamp: Stamp,
}

/// The sighting of each data directory on which a peer has run. An earlier directory may return after an empty one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Sightings(Vec<Sighting>);

/// All that a node stores about itself and its peers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Record {
    pub rollbacks: u32,
    pub stamps: Stamps,
    pub sightings: BTreeMap<NodeId, Sightings>,
    /// The last stamp by which each peer has proved a rollback of this node. The peer repeats it for a while, which proves nothing new.
    pub proofs: BTreeMap<NodeId, Stamp>,
    /// The groups that each peer had at the first meeting.
    pub lists: BTreeMap<NodeId, BTreeSet<GroupId>>,
}

impl Stamps {
    pub fn newest(&self) -> Option<Stamp> {
        self.0.last().copied()
    }

    /// Adds the next stamp of the process with this id.
    pub fn raise(&mut self, start: u64) {
        let count = self.newest().map_or(0, |newest| newest.count) + 1;
        self.0.retain(|stamp| stamp.start != start);
        self.0.push(Stamp { start, count });
        self.0.drain(..self.0.len().saturating_sub(MAX_STARTS));
    }

    /// Whether the data directory has provably never had this stamp.
    pub fn lack(&self, stamp: Stamp) -> bool {
        if let Some(own) = self.0.iter().find(|own| own.start == stamp.start) {
            return own.count < stamp.count;
        }
        let is_older_than_all = self.0.first().is_some_and(|own| stamp.count < own.count);
        !(self.0.len() == MAX_STARTS && is_older_than_all)
    }

    pub fn put(&self, out: &mut BytesMut) {
        out.put_u8(u8::try_from(self.0.len()).unwrap_or(u8::MAX));
        for stamp in &self.0 {
            stamp.put(out);
        }
    }

    pub fn take(bytes: &mut &[u8]) -> Result<Self, MembershipError> {
        let stamps = (0..bytes.try_get_u8()?).map(|_| Stamp::take(bytes));
        stamps.collect::<Result<_, _>>().map(Self)
    }
}

impl Stamp {
    pub fn put(self, out: &mut BytesMut) {
        out.put_u64_le(self.start);
        out.put_u64_le(self.count);
    }

    pub fn take(bytes: &mut &[u8]) -> Result<Self, MembershipError> {
        Ok(Self {
            start: bytes.try_get_u64_le()?,
            count: bytes.try_get_u64_le()?,
        })
    }
}

impl Sightings {
    /// Returns the newest stamp that was seen of this incarnation.
    pub fn of(&self, incarnation: u64) -> Option<Stamp> {
        let sighting = self.0.iter().find(|it| it.incarnation == incarnation);
        sighting.map(|it| it.stamp)
    }

    /// Replaces the sighting of the same incarnation. At the limit, the directory with the shortest life is forgotten.
    pub fn insert(&mut self, sighting: Sighting) {
        self.0.retain(|it| it.incarnation != sighting.incarnation);
        self.0.sort_by_key(|it| Reverse(it.stamp.count));
        self.0.truncate(MAX_SIGHTINGS - 1);
        self.0.push(sighting);
    }

    pub fn put(&self, out: &mut BytesMut) {
        out.put_u8(u8::try_from(self.0.len()).unwrap_or(u8::MAX));
        for sighting in &self.0 {
            out.put_u64_le(sighting.incarnation);
            sighting.stamp.put(out);
        }
    }

    pub fn take(bytes: &mut &[u8]) -> Result<Self, MembershipError> {
        let sightings = (0..bytes.try_get_u8()?).map(|_| {
            Ok(Sighting {
                incarnation: bytes.try_get_u64_le()?,
                stamp: Stamp::take(bytes)?,
            })
        });
        sightings.collect::<Result<_, _>>().map(Self)
    }
}

impl Record {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(VERSION);
        out.put_u32_le(self.rollbacks);
        self.stamps.put(&mut out);
        put_map(&mut out, &self.sightings, |out, it| it.put(out));
        put_map(&mut out, &self.proofs, |out, it| it.put(out));
        put_map(&mut out, &self.lists, put_groups);
        out.freeze()
    }

    /// Reads what [`Self::encode`] wrote. A log without a record gives no bytes.
    pub fn decode(encoded: &[u8]) -> Result<Self, MembershipError> {
        let bytes = &mut match encoded {
            [] => return Ok(Self::default()),
            [VERSION, rest @ ..] => rest,
            _ => return Err(MembershipError::Malformed),
        };
        Ok(Self {
            rollbacks: bytes.try_get_u32_le()?,
            stamps: Stamps::take(bytes)?,
            sightings: take_map(bytes, Sightings::take)?,
            proofs: take_map(bytes, Stamp::take)?,
            lists: take_map(bytes, take_groups)?,
        })
    }
}

pub(super) fn put_groups(out: &mut BytesMut, groups: &BTreeSet<GroupId>) {
    out.put_u32_le(u32::try_from(groups.len()).unwrap_or(u32::MAX));
    for group in groups {
        out.put_u32_le(group.0);
    }
}

pub(super) fn take_groups(bytes: &mut &[u8]) -> Result<BTreeSet<GroupId>, MembershipError> {
    (0..bytes.try_get_u32_le()?)
        .map(|_| Ok(GroupId(bytes.try_get_u32_le()?)))
        .collect()
}
