//! A note to a peer, and its encoding. The [record](super::record) defines the parts.
//!
//! ```text
//! stamps | u8 flag, accepted proof | sightings | u8 flag, groups
//! ```
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};

use super::record::{Sightings, Stamp, Stamps, put_groups, take_groups};
use crate::raft::membership::{MembershipError, put_option, take_option};
use crate::traits::MAX_NOTE_BYTES;
use crate::types::GroupId;

/// The longest list of groups. A node with more sends none, so its peers wait for it at each founding.
const MAX_GROUPS: usize = (MAX_NOTE_BYTES - 1024) / size_of::<GroupId>();

#[derive(Debug)]
pub(super) struct Note {
    /// The sender's durable stamps.
    pub stamps: Stamps,
    /// The stamp by which the receiver has proved a rollback, once the sender has stored that.
    pub accepted_proof: Option<Stamp>,
    /// What the sender has last seen of the receiver.
    pub sightings: Sightings,
    /// The sender's groups, in the first note of a connection.
    pub groups: Option<BTreeSet<GroupId>>,
}

impl Note {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        self.stamps.put(&mut out);
        put_option(&mut out, self.accepted_proof, |out, it| it.put(out));
        self.sightings.put(&mut out);
        let groups = self.groups.as_ref().filter(|it| it.len() <= MAX_GROUPS);
        put_option(&mut out, groups, put_groups);
        out.freeze()
    }

    pub fn decode(mut bytes: &[u8]) -> Result<Self, MembershipError> {
        let bytes = &mut bytes;
        Ok(Self {
            stamps: Stamps::take(bytes)?,
            accepted_proof: take_option(bytes, Stamp::take)?,
            sightings: Sightings::take(bytes)?,
            groups: take_option(bytes, take_groups)?,
        })
    }
}
