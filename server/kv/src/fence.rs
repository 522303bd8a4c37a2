//! The name and the seal that a cluster's directory has logged in a group. This module is internal.
//!
//! A node chooses a call's group from its own copy of the records, which may be old. Without a fence:
//! 1. a node is paused, and `orders` is deleted and created again;
//! 2. the node resumes, and takes a put for `orders` before it has the new records;
//! 3. the deleted group commits the put, and the new tenant has lost an acknowledged write.
//!
//! A command therefore carries the name under which it came, and the group judges it at its place in the log. Only a group with
//! a fence does so. A version without fences stops at the first one, so all replicas decide alike.

use bytes::{Buf, Bytes};
use multiraft_proto::kv_command::{Fence, Fencing};
use prost::Message;

/// Whether a group with this fence and this `name` takes a call. `chosen` is the name that the call has used, if any.
pub fn admits(fence: Option<Fence>, name: &str, chosen: Option<&str>) -> bool {
    fence.is_none_or(|fence| !fence.is_sealed) && chosen.is_none_or(|chosen| chosen == name)
}

/// Whether a fence replaces the `present` one. A late proposal from an older record must not undo a newer one.
pub fn is_newer(fence: Fence, present: Option<Fence>) -> bool {
    present.is_none_or(|old| (old.generation, old.revision) < (fence.generation, fence.revision))
}

/// The command that logs a fence and a name.
pub fn encode(fence: Fence, name: &str) -> Bytes {
    let (fence, name) = (Some(fence), name.to_owned());
    Fencing { fence, name }.encode_to_vec().into()
}

/// A client's command with the name under which it came.
pub fn addressed(command: &[u8], name: &str) -> Bytes {
    let (fence, name) = (None, name.to_owned());
    [command, &Fencing { fence, name }.encode_to_vec()]
        .concat()
        .into()
}

/// The inverse of [`encode`].
pub fn decode(payload: impl Buf) -> Option<(Fence, String)> {
    let fencing = Fencing::decode(payload).ok()?;
    Some((fencing.fence?, fencing.name))
}

/// Whether a group applies a client's command.
pub fn admits_command(fence: Option<Fence>, name: &str, payload: &[u8]) -> bool {
    if fence.is_none() {
        return true;
    }
    let chosen = Fencing::decode(payload).unwrap_or_default().name;
    admits(fence, name, Some(&*chosen).filter(|name| !name.is_empty()))
}
