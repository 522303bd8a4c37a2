//! A *fence* is a log entry after which a group rejects its former name and port. After a *sealing* fence the group rejects all clients.
//! This module encodes and evaluates fences, and is not part of the public API.
//!
//! The cluster's metadata group, the *directory*, maps names to groups. When a group is renamed or deleted, or gets another
//! port, a node proposes a fence to that group. The entry also carries the group's new name and port.
//!
//! A node routes a request by its own copy of the directory's records, which may be stale. Without a fence:
//! 1. a node is paused, and the group `orders` is deleted and created again;
//! 2. the node resumes, and accepts a put for `orders` before it has the new records;
//! 3. the deleted group commits the put, so the new group `orders` lacks an acknowledged write.
//!
//! A command therefore carries the name and the port to which it was addressed, and the group checks them when it applies the entry.
//!
//! A group without a directory has no fence. Its log sets its name and its port directly, and it checks commands against those.

use bytes::{Buf, Bytes};
use multiraft_proto::kv_command::{Fence, Fencing};
use prost::Message;

/// Whether a group with this fence and this `name` accepts a request. `requested_name` is the name to which the request was
/// addressed, if any.
pub fn admits(fence: Option<Fence>, name: &str, requested_name: Option<&str>) -> bool {
    fence.is_none_or(|fence| !fence.is_sealed)
        && requested_name.is_none_or(|requested_name| requested_name == name)
}

/// Whether a fence replaces the `current` one. Fences are ordered first by the directory's generation, which rises with each
/// recovery of the directory, and then by the revision of the group's record. A delayed proposal thus cannot undo a newer fence.
pub fn is_newer(fence: Fence, current: Option<Fence>) -> bool {
    current.is_none_or(|old| (old.generation, old.revision) < (fence.generation, fence.revision))
}

/// Returns a group's port according to its log; 0 if it has none. `own_port` is the port in the group's options, which a fence
/// overrides. Returns `None` if the fence does not tell.
pub fn port(fence: Option<Fence>, own_port: u32) -> Option<u32> {
    fence.map_or(Some(own_port), |fence| fence.port)
}

/// Whether a group with this fence and `own_port` accepts a request that has arrived at `requested_port`. That is 0 for a node's
/// API port.
pub fn admits_port(fence: Option<Fence>, own_port: u32, requested_port: u32) -> bool {
    requested_port == 0 || port(fence, own_port).is_none_or(|port| port == requested_port)
}

/// Encodes the command that logs a fence and a name.
pub fn encode(fence: Fence, name: &str) -> Bytes {
    let fencing = Fencing {
        fence: Some(fence),
        name: name.to_owned(),
        ..Fencing::default()
    };
    fencing.encode_to_vec().into()
}

/// Appends the addressed name and port to a client's command. An empty name and port 0 mean none. Protobuf merges concatenated
/// messages, so the command is not re-encoded.
pub fn addressed(command: &[u8], name: &str, port: u32) -> Bytes {
    let fencing = Fencing {
        requested_name: name.to_owned(),
        requested_port: port,
        ..Fencing::default()
    };
    [command, &fencing.encode_to_vec()].concat().into()
}

/// Decodes a command made by [`encode`].
pub fn decode(payload: impl Buf) -> Option<(Fence, String)> {
    let fencing = Fencing::decode(payload).ok()?;
    Some((fencing.fence?, fencing.name))
}

/// Whether a group with this fence, `name` and `own_port` accepts a client's command, judging by what [`addressed`] appended.
pub fn admits_command(fence: Option<Fence>, name: &str, own_port: u32, payload: &[u8]) -> bool {
    let suffix = Fencing::decode(payload).unwrap_or_default();
    // A stored command can have its name in the field `name`. It must replay as it was applied: unchecked before the first fence.
    let requested_name = if suffix.requested_name.is_empty() && fence.is_some() {
        &*suffix.name
    } else {
        &*suffix.requested_name
    };
    admits(
        fence,
        name,
        Some(requested_name).filter(|name| !name.is_empty()),
    ) && admits_port(fence, own_port, suffix.requested_port)
}
