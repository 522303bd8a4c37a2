//! Translates the Raft engine's errors into `BackendError`, which request handlers return to clients.

use multiraft_engine::error::{ProposeError, ReadError};
use multiraft_engine::raft::effects::Refusal;
use multiraft_engine::types::GroupId;

use super::HostBackend;
use crate::error::BackendError;

impl HostBackend {
    /// Whether a group without a local replica exists on other nodes.
    ///
    /// The group's record in the cluster's metadata (`catalog`) decides. Without a record, the engine's past events decide.
    fn is_elsewhere(&self, group: GroupId) -> bool {
        let is_live_in_directory = self
            .catalog()
            .group(group.0)
            .map(multiraft_server_cluster::is_live);
        is_live_in_directory.unwrap_or_else(|| self.events.is_elsewhere(group))
    }

    /// Returns the error for a read at a local replica that has no data.
    pub(super) fn no_data_error(&self, group: GroupId) -> BackendError {
        // A witness votes but stores no data. For a witness, `data_elsewhere` returns the members that the client should ask.
        if let Some(members) = self.events.data_elsewhere(group) {
            return read_error(ReadError::Witness(members));
        }
        self.refine(BackendError::Stateless(group))
    }

    /// Makes an error of the engine more precise:
    /// - `UnknownGroup` becomes `Elsewhere` if the group is known to exist on other nodes.
    /// - `Stateless` becomes `Withdrawn` if the replica has stopped serving but keeps its data.
    pub(super) fn refine(&self, error: BackendError) -> BackendError {
        match error {
            BackendError::UnknownGroup(group) if self.is_elsewhere(group) => {
                BackendError::Elsewhere(group)
            }
            BackendError::Stateless(group) => (self.events.withdrawal(group))
                .map_or(error, |reason| BackendError::Withdrawn(group, reason)),
            error => error,
        }
    }
}

pub(super) fn propose_error(error: ProposeError) -> BackendError {
    match error {
        ProposeError::UnknownGroup(group) => BackendError::UnknownGroup(group),
        ProposeError::Refused(Refusal::NoLeader) => BackendError::NoLeader,
        ProposeError::Refused(Refusal::Busy) => BackendError::Busy,
        ProposeError::Stateless(group) => BackendError::Stateless(group),
        ProposeError::DiskFull => BackendError::DiskFull,
        // The proposal's outcome is unknown, as it is after a timeout.
        ProposeError::Unknown => BackendError::Timeout,
        // A node is "fenced" after its log or its store has failed.
        ProposeError::Fenced(_) => BackendError::Fenced,
        ProposeError::Stopped => BackendError::Stopped,
        error => BackendError::Unavailable(error.to_string()),
    }
}

pub(super) fn read_error(error: ReadError) -> BackendError {
    match error {
        ReadError::UnknownGroup(group) => BackendError::UnknownGroup(group),
        ReadError::Refused(Refusal::NoLeader) => BackendError::NoLeader,
        ReadError::Refused(Refusal::Busy) => BackendError::Busy,
        ReadError::Stateless(group) => BackendError::Stateless(group),
        ReadError::Fenced(_) => BackendError::Fenced,
        ReadError::Stopped => BackendError::Stopped,
        error => BackendError::Unavailable(error.to_string()),
    }
}
