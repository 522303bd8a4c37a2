//! Client sessions, whose commands take effect at most once, however often they are sent (Raft §8, thesis §6.3).
//!
//! ```text
//! a client ─▶ session 5, command 12 ─ the response is lost ─▶ retry ─▶ 12 is a duplicate: return its stored output
//! ```
//! A session has one command in flight at a time, so only its last output has to be stored. A group has at most
//! [`MOST_SESSIONS`] sessions. Beyond that, all replicas evict the same, least recently used session.
//!
//! This file has the commands and their rules. `memory` keeps the sessions of a [`State`](crate::State), and `stored` those of a state
//! machine with its own storage. `client` sends the commands.

mod client;
mod memory;
mod stored;

use bytes::{Buf, BufMut, Bytes};

pub use self::client::{Session, SessionError};
pub use self::memory::Once;
pub use self::stored::{SessionStore, apply_once};

/// The maximum number of sessions in a group. A further session evicts the least recently used one.
pub const MOST_SESSIONS: usize = 10_000;

/// The prefix of session commands, and of snapshots that include sessions.
const MAGIC: [u8; 8] = *b"\xffmrOnce\xff";
/// After [`MAGIC`], marks a command that begins a session.
const BEGIN: u8 = 0;
/// After [`MAGIC`], marks a command of a session. The session's id, the sequence number and the application's command follow.
const CALL: u8 = 1;

/// The result of a command in a state machine with sessions, which is the response to its client. [`Once`] and [`apply_once`] return it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Told {
    /// A session with this id has begun.
    Begun(u64),
    /// The output of the application's command. A duplicate command gets the output of its first application.
    Output(Vec<u8>),
    /// A later command of the session has been applied. This command either never took effect, or its output was discarded.
    Overtaken,
    /// The session was evicted or never existed, so the command was not applied.
    Forgotten,
    /// The command has the prefix of a session command, but cannot be decoded.
    Malformed,
}

/// The replicated state of one session.
struct Record {
    /// The clock's value at the session's last command.
    last_used: u64,
    /// The sequence number of the session's last command, whose result is `output`.
    sequence: u64,
    output: Vec<u8>,
}

/// The sessions of one group, and the application's state.
trait Sessions {
    type Error;

    /// Advances the logical clock, and returns its new value. The clock counts new sessions and session commands.
    fn advance_clock(&mut self) -> Result<u64, Self::Error>;

    /// Removes a session, and returns its record.
    fn take(&mut self, id: u64) -> Result<Option<Record>, Self::Error>;

    /// Adds a session, which must be absent. Returns the number of sessions.
    fn insert(&mut self, id: u64, record: Record) -> Result<u64, Self::Error>;

    /// Returns the id of the least recently used session.
    fn oldest(&mut self) -> Result<Option<u64>, Self::Error>;

    /// Applies a command of the application, and returns its output.
    fn execute(&mut self, command: &[u8]) -> Result<Vec<u8>, Self::Error>;
}

/// Encodes the command that begins a session.
pub(crate) fn encode_begin() -> Bytes {
    [MAGIC.as_slice(), &[BEGIN]].concat().into()
}

/// Encodes a command of a session.
pub(crate) fn encode_call(id: u64, sequence: u64, command: &[u8]) -> Bytes {
    let mut encoded = MAGIC.to_vec();
    encoded.put_u8(CALL);
    encoded.put_u64_le(id);
    encoded.put_u64_le(sequence);
    encoded.put_slice(command);
    encoded.into()
}

/// Applies a command, with or without a session.
fn apply<S: Sessions>(sessions: &mut S, command: &[u8]) -> Result<Told, S::Error> {
    let Some(session_command) = command.strip_prefix(&MAGIC) else {
        return sessions.execute(command).map(Told::Output);
    };
    match session_command.split_first() {
        Some((&BEGIN, [])) => begin(sessions).map(Told::Begun),
        Some((&CALL, mut rest)) => match (rest.try_get_u64_le(), rest.try_get_u64_le()) {
            (Ok(id), Ok(sequence)) => call(sessions, id, sequence, rest),
            _ => Ok(Told::Malformed),
        },
        _ => Ok(Told::Malformed),
    }
}

/// Creates a session, whose id is the clock's value. Evicts the least recently used one if the group then has too many.
fn begin<S: Sessions>(sessions: &mut S) -> Result<u64, S::Error> {
    let id = sessions.advance_clock()?;
    let record = Record {
        last_used: id,
        sequence: 0,
        output: Vec::new(),
    };
    if sessions.insert(id, record)? > MOST_SESSIONS as u64
        && let Some(oldest) = sessions.oldest()?
    {
        sessions.take(oldest)?;
    }
    Ok(id)
}

/// Applies a session's command unless it is a duplicate.
fn call<S: Sessions>(
    sessions: &mut S,
    id: u64,
    sequence: u64,
    command: &[u8],
) -> Result<Told, S::Error> {
    let now = sessions.advance_clock()?;
    let Some(mut record) = sessions.take(id)? else {
        return Ok(Told::Forgotten);
    };
    record.last_used = now;
    if sequence > record.sequence {
        record.sequence = sequence;
        record.output = sessions.execute(command)?;
    }
    let told = if sequence < record.sequence {
        Told::Overtaken
    } else {
        Told::Output(record.output.clone())
    };
    sessions.insert(id, record)?;
    Ok(told)
}
