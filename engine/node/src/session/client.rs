//! Sends the commands of sessions, and repeats them while their outcome is unknown.

use bytes::Bytes;
use multiraft_engine::error::ProposeError;
use multiraft_engine::state_machine::StateMachine;
use tokio::time::Instant;

use super::{Once, Told, encode_begin, encode_call};
use crate::memory::{InMemory, State};
use crate::node::Node;

/// Why a command of a session has no output.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SessionError {
    /// Newer sessions have evicted this session, or it belongs to another group. The command had no effect, unless an earlier attempt
    /// to send it had one.
    #[error(
        "the session is not known any more: begin another one; a command that was sent before may have taken effect"
    )]
    Forgotten,
    /// The command was refused, and will never take effect. For [`Node::propose_once`], this says nothing about earlier calls with the
    /// same sequence number.
    #[error(transparent)]
    Refused(ProposeError),
    /// The outcome is unknown: the command takes effect once or not at all. Repeat [`Node::propose_once`] at any member, or call
    /// [`Session::retry`], to obtain its output.
    #[error("no answer in time: {0}")]
    Unknown(ProposeError),
    /// The sequence number is 0, or is lower than that of the session's last command. This call had no effect.
    #[error("the sequence number is outdated: a session's numbers start at 1, and rise")]
    Outdated,
}

/// Converts a session's id in the state machine to the id that its client sees, or back.
///
/// Each group counts its sessions from 1. Without this conversion, an id that is sent to the wrong group would name another client's
/// session, and return that client's output.
fn convert_id(group: u32, id: u64) -> u64 {
    id ^ (u64::from(group) << u32::BITS)
}

/// Sessions, for a state machine that uses [`Once`] or [`apply_once`](crate::apply_once). Its output must be a [`Told`], an
/// `Option<Told>`, or another type that converts into the latter.
impl<M: StateMachine<Output: Into<Option<Told>>>> Node<M> {
    /// Begins a session with a group, and returns its id. The session is replicated, so its client can use it at any member, and after
    /// any restart. It ends only when [newer sessions evict it](crate::MOST_SESSIONS). Another group does not know the id.
    ///
    /// # Errors
    /// The [`ProposeError`] of the command that begins the session. A retry is safe.
    pub async fn begin_session(&self, group: u32) -> Result<u64, ProposeError> {
        match self.propose(group, encode_begin()).await?.into() {
            Some(Told::Begun(id)) => Ok(convert_id(group, id)),
            _ => Err(ProposeError::Unknown),
        }
    }

    /// Proposes a command that takes effect at most once, and returns its output.
    ///
    /// The client numbers its commands from 1 on, and sends one at a time. After an error or a lost response, it repeats the call with the
    /// same number at any member. The repeated call returns the output of the command's first application.
    ///
    /// While the outcome is unknown, the call itself retries for up to twice the request timeout.
    ///
    /// # Errors
    /// See [`SessionError`].
    pub async fn propose_once(
        &self,
        group: u32,
        session: u64,
        sequence: u64,
        command: impl AsRef<[u8]>,
    ) -> Result<Vec<u8>, SessionError> {
        if sequence == 0 {
            return Err(SessionError::Outdated);
        }
        let command = encode_call(convert_id(group, session), sequence, command.as_ref());
        self.send_session_command(group, command).await
    }

    async fn send_session_command(
        &self,
        group: u32,
        command: Bytes,
    ) -> Result<Vec<u8>, SessionError> {
        let deadline = Instant::now() + 2 * self.request_timeout;
        let mut was_sent = false;
        loop {
            let result = self.propose(group, command.clone()).await;
            return match result.map(Into::into) {
                Ok(Some(Told::Output(output))) => Ok(output),
                Ok(Some(Told::Forgotten)) => Err(SessionError::Forgotten),
                Ok(Some(Told::Overtaken)) if !was_sent => Err(SessionError::Outdated),
                // The entry was applied, but its result has no output of the command.
                Ok(_) => Err(SessionError::Unknown(ProposeError::Unknown)),
                // The session makes a duplicate harmless.
                Err(ProposeError::Unknown) if Instant::now() < deadline => {
                    was_sent = true;
                    continue;
                }
                Err(error @ (ProposeError::Unknown | ProposeError::Stopped)) => {
                    Err(SessionError::Unknown(error))
                }
                // This attempt was refused, but an earlier one may have taken effect.
                Err(error) if was_sent => Err(SessionError::Unknown(error)),
                Err(error) => Err(SessionError::Refused(error)),
            };
        }
    }
}

/// A client session on one node, which numbers its commands by itself. [`Node::session`] begins one.
///
/// It ends with its process. A client that must outlive a node uses [`Node::propose_once`].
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
    /// Begins a [`Session`] with a group.
    ///
    /// # Errors
    /// Those of [`Self::begin_session`].
    pub async fn session(&self, group: u32) -> Result<Session<'_, S>, ProposeError> {
        Ok(Session {
            node: self,
            group,
            id: self.begin_session(group).await?,
            sequence: 0,
            pending: None,
        })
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
        let id = convert_id(self.group, self.id);
        self.pending = Some(PendingCommand {
            command: encode_call(id, self.sequence, command.as_ref()),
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

    /// Proposes the pending command, and forgets it once its outcome is known.
    async fn send(&mut self) -> Result<Vec<u8>, SessionError> {
        let Some(pending) = &mut self.pending else {
            return Err(SessionError::Unknown(ProposeError::Unknown));
        };
        // `was_sent` is set before the proposal, because this future may be dropped while the command is in flight.
        let was_sent_before = std::mem::replace(&mut pending.was_sent, true);
        let command = pending.command.clone();
        match self.node.send_session_command(self.group, command).await {
            // An earlier call may have taken effect.
            Err(SessionError::Refused(error)) if was_sent_before => {
                Err(SessionError::Unknown(error))
            }
            Err(SessionError::Outdated) => Err(SessionError::Unknown(ProposeError::Unknown)),
            unknown @ Err(SessionError::Unknown(_)) => unknown,
            known => {
                self.pending = None;
                known
            }
        }
    }
}
