//! Encodes and decodes the payloads of the key-value machine's log entries.
//!
//! A payload is a protobuf message. Its *format* is the version of the encoding: format 1 uses `Command`, and format 2 adds
//! `Command2`. A *large* transaction has more operations than etcd's default limits allow, and needs format 2.

use bytes::Bytes;
use multiraft_proto::etcdserverpb::AlarmRequest;
pub use multiraft_proto::kv_command::command::Command as Request;
use multiraft_proto::kv_command::command2::Command as Request2;
use multiraft_proto::kv_command::{Command, Command2, Fence};
use prost::Message;

use super::auth::Caller;
use super::check::{MAX_LARGE_REQUEST_BYTES, MAX_REQUEST_BYTES, is_large_txn};
use super::error::Refusal;

/// The newest command format that this version can apply.
///
/// A new kind of request, or a new field that affects the result, takes the next number. Such a command is proposed only once
/// [`Formats::in_force`], the format that the group may use, has reached that number. A member with a lower format would *halt* at
/// the command: it would stop applying entries.
///
/// Format 2 has large transactions and [`OptionChange`]s.
///
/// [`Formats::in_force`]: multiraft_engine::raft::formats::Formats::in_force
pub const FORMAT: u32 = 2;

/// A change of a group's options.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub enum OptionChange {
    /// Sets the group's dedicated client port; 0 removes the port.
    Port(u16),
    /// A client raises or disarms an alarm.
    Alarm(AlarmRequest),
}

/// The decoded payload of an entry, in any format.
pub(crate) enum Operation {
    /// A request from a client or from the node itself. `is_large` marks a transaction that may exceed the limits of format 1.
    Request {
        caller: Caller,
        request: Request,
        is_large: bool,
    },
    Options(OptionChange),
    /// A fence, and the group's name from then on. A fence makes a group reject requests for its former name (see `fence.rs`).
    Fence(Fence, String),
}

/// Encodes a request from an anonymous caller; see [`encode_command_of`].
pub fn encode_command(request: Request) -> Result<Bytes, Refusal> {
    encode_command_of(Caller::default(), request)
}

/// Encodes a request for the log in format 1; refuses one over [`MAX_REQUEST_BYTES`].
pub fn encode_command_of(caller: Caller, request: Request) -> Result<Bytes, Refusal> {
    let is_large = false;
    encode_request(caller, request, is_large, MAX_REQUEST_BYTES)
}

/// Returns the lowest format that can carry a request: 2 for a large transaction, and otherwise 1.
pub fn format_of(request: &Request) -> u32 {
    let is_large = matches!(request, Request::Txn(txn) if is_large_txn(txn));
    if is_large { 2 } else { 1 }
}

/// Encodes a request in the format of [`format_of`]; refuses one over `max_bytes`.
///
/// The size limit applies only on the proposing node. A replica applies the entry regardless of its own limits.
pub fn encode_within(caller: Caller, request: Request, max_bytes: usize) -> Result<Bytes, Refusal> {
    let is_large = format_of(&request) > 1;
    encode_request(caller, request, is_large, max_bytes)
}

/// Encodes a transaction in format 2 if `is_large` is set, and any other request in format 1. Refuses a payload over `max_bytes`.
fn encode_request(
    caller: Caller,
    request: Request,
    is_large: bool,
    max_bytes: usize,
) -> Result<Bytes, Refusal> {
    fn encode_if_fits(command: &impl Message, max_bytes: usize) -> Result<Bytes, Refusal> {
        let fits = command.encoded_len() <= max_bytes;
        let encoded = fits.then(|| command.encode_to_vec().into());
        encoded.ok_or(Refusal::TooLarge)
    }
    let (user, auth_revision) = (caller.user, caller.revision);
    match request {
        Request::Txn(txn) if is_large => {
            let command = Command2 {
                command: Some(Request2::LargeTxn(txn)),
                user,
                auth_revision,
            };
            encode_if_fits(&command, max_bytes)
        }
        request => {
            let command = Command {
                command: Some(request),
                user,
                auth_revision,
            };
            encode_if_fits(&command, max_bytes)
        }
    }
}

/// Encodes a change of options, in format 2.
pub fn encode_options(change: OptionChange) -> Bytes {
    let command = Some(match change {
        OptionChange::Port(port) => Request2::SetPort(port.into()),
        OptionChange::Alarm(alarm) => Request2::ClientAlarm(alarm),
    });
    let command = Command2 {
        command,
        ..Command2::default()
    };
    command.encode_to_vec().into()
}

/// Whether a payload is internal maintenance ("upkeep"): a comparison of the replicas' checksums, or an automatic compaction.
pub(crate) fn is_upkeep(payload: Bytes) -> bool {
    matches!(
        decode_operation(payload),
        Ok(Some(Operation::Request {
            request: Request::Check(_) | Request::AutoCompact(_),
            ..
        }))
    )
}

/// Encodes the request of a payload again, with another caller. A proposal is refused if users or roles have changed since its caller
/// was identified. The node then identifies the caller again, and repeats the proposal with this function.
pub fn by_caller(payload: Bytes, caller: Caller) -> Result<Bytes, Refusal> {
    match decode_operation(payload)? {
        Some(Operation::Request {
            request, is_large, ..
        }) => encode_request(caller, request, is_large, MAX_LARGE_REQUEST_BYTES),
        Some(Operation::Options(_) | Operation::Fence(..)) | None => Err(Refusal::Undecodable),
    }
}

/// Decodes a payload into its caller and its request. Returns `None` for a well-formed payload of another kind: a change
/// of options, a fence, or a command of a newer version.
///
/// An empty payload is invalid in every version.
pub fn decode(payload: Bytes) -> Result<Option<(Caller, Request)>, Refusal> {
    Ok(match decode_operation(payload)? {
        Some(Operation::Request {
            caller, request, ..
        }) => Some((caller, request)),
        Some(Operation::Options(_) | Operation::Fence(..)) | None => None,
    })
}

/// Decodes a payload of any format. Returns `None` for a command of a newer version.
pub(crate) fn decode_operation(payload: Bytes) -> Result<Option<Operation>, Refusal> {
    if payload.is_empty() {
        return Err(Refusal::Undecodable);
    }
    let command = Command::decode(payload.clone()).map_err(|_| Refusal::Undecodable)?;
    let caller = Caller {
        user: command.user,
        revision: command.auth_revision,
    };
    let operation = |request, is_large| Operation::Request {
        caller,
        request,
        is_large,
    };
    if let Some(request) = command.command {
        return Ok(Some(operation(request, false)));
    }
    // The payload is not a command of format 1, so a replica that knows only format 1 halts at this entry. If this replica cannot decode
    // the payload either, it must halt too, which the result `None` causes. An error would make it skip the entry and continue.
    let command = Command2::decode(payload.clone()).ok();
    Ok(match command.and_then(|command| command.command) {
        Some(Request2::LargeTxn(txn)) => Some(operation(Request::Txn(txn), true)),
        Some(Request2::SetPort(port)) => {
            let port = u16::try_from(port).ok();
            port.map(|port| Operation::Options(OptionChange::Port(port)))
        }
        Some(Request2::ClientAlarm(alarm)) => Some(Operation::Options(OptionChange::Alarm(alarm))),
        None => crate::fence::decode(payload).map(|(fence, name)| Operation::Fence(fence, name)),
    })
}
