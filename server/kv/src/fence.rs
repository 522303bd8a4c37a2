//! A *fence* is a log entry after which a group rejects its former name. After a *sealing* fence the group rejects all clients.
//! This module encodes and evaluates fences, and is not part of the public API.
//!
//! The cluster's metadata group, the *directory*, maps names to groups. When a group is renamed or deleted, a node proposes a fence
//! to that group. The entry also carries the group's new name.
//!
//! A node routes a request by its own copy of the directory's records, which may be stale. Without a fence:
//! 1. a node is paused, and the group `orders` is deleted and created again;
//! 2. the node resumes, and accepts a put for `orders` before it has the new records;
//! 3. the deleted group commits the put, so the new group `orders` lacks an acknowledged write.
//!
//! A command therefore carries the name to which it was addressed, and the group checks that name when it applies the entry.
//!
//! The check begins only after the group's first fence. Stored logs can hold renames and commands from before that fence.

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

/// Encodes the command that logs a fence and a name.
pub fn encode(fence: Fence, name: &str) -> Bytes {
    let (fence, name) = (Some(fence), name.to_owned());
    Fencing { fence, name }.encode_to_vec().into()
}

/// Appends the addressed group name to a client's command. Protobuf merges concatenated messages, so the command is not re-encoded.
pub fn addressed(command: &[u8], name: &str) -> Bytes {
    let (fence, name) = (None, name.to_owned());
    [command, &Fencing { fence, name }.encode_to_vec()]
        .concat()
        .into()
}

/// Decodes a command made by [`encode`].
pub fn decode(payload: impl Buf) -> Option<(Fence, String)> {
    let fencing = Fencing::decode(payload).ok()?;
    Some((fencing.fence?, fencing.name))
}

/// Whether a group with this fence and this `name` accepts a client's command, judging by the name that [`addressed`] appended.
pub fn admits_command(fence: Option<Fence>, name: &str, payload: &[u8]) -> bool {
    if fence.is_none() {
        return true;
    }
    let requested_name = Fencing::decode(payload).unwrap_or_default().name;
    admits(
        fence,
        name,
        Some(&*requested_name).filter(|name| !name.is_empty()),
    )
}
