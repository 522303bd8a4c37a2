//! The bytes of a lineage, which a replica stores, and of a summary, which it sends.
//!
//! ```text
//! lineage:  u8 has founding | u32 founding, if any | u16 count × {u64 term, u64 first index, u64 previous term, u32 random}
//! summary:  lineage | u64 commit index | u64 commit term | u8 leads | u64 nonce | u64 acknowledged
//! ```
//! All integers are little endian.
#![cfg_attr(
    not(test),
    deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)
)]

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{HistorySummary, Lineage, MAX_MARKS, Mark};
use crate::raft::membership::{MembershipError, put_option, take_flag, take_option};
use crate::types::{Index, Term};

impl Lineage {
    #[expect(clippy::expect_used, reason = "it encodes this node's own data")]
    pub(crate) fn put(&self, out: &mut BytesMut) {
        put_option(out, self.founding, BytesMut::put_u32_le);
        out.put_u16_le(u16::try_from(self.marks.len()).expect("at most `MAX_MARKS`"));
        for mark in &*self.marks {
            out.put_u64_le(mark.term.0);
            out.put_u64_le(mark.first_index.0);
            out.put_u64_le(mark.previous_term.0);
            out.put_u32_le(mark.random);
        }
    }

    /// Reads what [`Self::put`] wrote.
    pub(crate) fn take(bytes: &mut &[u8]) -> Result<Self, MembershipError> {
        let founding = take_option(bytes, |bytes| Ok(bytes.try_get_u32_le()?))?;
        let count = usize::from(bytes.try_get_u16_le()?);
        if count > MAX_MARKS {
            return Err(MembershipError::Malformed);
        }
        let marks = (0..count)
            .map(|_| take_mark(bytes))
            .collect::<Result<_, _>>()?;
        Ok(Self { founding, marks })
    }
}

fn take_mark(bytes: &mut &[u8]) -> Result<Mark, MembershipError> {
    Ok(Mark {
        term: Term(bytes.try_get_u64_le()?),
        first_index: Index(bytes.try_get_u64_le()?),
        previous_term: Term(bytes.try_get_u64_le()?),
        random: bytes.try_get_u32_le()?,
    })
}

impl HistorySummary {
    /// Encodes the summary for a message.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        self.lineage.put(&mut out);
        let (commit_index, commit_term) = self.commit;
        out.put_u64_le(commit_index.0);
        out.put_u64_le(commit_term.0);
        out.put_u8(self.leads.into());
        out.put_u64_le(self.nonce);
        out.put_u64_le(self.acknowledged.0);
        out.freeze()
    }

    /// Reads what [`Self::encode`] wrote.
    pub fn decode(mut bytes: &[u8]) -> Result<Self, MembershipError> {
        let summary = Self {
            lineage: Lineage::take(&mut bytes)?,
            commit: (
                Index(bytes.try_get_u64_le()?),
                Term(bytes.try_get_u64_le()?),
            ),
            leads: take_flag(&mut bytes)?,
            nonce: bytes.try_get_u64_le()?,
            acknowledged: Index(bytes.try_get_u64_le()?),
        };
        bytes
            .is_empty()
            .then_some(summary)
            .ok_or(MembershipError::Malformed)
    }
}
