//! Converts the state machine's errors to the gRPC codes and texts that etcd's clients expect.

use multiraft_kv::auth::AuthRefusal;
use multiraft_kv::{KvError, Refusal};
use multiraft_server_client::refusal::Advice;
use tonic::{Code, Status};

use crate::error::caused_by;

/// Returns the status for a request that the state machine has refused.
pub fn refused(refusal: Refusal) -> Status {
    let code = match refusal {
        Refusal::EmptyKey
        | Refusal::ValueProvided
        | Refusal::LeaseProvided
        | Refusal::InvalidSortOption
        | Refusal::TooLarge
        | Refusal::TooManyOps
        | Refusal::TooManyKeys
        | Refusal::LeaseFull
        | Refusal::TooManyPermissions
        | Refusal::DuplicateKey
        | Refusal::KeyNotFound
        | Refusal::BadName => Code::InvalidArgument,
        Refusal::LeaseNotFound => Code::NotFound,
        Refusal::LeaseExists | Refusal::Renamed => Code::FailedPrecondition,
        Refusal::LeaseTooLong | Refusal::Compacted | Refusal::FutureRevision => Code::OutOfRange,
        Refusal::Corrupt => Code::DataLoss,
        Refusal::NoSpace | Refusal::TooManyAlarms => Code::ResourceExhausted,
        Refusal::Auth(refusal) => auth_code(refusal),
        _ => Code::Internal,
    };
    caused_by(Status::new(code, refusal.to_string()), refusal)
}

fn auth_code(refusal: AuthRefusal) -> Code {
    match refusal {
        AuthRefusal::RootUserMissing
        | AuthRefusal::RootRoleMissing
        | AuthRefusal::UserExists
        | AuthRefusal::UserNotFound
        | AuthRefusal::RoleExists
        | AuthRefusal::RoleNotFound
        | AuthRefusal::RoleNotGranted
        | AuthRefusal::PermissionNotGranted
        | AuthRefusal::NotEnabled => Code::FailedPrecondition,
        AuthRefusal::UserEmpty
        | AuthRefusal::RoleEmpty
        | AuthRefusal::AuthFailed
        | AuthRefusal::PasswordTooCostly
        | AuthRefusal::PermissionNotGiven
        | AuthRefusal::InvalidManagement
        | AuthRefusal::OldRevision => Code::InvalidArgument,
        AuthRefusal::PermissionDenied => Code::PermissionDenied,
        AuthRefusal::InvalidToken => Code::Unauthenticated,
        _ => Code::Unknown, // etcd has no code for the others
    }
}

fn ask_other_node(message: String) -> Status {
    Advice::OtherNode.attach(Status::unavailable(message))
}

/// Returns the status for a request that the state machine could not serve.
pub fn failed(error: &KvError) -> Status {
    let code = match error {
        KvError::Refused(refusal) => return refused(*refusal),
        // These errors are transient and can be frequent, so they are not logged.
        KvError::BeingRemoved(_) | KvError::BeingRestored(_) => {
            return Status::unavailable(error.to_string());
        }
        KvError::Behind { .. } => return ask_other_node(error.to_string()),
        // A transient error of the store is not logged either.
        KvError::Store(store) if store.is_retryable() => return ask_other_node(error.to_string()),
        // The group's local data is corrupt, and the node replaces it.
        error if error.is_damage() => {
            return ask_other_node(format!(
                "{error}: this node gets the group's data anew; ask another node"
            ));
        }
        KvError::Store(_) => Code::Internal,
        _ => Code::Unavailable,
    };
    tracing::error!(%error, "a request met trouble of the store");
    Status::new(code, error.to_string())
}
