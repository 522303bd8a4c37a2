//! [`Once`] adds sessions to a [`State`] in memory.

use std::collections::BTreeMap;
use std::convert::Infallible;

use bytes::{Buf, BufMut};

use super::{MAGIC, Record, Sessions, Told};
use crate::memory::State;

/// Wraps a [`State`], the application's state machine, with client sessions, which deduplicate retried commands. The outputs of the
/// wrapped state must be bytes, because snapshots include each session's last output.
///
/// A command without a session still takes effect each time it is sent. An existing group can therefore adopt sessions, but all
/// its nodes must use `Once` before the first session begins.
#[derive(Default)]
pub struct Once<S> {
    state: S,
    /// A logical clock, which advances with each new session and each session command.
    clock: u64,
    /// The sessions by id. A session's id is the clock value at which it began.
    sessions: BTreeMap<u64, Record>,
    /// The session ids, keyed by the clock value of their last use.
    by_last_use: BTreeMap<u64, u64>,
}

impl<S> Once<S> {
    /// Returns the wrapped state.
    pub fn state(&self) -> &S {
        &self.state
    }
}

impl<S: State<Output = Vec<u8>>> Sessions for Once<S> {
    type Error = Infallible;

    fn advance_clock(&mut self) -> Result<u64, Infallible> {
        self.clock += 1;
        Ok(self.clock)
    }

    fn take(&mut self, id: u64) -> Result<Option<Record>, Infallible> {
        let record = self.sessions.remove(&id);
        if let Some(record) = &record {
            self.by_last_use.remove(&record.last_used);
        }
        Ok(record)
    }

    fn insert(&mut self, id: u64, record: Record) -> Result<u64, Infallible> {
        self.by_last_use.insert(record.last_used, id);
        self.sessions.insert(id, record);
        Ok(self.sessions.len() as u64)
    }

    fn oldest(&mut self) -> Result<Option<u64>, Infallible> {
        Ok(self.by_last_use.values().next().copied())
    }

    fn execute(&mut self, command: &[u8]) -> Result<Vec<u8>, Infallible> {
        Ok(self.state.apply(command))
    }
}

impl<S: State<Output = Vec<u8>>> Once<S> {
    /// Decodes a snapshot that `save` has written: [`MAGIC`], the clock, the number of sessions, the sessions, and the wrapped state.
    /// Returns `None` if the bytes are invalid.
    fn decode_snapshot(saved: &[u8]) -> Option<Self> {
        let Some(mut unread) = saved.strip_prefix(&MAGIC) else {
            let state = S::load(saved); // a snapshot from before the state had sessions
            return state.map(|state| Self {
                state,
                ..Self::default()
            });
        };
        let mut once = Self {
            clock: unread.try_get_u64_le().ok()?,
            ..Self::default()
        };
        let session_count = unread.try_get_u64_le().ok()?;
        for _ in 0..session_count {
            let id = unread.try_get_u64_le().ok()?;
            let last_used = unread.try_get_u64_le().ok()?;
            let sequence = unread.try_get_u64_le().ok()?;
            let output_len = usize::try_from(unread.try_get_u64_le().ok()?).ok()?;
            let (output, rest) = unread.split_at_checked(output_len)?;
            unread = rest;
            once.by_last_use.insert(last_used, id);
            let record = Record {
                last_used,
                sequence,
                output: output.to_vec(),
            };
            once.sessions.insert(id, record);
        }
        S::load(unread).map(|state| Self { state, ..once })
    }
}

impl<S: State<Output = Vec<u8>>> State for Once<S> {
    type Output = Told;

    const APPLIES_INLINE: bool = S::APPLIES_INLINE;

    fn apply(&mut self, command: &[u8]) -> Told {
        let Ok(told) = super::apply(self, command);
        told
    }

    fn save(&self) -> Vec<u8> {
        let mut saved = MAGIC.to_vec();
        saved.put_u64_le(self.clock);
        saved.put_u64_le(self.sessions.len() as u64);
        for (id, record) in &self.sessions {
            saved.put_u64_le(*id);
            saved.put_u64_le(record.last_used);
            saved.put_u64_le(record.sequence);
            saved.put_u64_le(record.output.len() as u64);
            saved.put_slice(&record.output);
        }
        saved.extend(self.state.save());
        saved
    }

    fn load(saved: &[u8]) -> Option<Self> {
        Self::decode_snapshot(saved)
    }
}
