//! The commands with which the checks use client sessions.
//!
//! `inspect` cannot see a group's session rows, but the outputs of these commands depend on them. A snapshot that lacks the rows, for
//! example, makes the session's next command result in `Told::Forgotten`.

use std::any::TypeId;

use bytes::Bytes;
use multiraft_engine::state_machine::StateMachine;

use crate::session::{Told, encode_begin, encode_call};

/// The id of a group's first session.
const FIRST_SESSION: u64 = 1;

/// Whether the machine's type of output shows that it keeps sessions.
pub(super) fn are_kept_by<M: StateMachine>() -> bool {
    [TypeId::of::<Told>(), TypeId::of::<Option<Told>>()].contains(&TypeId::of::<M::Output>())
}

/// Returns commands that begin a session, send each of `commands` twice in it, and begin a second session.
pub(super) fn wrap<C: AsRef<[u8]>>(commands: &[C]) -> Vec<Bytes> {
    // An empty command is omitted, because a `State` never gets one without a session.
    let commands = commands.iter().map(AsRef::as_ref);
    let commands = commands.filter(|command| !command.is_empty());
    let mut wrapped = vec![encode_begin()];
    for (sequence, command) in (1..).zip(commands) {
        let call = encode_call(FIRST_SESSION, sequence, command);
        wrapped.extend([call.clone(), call]);
    }
    wrapped.push(encode_begin());
    wrapped
}
