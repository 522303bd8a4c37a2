//! Formats ids, names and gRPC errors for display in messages.

use std::error::Error;
use std::fmt::Write as _;
use std::time::Duration;

use multiraft_proto::cluster::GroupRecord;
use multiraft_proto::node::MemberConfig;
use multiraft_proto::node::member_config::Role as MemberRole;
use tonic::{Code, Status};

/// Formats a group, as in `group orders (id 7)`.
pub fn group_title(group: &GroupRecord) -> String {
    match &*group.name {
        "" => format!("group {}", group.group_id),
        name => format!("group {} (id {})", escape(name.as_bytes()), group.group_id),
    }
}

/// Formats bytes as one line of text. Control characters, backslashes and invalid UTF-8 are escaped.
pub fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if c.is_control() || c == '\\' {
                text.extend(c.escape_default());
            } else {
                text.push(c);
            }
        }
        for byte in chunk.invalid() {
            write!(text, "\\x{byte:02x}").expect("a String takes all");
        }
    }
    text
}

/// Formats node ids with their roles, as in `1 2 3:witness`.
pub fn members_text(members: &[MemberConfig]) -> String {
    let members: Vec<String> = members.iter().map(member_text).collect();
    members.join(" ")
}

/// Formats node ids, as in `1 2 3`.
pub fn ids_text(nodes: &[u32]) -> String {
    let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    nodes.join(" ")
}

/// Formats node ids for a sentence, as in `node 1` or `the nodes 1 2 3`.
pub fn nodes_phrase(nodes: &[u32]) -> String {
    match nodes {
        [node] => format!("node {node}"),
        nodes => format!("the nodes {}", ids_text(nodes)),
    }
}

/// Returns a group's name, or its id if it has none.
pub fn group_label(group_id: u32, name: &str) -> String {
    if name.is_empty() {
        group_id.to_string()
    } else {
        escape(name.as_bytes())
    }
}

/// Formats a node id, followed by its role unless that is `Member` (a voter with data). An `Observer` is a learner, and a `Witness`
/// is a voter without data.
fn member_text(member: &MemberConfig) -> String {
    match MemberRole::try_from(member.role) {
        Ok(MemberRole::Member) => member.node_id.to_string(),
        Ok(MemberRole::Observer) => format!("{}:observer", member.node_id),
        Ok(MemberRole::Witness) => format!("{}:witness", member.node_id),
        Ok(MemberRole::Unknown) | Err(_) => format!("{}:role-{}", member.node_id, member.role),
    }
}

/// Formats a number of groups, as in `1 group` or `3 groups`.
pub fn groups(count: usize) -> String {
    match count {
        1 => "1 group".to_owned(),
        count => format!("{count} groups"),
    }
}

/// Returns the message for a failed connection attempt.
pub fn connect_failure(endpoint: &str, error: &tonic::transport::Error) -> String {
    format!("connect to {endpoint} (UNAVAILABLE): {}", root_cause(error))
}

/// Returns the message for a call that has ended with an error status. `what` names the operation.
pub fn call_failure(what: &str, endpoint: &str, status: &Status) -> String {
    format!(
        "{what} at {endpoint} ({}): {}",
        code_name(status.code()),
        status_text(status)
    )
}

/// Returns the message for a call without a response.
pub fn call_timeout(what: &str, endpoint: &str, timeout: Duration) -> String {
    format!("{what} at {endpoint} (DEADLINE_EXCEEDED): no answer within {timeout:?}")
}

/// Returns the code's name in the gRPC specification.
fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

/// Returns the status's message, with the root cause if the call did not reach the node.
fn status_text(status: &Status) -> String {
    let message = escape(status.message().as_bytes());
    match status.source() {
        Some(source) => format!("{message}: {}", root_cause(source)),
        None => message,
    }
}

/// Returns the text of the last error in the chain of sources.
fn root_cause(error: &dyn Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_node_is_named_in_the_singular() {
        assert_eq!(nodes_phrase(&[1]), "node 1");
        assert_eq!(nodes_phrase(&[1, 3]), "the nodes 1 3");
    }
}
