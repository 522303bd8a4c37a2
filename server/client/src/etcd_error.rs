//! The errors of etcd's API, decoded from a response.
//!
//! The protocol identifies an error only by its exact text. This module converts that text to an enum, so that callers compare no
//! strings.

use tonic::Status;

/// An error of etcd's API that a client handles specially.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EtcdError {
    AuthFailed,
    Busy,
    Compacted,
    Corrupt,
    LeaseExists,
    LeaseNotFound,
    NoLeader,
    NoSpace,
    Stopped,
    Timeout,
    UserEmpty,
    /// Any other error of etcd's API.
    Other,
}

impl EtcdError {
    /// Decodes a status. Returns `None` if it is not an error of etcd's API.
    pub fn of(status: &Status) -> Option<Self> {
        Some(match status.message().strip_prefix("etcdserver: ")? {
            "authentication failed, invalid user ID or password" => Self::AuthFailed,
            "too many requests" => Self::Busy,
            "mvcc: required revision has been compacted" => Self::Compacted,
            "corrupt cluster" => Self::Corrupt,
            "lease already exists" => Self::LeaseExists,
            "requested lease not found" => Self::LeaseNotFound,
            "no leader" => Self::NoLeader,
            "mvcc: database space exceeded" => Self::NoSpace,
            "server stopped" => Self::Stopped,
            "request timed out" => Self::Timeout,
            "user name is empty" => Self::UserEmpty,
            _ => Self::Other,
        })
    }

    /// Whether the status is this error.
    pub fn matches(self, status: &Status) -> bool {
        Self::of(status) == Some(self)
    }
}

#[cfg(test)]
mod tests {
    use multiraft_kv::Refusal;
    use multiraft_kv::auth::AuthRefusal;
    use multiraft_server_service::error::BackendError;
    use multiraft_server_service::groups::status::refused;

    use super::*;

    #[test]
    fn an_error_is_decoded_only_from_its_exact_message() {
        let of_auth = |refusal| refused(Refusal::Auth(refusal));
        for (status, want) in [
            (of_auth(AuthRefusal::AuthFailed), EtcdError::AuthFailed),
            (of_auth(AuthRefusal::UserEmpty), EtcdError::UserEmpty),
            (refused(Refusal::Compacted), EtcdError::Compacted),
            (refused(Refusal::Corrupt), EtcdError::Corrupt),
            (refused(Refusal::LeaseExists), EtcdError::LeaseExists),
            (refused(Refusal::LeaseNotFound), EtcdError::LeaseNotFound),
            (refused(Refusal::NoSpace), EtcdError::NoSpace),
            (refused(Refusal::TooLarge), EtcdError::Other),
            (BackendError::Busy.into(), EtcdError::Busy),
            (BackendError::DiskFull.into(), EtcdError::NoSpace),
            (BackendError::NoLeader.into(), EtcdError::NoLeader),
            (BackendError::Stopped.into(), EtcdError::Stopped),
            (BackendError::Timeout.into(), EtcdError::Timeout),
        ] {
            assert_eq!(EtcdError::of(&status), Some(want), "{status}");
            let quoted = Status::new(status.code(), format!("proxy: {}", status.message()));
            assert_eq!(EtcdError::of(&quoted), None);
        }
    }
}
