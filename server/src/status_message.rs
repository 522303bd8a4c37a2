//! Finds the cause of a failed call from the message text of its gRPC status.
//!
//! The command line uses the cause to choose its advice, and to fail over to another endpoint. It has to match on the text, because
//! a node's Rust error type is not transmitted, and released nodes send no code or metadata that distinguishes these causes.
//!
//! This is the only module of the program that matches on a node's messages. The client library's `EtcdError` decodes etcd's errors.

use multiraft_server_client::GroupRef;
use tonic::{Code, Status};

/// Whether the node has responded that it lacks this group. `NOT_FOUND` alone could also refer to a lease, for example.
pub(crate) fn reports_missing_group(status: &Status, group: &GroupRef) -> bool {
    status.code() == Code::NotFound && status.message().contains(&format!("group {group} "))
}

/// Whether the message already says what to do: run a `multiraft` command, or retry after a group was renamed or replaced.
pub(crate) fn includes_advice(status: &Status) -> bool {
    let message = status.message();
    message.contains("`multiraft ") || message.ends_with("replaced: try again")
}

/// Whether the node says that another node can serve the call. The metadata key `ELSEWHERE` means the same, but only some of these
/// statuses have it.
pub(crate) fn suggests_other_node(status: &Status) -> bool {
    let message = status.message();
    message.contains("ask another node") || message.contains("ask a node")
}

/// Whether the HTTP/2 library has rejected a frame, as it does when the server speaks another protocol.
pub(crate) fn reports_invalid_frame(status: &Status) -> bool {
    status.message().contains("frame with invalid size")
}

#[cfg(test)]
mod tests {
    use multiraft_engine::types::GroupId;
    use multiraft_server_service::error::BackendError;

    use super::*;

    #[test]
    fn the_messages_of_a_node_are_recognised() {
        let unknown_id = Status::from(BackendError::UnknownGroup(GroupId(71)));
        assert!(reports_missing_group(
            &unknown_id,
            &GroupRef::Id(GroupId(71))
        ));
        assert!(!reports_missing_group(
            &unknown_id,
            &GroupRef::Id(GroupId(7))
        ));
        let unknown_name = Status::from(BackendError::UnknownName("orders".to_owned()));
        let orders = GroupRef::Name("orders".to_owned());
        assert!(reports_missing_group(&unknown_name, &orders));
        assert!(includes_advice(&unknown_id) && includes_advice(&unknown_name));

        let moved = Status::from(BackendError::Elsewhere(GroupId(71)));
        assert!(!reports_missing_group(&moved, &GroupRef::Id(GroupId(71))));
        assert!(suggests_other_node(&moved));
        assert!(suggests_other_node(&BackendError::Fenced.into()));
        assert!(!suggests_other_node(&BackendError::NoLeader.into()));
    }
}
