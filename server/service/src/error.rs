//! The reasons why a node does not serve a request, and the gRPC status for each.

use std::error::Error;
use std::sync::Arc;

use multiraft_engine::state_machine::Withdrawal;
use multiraft_engine::types::GroupId;
use multiraft_server_client::GroupRef;
use multiraft_server_client::refusal::{Advice, with_missing_group};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// The reason why the node did not carry out a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackendError {
    /// This node has no replica of the group. Ask another node, or start the group.
    #[error(
        "group {0} is not on this node: `multiraft group list` shows the groups, and `multiraft group create {0}` starts it \
         (metadata multiraft-group, or a host name such as g{0}.localhost, chooses the group)"
    )]
    UnknownGroup(GroupId),
    /// The group has left this node, and other nodes have it. etcd's clients retry at another node after this error, but not
    /// after [`Self::UnknownGroup`].
    #[error("group {0} is not on this node any more: ask a node that has it")]
    Elsewhere(GroupId),
    /// No known group has this name.
    #[error(
        "there is no group {0} that this node knows: check the name with `multiraft group list`, or start it with \
         `multiraft group create {0}`"
    )]
    UnknownName(String),
    /// Several groups have the same name.
    #[error(
        "{name} is the name of the groups {groups:?}: choose by id, and rename one with `multiraft group rename`"
    )]
    Ambiguous {
        /// The shared name.
        name: String,
        /// The ids of the groups.
        groups: Vec<u32>,
    },
    /// Not accepted: a queue is full. Try again later.
    #[error("etcdserver: too many requests")]
    Busy,
    /// Not accepted: the log has no free disk space.
    #[error("etcdserver: mvcc: database space exceeded")]
    DiskFull,
    /// Not accepted: the group has no leader now.
    #[error("etcdserver: no leader")]
    NoLeader,
    /// The request cannot be served at the moment, for the given reason.
    #[error("multiraft: {0}")]
    Unavailable(String),
    /// This node cannot serve the request at the moment, for the given reason. Another node may serve it.
    #[error("multiraft: {0}: ask another node")]
    Unfit(String),
    /// The local replica has no usable state, which can be damaged, missing or still being restored.
    #[error(
        "multiraft: group {0} has no usable state on this node at the moment: ask another node, or import a backup if no other \
         member has it (`multiraft group status {0}` shows the cause)"
    )]
    Stateless(GroupId),
    /// The local replica has stopped serving, although its state is intact.
    #[error("multiraft: group {0}: {1}. {remedy}", remedy = .1.remedy())]
    Withdrawn(GroupId, Withdrawal),
    /// The request timed out, and its outcome is unknown. The code and the text must be exactly etcd's, because after any other error,
    /// etcd's clients resend a write that may have taken effect.
    #[error("etcdserver: request timed out")]
    Timeout,
    /// The node is stopping.
    #[error("etcdserver: server stopped")]
    Stopped,
    /// The node's Raft log is "fenced", which means unusable after a write or sync error, or its key-value store has failed.
    /// Ask another node.
    #[error(
        "multiraft: this node's log or store failed, and serves nothing until it is restarted; ask another node"
    )]
    Fenced,
}

impl BackendError {
    /// Returns whether the error means that this node has no replica of the group.
    pub fn is_absence(&self) -> bool {
        matches!(self, Self::UnknownGroup(_) | Self::Elsewhere(_))
    }

    /// Adds the metadata by which a client tells this error from others with the same code.
    fn add_metadata(&self, mut status: Status) -> Status {
        match self {
            Self::UnknownGroup(group) => {
                with_missing_group(Advice::InMessage.attach(status), &GroupRef::Id(*group))
            }
            Self::UnknownName(name) => with_missing_group(
                Advice::InMessage.attach(status),
                &GroupRef::Name(name.clone()),
            ),
            Self::Elsewhere(_) => {
                let flag_value = MetadataValue::from_static("1");
                status.metadata_mut().insert(ELSEWHERE, flag_value);
                Advice::OtherNode.attach(status)
            }
            Self::Unfit(_) | Self::Fenced => Advice::OtherNode.attach(status),
            Self::Ambiguous { .. } | Self::Stateless(_) | Self::Withdrawn(..) => {
                Advice::InMessage.attach(status)
            }
            Self::Busy
            | Self::DiskFull
            | Self::NoLeader
            | Self::Unavailable(_)
            | Self::Timeout
            | Self::Stopped => status,
        }
    }
}

impl From<BackendError> for Status {
    fn from(error: BackendError) -> Self {
        let code = match error {
            BackendError::UnknownGroup(_) | BackendError::UnknownName(_) => Code::NotFound,
            BackendError::Ambiguous { .. } => Code::FailedPrecondition,
            BackendError::Busy | BackendError::DiskFull => Code::ResourceExhausted,
            BackendError::Timeout
            | BackendError::Elsewhere(_)
            | BackendError::NoLeader
            | BackendError::Unavailable(_)
            | BackendError::Unfit(_)
            | BackendError::Stateless(_)
            | BackendError::Withdrawn(..)
            | BackendError::Stopped
            | BackendError::Fenced => Code::Unavailable,
        };
        let status = error.add_metadata(Self::new(code, error.to_string()));
        caused_by(status, error)
    }
}

/// Attaches the error that caused a status. The error is not sent to the client.
pub(crate) fn caused_by(mut status: Status, cause: impl Error + Send + Sync + 'static) -> Status {
    status.set_source(Arc::new(cause));
    status
}

/// Returns whether this process created the status from `cause`.
pub fn has_cause<E: Error + PartialEq + 'static>(status: &Status, cause: &E) -> bool {
    status.source().and_then(|source| source.downcast_ref()) == Some(cause)
}

/// The metadata key that marks an error as safe to retry: the call had no effect, and another node can serve it.
pub const ELSEWHERE: &str = "multiraft-elsewhere";

#[cfg(test)]
#[test]
fn has_cause_compares_the_attached_error_and_not_the_text() {
    let status = Status::from(BackendError::NoLeader);
    assert!(has_cause(&status, &BackendError::NoLeader));
    assert!(!has_cause(&status, &BackendError::Timeout));
    let same_text = Status::new(status.code(), status.message());
    assert!(!has_cause(&same_text, &BackendError::NoLeader));
}

#[cfg(test)]
#[test]
fn only_the_error_for_an_unknown_group_names_a_missing_one() {
    let missing = |error| multiraft_server_client::refusal::missing_group(&Status::from(error));
    let (id, name) = (GroupId(71), || "orders".to_owned());
    assert_eq!(
        missing(BackendError::UnknownGroup(id)),
        Some(GroupRef::Id(id))
    );
    assert_eq!(
        missing(BackendError::UnknownName(name())),
        Some(GroupRef::Name(name()))
    );
    assert_eq!(missing(BackendError::Elsewhere(id)), None);
}
