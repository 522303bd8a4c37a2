//! Client sessions, whose commands take effect at most once, however often they are sent (Raft §8, thesis §6.3).
//!
//! ```text
//! Session::call ─▶ session 5, command 12 ─ the response is lost ─▶ retry ─▶ 12 is a duplicate: return its stored output
//! ```
//! A session has one command in flight at a time, so only its last output has to be stored. A group has at most
//! [`MOST_SESSIONS`] sessions. Beyond that, all replicas evict the same, least recently used session.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, TryGetError};
use multiraft_engine::error::ProposeError;
use tokio::time::Instant;

use crate::memory::{InMemory, State};
use crate::node::Node;

/// The maximum number of sessions in a group. A further session evicts the least recently used one.
pub const MOST_SESSIONS: usize = 10_000;

/// The prefix of session commands, and of snapshots that include sessions.
const MAGIC: [u8; 8] = *b"\xffmrOnce\xff";
/// After [`MAGIC`], marks a command that begins a session.
const BEGIN: u8 = 0;
/// After [`MAGIC`], marks a command of a session. The session's id, the sequence number and the application's command follow.
const CALL: u8 = 1;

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
    sessions: BTreeMap<u64, SessionRecord>,
    /// The session ids, keyed by the clock value of their last use.
    by_last_use: BTreeMap<u64, u64>,
}

/// The replicated state of one session.
struct SessionRecord {
    last_used: u64,
    /// The sequence number of the session's last command, whose result is `output`.
    sequence: u64,
    output: Vec<u8>,
}

/// The result of applying a command to a [`Once`], which is the response to its client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Told {
    /// A session with this id has begun.
    Begun(u64),
    /// The output of [`State::apply`]. A duplicate command gets the output of its first application.
    Output(Vec<u8>),
    /// A later command of the session has been applied. This command either never took effect, or its output was discarded.
    Overtaken,
    /// The session was evicted or never existed, so the command was not applied.
    Forgotten,
    /// The command has the prefix of a session command, but cannot be decoded.
    Malformed,
}

impl<S> Once<S> {
    /// Returns the wrapped state.
    pub fn state(&self) -> &S {
        &self.state
    }

    /// Advances the logical clock, and returns its new value.
    fn advance_clock(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Creates a session. Evicts the least recently used one if the group then has too many.
    fn begin_session(&mut self) -> Told {
        let id = self.advance_clock();
        let record = SessionRecord {
            last_used: id,
            sequence: 0,
            output: Vec::new(),
        };
        self.sessions.insert(id, record);
        self.by_last_use.insert(id, id);
        if self.sessions.len() > MOST_SESSIONS
            && let Some((_, oldest)) = self.by_last_use.pop_first()
        {
            self.sessions.remove(&oldest);
        }
        Told::Begun(id)
    }
}

impl<S: State<Output = Vec<u8>>> Once<S> {
    /// Applies a session's command unless it is a duplicate. `command` starts with the session's id and the sequence number.
    fn apply_session_command(&mut self, mut command: &[u8]) -> Result<Told, TryGetError> {
        let (id, sequence) = (command.try_get_u64_le()?, command.try_get_u64_le()?);
        let now = self.advance_clock();
        let Some(record) = self.sessions.get_mut(&id) else {
            return Ok(Told::Forgotten);
        };
        self.by_last_use.remove(&record.last_used);
        self.by_last_use.insert(now, id);
        record.last_used = now;
        if sequence < record.sequence {
            return Ok(Told::Overtaken);
        }
        if sequence > record.sequence {
            record.sequence = sequence;
            record.output = self.state.apply(command);
        }
        Ok(Told::Output(record.output.clone()))
    }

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
            let record = SessionRecord {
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
        let Some(session_command) = command.strip_prefix(&MAGIC) else {
            return Told::Output(self.state.apply(command));
        };
        match session_command.split_first() {
            Some((&BEGIN, [])) => self.begin_session(),
            Some((&CALL, rest)) => self.apply_session_command(rest).unwrap_or(Told::Malformed),
            _ => Told::Malformed,
        }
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

/// Why a command of a session has no output.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SessionError {
    /// Newer sessions have evicted this session. The command had no effect, unless an earlier attempt to send it had one.
    #[error(
        "the session is not known any more: begin another one; a command that was sent before may have taken effect"
    )]
    Forgotten,
    /// The command was refused, and will never take effect.
    #[error(transparent)]
    Refused(ProposeError),
    /// The outcome is unknown: the command takes effect once or not at all. [`Session::retry`] obtains its output.
    #[error("no answer in time: {0}")]
    Unknown(ProposeError),
}

/// A client session, whose commands take effect at most once. [`Node::session`] begins one.
pub struct Session<'a, S: State<Output = Vec<u8>>> {
    node: &'a Node<InMemory<Once<S>>>,
    group: u32,
    id: u64,
    sequence: u64,
    /// The last command, while its output is not known.
    pending: Option<PendingCommand>,
}

struct PendingCommand {
    command: Bytes,
    /// Whether an attempt was made, so that the command may have taken effect.
    was_sent: bool,
}

impl<S: State<Output = Vec<u8>>> Node<InMemory<Once<S>>> {
    /// Begins a session with a group.
    ///
    /// # Errors
    /// The [`ProposeError`] of the command that begins the session. A retry is safe.
    pub async fn session(&self, group: u32) -> Result<Session<'_, S>, ProposeError> {
        let begin = [MAGIC.as_slice(), &[BEGIN]].concat();
        match self.propose(group, begin).await? {
            Some(Told::Begun(id)) => Ok(Session {
                node: self,
                group,
                id,
                sequence: 0,
                pending: None,
            }),
            _ => Err(ProposeError::Unknown),
        }
    }
}

impl<S: State<Output = Vec<u8>>> Session<'_, S> {
    /// Proposes a command, and returns its output. While the outcome is unknown, the call retries for up to twice the
    /// node's request timeout. An earlier command whose outcome is still unknown is abandoned.
    ///
    /// # Errors
    /// After [`SessionError::Unknown`], or if this future was dropped, [`Session::retry`] sends the same command again. It still
    /// takes effect at most once.
    pub async fn call(&mut self, command: impl AsRef<[u8]>) -> Result<Vec<u8>, SessionError> {
        self.sequence += 1;
        let mut encoded = MAGIC.to_vec();
        encoded.put_u8(CALL);
        encoded.put_u64_le(self.id);
        encoded.put_u64_le(self.sequence);
        encoded.put_slice(command.as_ref());
        self.pending = Some(PendingCommand {
            command: encoded.into(),
            was_sent: false,
        });
        self.send().await
    }

    /// Sends the last command again. Returns `None` if its outcome is already known.
    ///
    /// # Errors
    /// As [`Session::call`].
    pub async fn retry(&mut self) -> Option<Result<Vec<u8>, SessionError>> {
        self.pending.as_ref()?;
        Some(self.send().await)
    }

    /// Proposes the pending command, and repeats that while the outcome is unknown and time remains.
    async fn send(&mut self) -> Result<Vec<u8>, SessionError> {
        let deadline = Instant::now() + 2 * self.node.request_timeout();
        loop {
            let Some(pending) = &mut self.pending else {
                return Err(SessionError::Unknown(ProposeError::Unknown));
            };
            // `was_sent` is set before the proposal, because this future may be dropped while the command is in flight.
            let was_sent_before = std::mem::replace(&mut pending.was_sent, true);
            let command = pending.command.clone();
            match self.node.propose(self.group, command).await {
                Ok(Some(Told::Output(output))) => {
                    self.pending = None;
                    return Ok(output);
                }
                Ok(Some(Told::Forgotten)) => {
                    self.pending = None;
                    return Err(SessionError::Forgotten);
                }
                // Try again. The session makes a duplicate harmless.
                Err(ProposeError::Unknown) if Instant::now() < deadline => {}
                // The entry was applied, but its result has no output of the command. `Told::Overtaken` is an example.
                Ok(_) => return Err(SessionError::Unknown(ProposeError::Unknown)),
                Err(error @ (ProposeError::Unknown | ProposeError::Stopped)) => {
                    return Err(SessionError::Unknown(error));
                }
                // This attempt was refused, but an earlier one may have taken effect.
                Err(error) if was_sent_before => return Err(SessionError::Unknown(error)),
                Err(error) => {
                    self.pending = None;
                    return Err(SessionError::Refused(error));
                }
            }
        }
    }
}
