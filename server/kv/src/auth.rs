//! A group's access control: etcd's users, roles and permissions on key ranges (`server/auth/store.go`). This module does no I/O.
//!
//! ```text
//! request's credentials ─▶ caller (a user and an auth revision) ─▶ the user's roles ─▶ readable and writable key ranges
//! ```
//! The *auth rules* are the users, the roles, and whether authentication is enabled. While it is disabled, every request is allowed.
//! The rules are part of the group's replicated state: log entries change them, and the on-disk store keeps them as records, called
//! *rows*. The *auth revision* rises with each change of a user or a role, and when authentication is disabled.
//!
//! A log entry names its caller, and is checked against the rules in force when it is applied, so that all replicas decide alike.
//! If the rules have changed since the caller was identified, the request is refused and the client retries. A put that is in
//! flight while one of its user's roles is revoked therefore cannot use the revoked permission.
//!
//! Files: `change` edits users and roles; `request` checks the permissions of a request; `token` and `password` identify callers;
//! `rows` has the stored format.

use std::collections::BTreeMap;

use bytes::Bytes;
use multiraft_proto::authpb::permission::Type;
use multiraft_proto::authpb::{self, Permission, Role};
use prost::Message;
pub use refusal::AuthRefusal;
pub(crate) use request::Guard;
pub use request::Need;
pub(crate) use rows::AuthRow;
pub use token::BLANK_TOKEN_KEY;
pub(crate) use token::TokenKey;
pub use token::{Credentials, TOKEN_LIFE};

use crate::ranges::Ranges;
use crate::rows::SETTING_BYTES;

mod change;
pub mod password;
mod refusal;
mod request;
mod rows;
mod token;

/// The name of the user that must exist before authentication is enabled, and of the role that has every permission.
const ROOT: &str = "root";

/// The identified sender of a request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Caller {
    /// The user's name; empty for an anonymous caller.
    pub user: String,
    /// The auth revision at which the user was identified; 0 for an anonymous caller.
    pub revision: u64,
}

/// A group's auth rules: its users and roles, and whether authentication is enabled.
#[derive(Debug)]
pub struct Auth {
    /// The key that signs tokens; `None` while authentication is disabled.
    key: Option<TokenKey>,
    /// The auth revision.
    revision: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
    /// The approximate size of the rows of all users and roles. It counts towards the group's quota.
    row_bytes: u64,
    /// The memory that the users' permissions take: the sum of [`User::granted_bytes`] over all users. It has a separate limit.
    granted_bytes: u64,
    /// The rows that have changed since the last [`Self::take_rows`], by key; `None` marks a deleted row.
    changed_rows: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

/// A user, with the key ranges that the user's roles grant.
#[derive(Debug)]
struct User {
    /// The user's name, password hash and roles, in etcd's format.
    account: authpb::User,
    /// The auth revision at which the password was set. A token with a lower auth revision is invalid: it was issued for an earlier
    /// password, or to an earlier user of this name.
    password_revision: u64,
    /// The keys that the user may read.
    reads: Ranges,
    /// The keys that the user may write.
    writes: Ranges,
    /// An upper bound for the memory of `reads`, `writes` and the user's role memberships, in bytes.
    granted_bytes: u64,
}

impl User {
    /// Recomputes the user's key ranges from its roles, and updates `total`, the sum of `granted_bytes` over all users.
    fn recompute_ranges(&mut self, roles: &BTreeMap<String, Role>, total: &mut u64) {
        let roles = self.account.roles.iter().filter_map(|role| roles.get(role));
        let granted = roles.flat_map(|role| &role.key_permission);
        let ranges_for = |kind: Type| {
            let kinds = [kind as i32, Type::Readwrite as i32];
            let granted = granted.clone();
            ranges_of(granted.filter(move |permission| kinds.contains(&permission.perm_type)))
        };
        (self.reads, self.writes) = (ranges_for(Type::Read), ranges_for(Type::Write));
        *total -= self.granted_bytes;
        let memberships = self.account.roles.iter();
        let memberships = memberships.map(|role| membership_bytes(&self.account.name, role));
        self.granted_bytes = memberships.chain(granted.map(permission_bytes)).sum();
        *total += self.granted_bytes;
    }

    /// Whether the user has the root role.
    fn is_root(&self) -> bool {
        self.account.roles.iter().any(|role| role == ROOT)
    }
}

impl Default for Auth {
    /// Returns the rules of a new group.
    fn default() -> Self {
        Self {
            key: None,
            revision: 1, // as in a new etcd
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            row_bytes: 0,
            granted_bytes: 0,
            changed_rows: BTreeMap::new(),
        }
    }
}

/// Permission checks. Each of them succeeds while authentication is disabled.
impl Auth {
    /// Whether authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.key.is_some()
    }

    /// Checks that the caller is not anonymous.
    pub fn check_known(&self, caller: &Caller) -> Result<(), AuthRefusal> {
        if self.is_enabled() && caller.revision == 0 {
            return Err(AuthRefusal::UserEmpty);
        }
        Ok(())
    }

    /// Checks that the caller has the root role. As in etcd, the caller's auth revision is ignored.
    pub fn check_root(&self, caller: &Caller) -> Result<(), AuthRefusal> {
        if !self.is_enabled() {
            return Ok(());
        }
        if caller.user.is_empty() {
            return Err(AuthRefusal::UserEmpty);
        }
        let user = self.users.get(&caller.user);
        if !user.ok_or(AuthRefusal::UserNotFound)?.is_root() {
            return Err(AuthRefusal::PermissionDenied);
        }
        Ok(())
    }

    /// Checks that the caller may read every key of a range, whether or not the key exists.
    pub fn check_read(
        &self,
        caller: &Caller,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), AuthRefusal> {
        self.check_range(caller, |user| user.reads.contains(key, range_end))
    }

    /// Checks that the caller may put and delete every key of a range.
    pub fn check_write(
        &self,
        caller: &Caller,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), AuthRefusal> {
        self.check_range(caller, |user| user.writes.contains(key, range_end))
    }

    /// Checks that the caller was identified at the current auth revision, and that it has the root role or passes `is_granted`.
    fn check_range(
        &self,
        caller: &Caller,
        is_granted: impl FnOnce(&User) -> bool,
    ) -> Result<(), AuthRefusal> {
        if !self.is_enabled() {
            return Ok(());
        }
        self.check_known(caller)?;
        if caller.revision < self.revision {
            return Err(AuthRefusal::OldRevision);
        }
        let user = self.users.get(&caller.user);
        if !user.is_some_and(|user| user.is_root() || is_granted(user)) {
            return Err(AuthRefusal::PermissionDenied);
        }
        Ok(())
    }
}

/// Queries of users and roles.
impl Auth {
    /// Returns whether authentication is enabled, and the auth revision. Any caller may ask.
    pub fn status(&self, _caller: &Caller) -> Result<(bool, u64), AuthRefusal> {
        Ok((self.is_enabled(), self.revision))
    }

    /// Returns the names of all users. The caller must have the root role.
    pub fn users(&self, caller: &Caller) -> Result<Vec<String>, AuthRefusal> {
        self.check_root(caller)?;
        Ok(self.users.keys().cloned().collect())
    }

    /// Returns the roles of a user. The caller must be that user or have the root role.
    pub fn user_roles(&self, caller: &Caller, name: &str) -> Result<Vec<String>, AuthRefusal> {
        if name != caller.user {
            self.check_root(caller)?;
        }
        let user = self.users.get(name).ok_or(AuthRefusal::UserNotFound)?;
        Ok(user.account.roles.clone())
    }

    /// Returns the names of all roles. The caller must have the root role.
    pub fn roles(&self, caller: &Caller) -> Result<Vec<String>, AuthRefusal> {
        self.check_root(caller)?;
        Ok(self.roles.keys().cloned().collect())
    }

    /// Returns the permissions of a role. The caller must have that role or the root role.
    pub fn permissions(&self, caller: &Caller, role: &str) -> Result<Vec<Permission>, AuthRefusal> {
        let user = self.users.get(&caller.user);
        if !user.is_some_and(|user| user.account.roles.iter().any(|name| name == role)) {
            self.check_root(caller)?;
        }
        let found = self.roles.get(role).ok_or(AuthRefusal::RoleNotFound)?;
        // The root role may read and write all keys. A `range_end` of one zero byte means no upper bound.
        if role == ROOT {
            return Ok(vec![Permission {
                perm_type: Type::Readwrite as i32,
                key: Bytes::new(),
                range_end: Bytes::from_static(&[0]),
            }]);
        }
        Ok(found.key_permission.clone())
    }
}

/// Loading and storing.
impl Auth {
    /// Sets a user, a role or the state from its row, in memory only. The users' key ranges are not updated: the caller must recompute
    /// them afterwards, as with [`Self::refresh`].
    pub(crate) fn load(&mut self, row: AuthRow) {
        match row {
            AuthRow::State { revision, key } => {
                self.revision = revision;
                self.key = key;
            }
            AuthRow::User {
                account,
                password_revision,
            } => {
                let user = User {
                    account,
                    password_revision,
                    reads: Ranges::default(),
                    writes: Ranges::default(),
                    granted_bytes: 0,
                };
                self.row_bytes += bytes_of(&user.account);
                if let Some(old) = self.users.insert(name_of(&user.account.name), user) {
                    self.subtract_user(&old);
                }
            }
            AuthRow::Role(role) => {
                self.row_bytes += bytes_of(&role);
                let old = self.roles.insert(name_of(&role.name), role);
                self.row_bytes -= old.map_or(0, |old| bytes_of(&old));
            }
        }
    }

    /// Subtracts a deleted or replaced user from the byte counts.
    fn subtract_user(&mut self, user: &User) {
        self.row_bytes -= bytes_of(&user.account);
        self.granted_bytes -= user.granted_bytes;
    }

    /// Recomputes the key ranges of the users that `is_changed` selects, after their roles have changed.
    pub(crate) fn refresh(&mut self, is_changed: impl Fn(&authpb::User) -> bool) {
        let changed = self.users.values_mut();
        for user in changed.filter(|user| is_changed(&user.account)) {
            user.recompute_ranges(&self.roles, &mut self.granted_bytes);
        }
    }

    /// Returns all rows, for tests that compare two states.
    #[cfg(test)]
    pub(crate) fn rows(&self) -> impl Iterator<Item = AuthRow> {
        let users = self.users.values().map(|user| AuthRow::User {
            account: user.account.clone(),
            password_revision: user.password_revision,
        });
        let roles = self.roles.values().cloned().map(AuthRow::Role);
        let has_changed = self.revision > 1;
        let state = has_changed.then(|| self.state_row());
        state.into_iter().chain(users).chain(roles)
    }

    /// Returns the row with the auth revision and the token key.
    fn state_row(&self) -> AuthRow {
        AuthRow::State {
            revision: self.revision,
            key: self.key.clone(),
        }
    }

    /// Returns the approximate size of all users and roles, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.row_bytes
    }

    /// Takes the rows that have changed since the last call, for writing to the store. `None` marks a deleted row.
    pub(crate) fn take_rows(&mut self) -> BTreeMap<Vec<u8>, Option<Vec<u8>>> {
        std::mem::take(&mut self.changed_rows)
    }
}

/// Returns the union of the key ranges of these permissions.
fn ranges_of<'a>(permissions: impl Iterator<Item = &'a Permission>) -> Ranges {
    let mut ranges = Ranges::default();
    for permission in permissions {
        ranges.add(&permission.key, &permission.range_end);
    }
    ranges
}

/// Returns the memory that a permission takes for each user who has it: a read range and a write range, each with a copy of the
/// key.
fn permission_bytes(permission: &Permission) -> u64 {
    2 * (2 * size_of::<Bytes>() + permission.key.len()) as u64
}

/// Returns the bytes counted for one user's membership in a role. They include the user's name, because deleting the role
/// rewrites the row of each member.
fn membership_bytes(user: &[u8], role: &str) -> u64 {
    (size_of::<String>() + user.len() + role.len()) as u64
}

/// Returns the approximate size of a user or a role, in bytes.
fn bytes_of(row: &impl Message) -> u64 {
    SETTING_BYTES + row.encoded_len() as u64
}

/// Converts a name to a string. Nothing is lost: requests carry names as UTF-8, and a row with any other name fails to decode.
fn name_of(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

#[cfg(test)]
pub(crate) mod tests;
