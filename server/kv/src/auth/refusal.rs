//! The errors of authentication, permission checks, and changes of users and roles.

/// The reason why access control has refused a request.
///
/// The texts are etcd's (`api/v3rpc/rpctypes/error.go`), because its clients recognise errors by their text. Clients retry with a
/// new token after [`Self::InvalidToken`], [`Self::OldRevision`] and [`Self::UserEmpty`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AuthRefusal {
    /// Authentication cannot be enabled without the user `root`.
    #[error("etcdserver: root user does not exist")]
    RootUserMissing,
    /// Authentication cannot be enabled while the user `root` lacks the root role.
    #[error("etcdserver: root user does not have root role")]
    RootRoleMissing,
    /// A user of this name already exists.
    #[error("etcdserver: user name already exists")]
    UserExists,
    /// A new user has no name, or the request is anonymous.
    #[error("etcdserver: user name is empty")]
    UserEmpty,
    /// There is no such user.
    #[error("etcdserver: user name not found")]
    UserNotFound,
    /// A role of this name already exists.
    #[error("etcdserver: role name already exists")]
    RoleExists,
    /// There is no such role.
    #[error("etcdserver: role name not found")]
    RoleNotFound,
    /// A new role has no name.
    #[error("etcdserver: role name is empty")]
    RoleEmpty,
    /// The password is wrong, or the user does not exist.
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    AuthFailed,
    /// A user without a password has tried to log in, or a supplied password hash is invalid.
    #[error("auth: authentication failed, password was given for no password user")]
    NoPasswordUser,
    /// The password exceeds bcrypt's limit.
    #[error("bcrypt: password length exceeds 72 bytes")]
    PasswordTooLong,
    /// Verifying a password against this hash would take too much CPU time.
    #[error("multiraft: the hash of a password has a cost of 12 at most")]
    PasswordTooCostly,
    /// The grant request contains no permission.
    #[error("etcdserver: permission not given")]
    PermissionNotGiven,
    /// The user may not do this.
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    /// The user has no such role.
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    /// The role has no such permission.
    #[error("etcdserver: permission is not granted to the role")]
    PermissionNotGranted,
    /// Authentication is disabled.
    #[error("etcdserver: authentication is not enabled")]
    NotEnabled,
    /// The token was not issued by this group, or is no longer valid.
    #[error("etcdserver: invalid auth token")]
    InvalidToken,
    /// The change would remove root's access while authentication is enabled, or a permission's key range is empty.
    #[error("etcdserver: invalid auth management")]
    InvalidManagement,
    /// The users or roles have changed since the request's sender was identified.
    #[error("etcdserver: revision of auth store is old")]
    OldRevision,
}
