//! Converts the error responses of released nodes to typed facts.
//!
//! Released nodes send no code or metadata that distinguishes these causes, so this module reads the message text. Nodes must keep
//! these texts, because released clients read them too. A new cause gets a code or metadata, never a text.
//!
//! No other module of this crate decides by the text of a node's error. The client library's `EtcdError` decodes etcd's errors.

use multiraft_server_client::GroupRef;
use multiraft_server_service::error::ELSEWHERE;
use tonic::{Code, Status};

/// Whether the node has responded that it lacks this group.
///
/// `NOT_FOUND` alone could also refer to a lease, for example. The space after the group distinguishes group 7 from group 71.
pub(crate) fn reports_missing_group(status: &Status, group: &GroupRef) -> bool {
    status.code() == Code::NotFound && status.message().contains(&format!("group {group} "))
}

/// Whether the message already says what to do: run a `multiraft` command, or retry after a group was renamed or replaced.
///
/// Advice has no field of its own, and comes with any code.
pub(crate) fn includes_advice(status: &Status) -> bool {
    let message = status.message();
    message.contains("`multiraft ") || message.ends_with("replaced: try again")
}

/// Whether the node says that another node can serve the call.
///
/// Only some of these statuses have the metadata key [`ELSEWHERE`], which also promises that the call had no effect. The others
/// have one of two phrases.
pub(crate) fn suggests_other_node(status: &Status) -> bool {
    let message = status.message();
    status.metadata().contains_key(ELSEWHERE)
        || message.contains("ask another node")
        || message.contains("ask a node")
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
        let flagged = Status::with_metadata(moved.code(), "", moved.metadata().clone());
        assert!(suggests_other_node(&flagged));
        assert!(!suggests_other_node(&BackendError::NoLeader.into()));
    }
}
