//! Lease checkpoints, which keep a change of leader from restarting the TTL of every lease.
//!
//! A lease's *age* is the time since its last renewal. The leader logs a checkpoint with a lower bound for each age, and a later
//! leader continues from there. The checkpoint does not list the leases: it maps the log index of a lease's last renewal to an age.
//! Without a checkpoint, leases get more time, never less.
//!
//! The log entry is encoded as the expiry of lease 0, which never exists, followed by the fields of [`LeaseCheckpoint`]. A checkpoint
//! is not part of the replicated state, and is left out of snapshots and of the state's checksum. Replicas may thus differ in the
//! checkpoints that they know.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use multiraft_engine::types::{Index, Term};
use multiraft_proto::kv_command::{Command, LeaseExpiry};
use prost::Message;

use crate::command::Request;

/// Leases share an [`AgeBucket`] if their ages differ by at most a tolerance. The tolerance is the age divided by this number, and at
/// least `MIN_TOLERANCE_MILLIS`. Ages between zero and one hour then need fewer than 500 buckets.
const TOLERANCE_DIVISOR: u64 = 64;
const MIN_TOLERANCE_MILLIS: u64 = 100;

/// The ages of a group's leases. [`Command`] reserves these field numbers, so both messages can share one payload.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct LeaseCheckpoint {
    /// The term in which the ages were measured.
    #[prost(uint64, tag = "16")]
    term: u64,
    /// The ages, sorted by the descending log index of the last renewal.
    #[prost(message, repeated, tag = "17")]
    buckets: Vec<AgeBucket>,
}

/// A lower bound for the age of some leases: those whose last renewal has a log index up to `index`, and above the `index` of the
/// following (older) bucket.
#[derive(Clone, Copy, PartialEq, Message)]
struct AgeBucket {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    age_millis: u64,
}

impl LeaseCheckpoint {
    /// Creates a checkpoint. `ages` yields the index of the last renewal and the age of each lease.
    pub fn new(term: Term, ages: impl Iterator<Item = (Index, Duration)>) -> Self {
        let mut min_ages = BTreeMap::new();
        for (Index(index), age) in ages {
            let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
            let min_age = min_ages.entry(index).or_insert(age);
            *min_age = age.min(*min_age);
        }
        // The newest renewals come first. A lease joins the last bucket if their ages are close, and a bucket keeps its lowest age.
        let mut buckets = Vec::<AgeBucket>::new();
        for (index, age_millis) in min_ages.into_iter().rev() {
            let tolerance = MIN_TOLERANCE_MILLIS.max(age_millis / TOLERANCE_DIVISOR);
            match buckets.last_mut() {
                Some(bucket) if age_millis.saturating_sub(bucket.age_millis) <= tolerance => {
                    bucket.age_millis = bucket.age_millis.min(age_millis);
                }
                Some(_) | None => buckets.push(AgeBucket { index, age_millis }),
            }
        }
        let Term(term) = term;
        Self { term, buckets }
    }

    /// Decodes the checkpoint in a log entry whose term is `term`. Returns `None` if the ages were measured in another term.
    ///
    /// The terms differ if a leader proposes a checkpoint, loses its leadership, and forwards the proposal to the next leader. That
    /// leader may already have promised a client more time than the checkpoint would leave, so the checkpoint must be ignored.
    pub fn in_entry(payload: &[u8], term: Term) -> Option<Self> {
        let checkpoint = Self::decode(payload).ok()?;
        (checkpoint.term == term.0).then_some(checkpoint)
    }

    /// Encodes the checkpoint as the payload of a log entry.
    pub fn to_command(&self) -> Bytes {
        let no_op = Command {
            command: Some(Request::LeaseExpire(LeaseExpiry::default())),
            ..Command::default()
        };
        [no_op.encode_to_vec(), self.encode_to_vec()]
            .concat()
            .into()
    }

    /// Encodes the checkpoint as a row of the store: the message, then its CRC-32.
    pub fn to_row(&self) -> Vec<u8> {
        let mut row = self.encode_to_vec();
        row.extend(crc32fast::hash(&row).to_le_bytes());
        row
    }

    /// Decodes a row of the store. Returns `None` if the row is damaged.
    pub fn from_row(row: &[u8]) -> Option<Self> {
        let (message, crc) = row.split_last_chunk()?;
        let is_valid = crc32fast::hash(message).to_le_bytes() == *crc;
        Self::decode(message).ok().filter(|_| is_valid)
    }

    /// Returns the age of a lease whose last renewal is the entry `renewal_index`, or `None` if that entry is newer than all buckets.
    pub fn age(&self, renewal_index: Index) -> Option<Duration> {
        let covering = self
            .buckets
            .partition_point(|bucket| bucket.index >= renewal_index.0);
        let bucket = self.buckets[..covering].last()?;
        Some(Duration::from_millis(bucket.age_millis))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_is_small_and_never_overstates_an_age() {
        const LEASES: u64 = 100_000;
        let age = |index| Duration::from_millis(36 * (LEASES - index));
        let ages = (0..LEASES).map(|index| (Index(index), age(index)));
        let command = LeaseCheckpoint::new(Term(3), ages).to_command();
        assert!(command.len() < 8 << 10, "{} bytes", command.len());
        assert_eq!(LeaseCheckpoint::in_entry(&command, Term(4)), None);
        let checkpoint = LeaseCheckpoint::in_entry(&command, Term(3)).expect("its term");
        for index in 0..LEASES {
            let logged = checkpoint.age(Index(index)).expect("it is covered");
            let error = age(index).checked_sub(logged).expect("a lower bound");
            assert!(error <= Duration::from_millis(100).max(age(index) / 64));
        }
        assert_eq!(checkpoint.age(Index(LEASES)), None);
        let mut row = checkpoint.to_row();
        assert_eq!(LeaseCheckpoint::from_row(&row), Some(checkpoint));
        row[9] ^= 1;
        assert_eq!(LeaseCheckpoint::from_row(&row), None);
    }
}
