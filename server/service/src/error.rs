//! Why a node has not served a request, and the gRPC status for each cause.

use std::error::Error;
use std::sync::Arc;

use multiraft_engine::types::GroupId;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// Why the node did not do what the service asked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackendError {
    /// No replica of the group is here. Ask another node, or start the group.
    #[error(
        "group {0} is not on this node: `multiraft group list` shows the groups, and `multiraft group create {0}` starts it \
         (metadata multiraft-group, or a host name such as g{0}.localhost, chooses the group)"
    )]
    UnknownGroup(GroupId),
    /// It was here, and other nodes have it. etcd's clients go there by themselves, as they do not after
    /// [`Self::UnknownGroup`].
    #[error("group {0} is not on this node any more: ask a node that has it")]
    Elsewhere(GroupId),
    /// There is none of this name. Released command lines look for `group NAME` and a space in the text.
    #[error(
        "there is no group {0} that this node knows: check the name with `multiraft group list`, or start it with \
         `multiraft group create {0}`"
    )]
    UnknownName(String),
    /// Two groups have the name.
    #[error(
        "{name} is the name of the groups {groups:?}: choose by id, and rename one with `multiraft group rename`"
    )]
    Ambiguous {
        /// Their name.
        name: String,
        /// Their ids.
        groups: Vec<u32>,
    },
    /// Not accepted: a queue is full. Try again later.
    #[error("etcdserver: too many requests")]
    Busy,
    /// Not accepted: the log has no room.
    #[error("etcdserver: mvcc: database space exceeded")]
    DiskFull,
    /// Not accepted: the group has no leader now.
    #[error("etcdserver: no leader")]
    NoLeader,
    /// Not now; the text tells why.
    #[error("multiraft: {0}")]
    Unavailable(String),
    /// No answer in time; the outcome is unknown. Code and text are exactly etcd's: after any other its clients send a write
    /// again, that may have taken effect.
    #[error("etcdserver: request timed out")]
    Timeout,
    /// The node is stopping.
    #[error("etcdserver: server stopped")]
    Stopped,
    /// The node's log is fenced after a failed write or sync, or its store has failed; ask another node.
    #[error(
        "multiraft: this node's log or store failed, and serves nothing until it is restarted; ask another node"
    )]
    Fenced,
}

impl BackendError {
    /// Whether nothing of the group is here.
    pub fn is_absence(&self) -> bool {
        matches!(self, Self::UnknownGroup(_) | Self::Elsewhere(_))
    }
}

impl From<BackendError> for Status {
    fn from(error: BackendError) -> Self {
        let is_elsewhere = matches!(error, BackendError::Elsewhere(_));
        let code = match error {
            BackendError::UnknownGroup(_) | BackendError::UnknownName(_) => Code::NotFound,
            BackendError::Ambiguous { .. } => Code::FailedPrecondition,
            BackendError::Busy | BackendError::DiskFull => Code::ResourceExhausted,
            BackendError::Timeout
            | BackendError::Elsewhere(_)
            | BackendError::NoLeader
            | BackendError::Unavailable(_)
            | BackendError::Stopped
            | BackendError::Fenced => Code::Unavailable,
        };
        let mut status = caused_by(Self::new(code, error.to_string()), error);
        if is_elsewhere {
            let mark = MetadataValue::from_static("1");
            status.metadata_mut().insert(ELSEWHERE, mark);
        }
        status
    }
}

/// Attaches the error that a status stands for. It is not sent to the client.
pub(crate) fn caused_by(mut status: Status, cause: impl Error + Send + Sync + 'static) -> Status {
    status.set_source(Arc::new(cause));
    status
}

/// Whether this process has made the status from this error.
#[doc(hidden)]
pub fn has_cause<E: Error + PartialEq + 'static>(status: &Status, cause: &E) -> bool {
    status.source().and_then(|source| source.downcast_ref()) == Some(cause)
}

/// In the metadata of a refusal: nothing was done for the call, and another node can do it.
pub const ELSEWHERE: &str = "multiraft-elsewhere";

#[cfg(test)]
#[test]
fn a_status_has_its_cause_by_type_and_not_by_text() {
    let status = Status::from(BackendError::NoLeader);
    assert!(has_cause(&status, &BackendError::NoLeader));
    assert!(!has_cause(&status, &BackendError::Timeout));
    let same_text = Status::new(status.code(), status.message());
    assert!(!has_cause(&same_text, &BackendError::NoLeader));
}
