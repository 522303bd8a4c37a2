//! Who may do what in a group: etcd's users, roles and ranges of keys (`server/auth/store.go`). Pure.
//!
//! ```text
//! credentials of a request ── token ─▶ caller: a user, at a revision of the rules ── roles ─▶ ranges to read and to write
//! ```
//! All of it is part of the group's state: entries of the log change it, and `settings` keeps it. Until it is enabled,
//! everybody may do everything.
//!
//! A request that goes through the log is checked where its entry is applied, with the rules of that moment, so that all
//! replicas decide alike; its entry names the caller. If the rules have changed since the caller was identified, the
//! request is refused, and clients repeat it: 1. a user sends a put; 2. a role of that user is revoked; 3. the put is
//! applied, and must not be allowed by what was true at first.
//!
//! Files: `change` what root does; `request` which rules a request meets; `token` and `password` how
//! callers are known; `rows` bytes in the store.

use std::collections::BTreeMap;

use bytes::Bytes;
use multiraft_proto::authpb::permission::Type;
use multiraft_proto::authpb::{self, Permission, Role};
use prost::Message;
pub use refusal::AuthRefusal;
pub(crate) use request::Guard;
pub use request::Need;
pub(crate) use rows::AuthRow;
#[doc(hidden)]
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

/// The name of the user without whom nothing can be enabled, and of the role that may do everything.
const ROOT: &str = "root";

/// Who asks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Caller {
    /// Empty: nobody in particular.
    pub user: String,
    /// The revision of the rules at which the user was identified; 0: not at all.
    pub revision: u64,
}

/// The rules of a group.
#[derive(Debug)]
pub struct Auth {
    /// By which tokens are known; `None`: users are not asked for.
    key: Option<TokenKey>,
    /// Rises with each change.
    revision: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
    /// What users and roles take, about.
    bytes: u64,
    /// The sum of [`User::granted_bytes`].
    granted_bytes: u64,
    /// Rows that are new since they were taken, without the group; `None`: to be deleted.
    new_rows: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

/// A user, and what the roles of that user allow.
#[derive(Debug)]
struct User {
    account: authpb::User,
    /// The revision at which the password was set: older tokens are of another password, or of another user of that name.
    since: u64,
    reads: Ranges,
    writes: Ranges,
    /// What those two take at most, and the user's hold of each role.
    granted_bytes: u64,
}

impl User {
    /// Finds anew what the user may do. `total` has the bytes of all users.
    fn refresh(&mut self, roles: &BTreeMap<String, Role>, total: &mut u64) {
        let roles = self.account.roles.iter().filter_map(|role| roles.get(role));
        let granted = roles.flat_map(|role| &role.key_permission);
        let of = |kind: Type| {
            let kinds = [kind as i32, Type::Readwrite as i32];
            let granted = granted.clone();
            ranges_of(granted.filter(move |permission| kinds.contains(&permission.perm_type)))
        };
        (self.reads, self.writes) = (of(Type::Read), of(Type::Write));
        *total -= self.granted_bytes;
        let held = self.account.roles.iter();
        let held = held.map(|role| holding_bytes(&self.account.name, role));
        self.granted_bytes = held.chain(granted.map(granted_bytes)).sum();
        *total += self.granted_bytes;
    }

    fn is_root(&self) -> bool {
        self.account.roles.iter().any(|role| role == ROOT)
    }
}

impl Default for Auth {
    /// Of a new group.
    fn default() -> Self {
        Self {
            key: None,
            revision: 1, // as of a new etcd
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            bytes: 0,
            granted_bytes: 0,
            new_rows: BTreeMap::new(),
        }
    }
}

/// The rules themselves. With auth off, each allows everything.
impl Auth {
    /// Whether callers are asked who they are.
    pub fn is_enabled(&self) -> bool {
        self.key.is_some()
    }

    /// Whether somebody is known at all.
    pub fn check_known(&self, caller: &Caller) -> Result<(), AuthRefusal> {
        if self.is_enabled() && caller.revision == 0 {
            return Err(AuthRefusal::UserEmpty);
        }
        Ok(())
    }

    /// Whether somebody may do what is for root alone. The revision does not matter, as in etcd.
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

    /// Whether somebody may read all keys of a range, there or not.
    pub fn check_read(
        &self,
        caller: &Caller,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), AuthRefusal> {
        self.check_range(caller, |user| user.reads.contain(key, range_end))
    }

    /// Whether somebody may put and delete all keys of a range.
    pub fn check_write(
        &self,
        caller: &Caller,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), AuthRefusal> {
        self.check_range(caller, |user| user.writes.contain(key, range_end))
    }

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

/// What is told of them.
impl Auth {
    /// Whether users are asked for, and the revision of the rules: for anybody.
    pub fn status(&self, _caller: &Caller) -> Result<(bool, u64), AuthRefusal> {
        Ok((self.is_enabled(), self.revision))
    }

    /// The names of all users: for root.
    pub fn users(&self, caller: &Caller) -> Result<Vec<String>, AuthRefusal> {
        self.check_root(caller)?;
        Ok(self.users.keys().cloned().collect())
    }

    /// The roles of a user: for root and that user.
    pub fn user_roles(&self, caller: &Caller, name: &str) -> Result<Vec<String>, AuthRefusal> {
        if name != caller.user {
            self.check_root(caller)?;
        }
        let user = self.users.get(name).ok_or(AuthRefusal::UserNotFound)?;
        Ok(user.account.roles.clone())
    }

    /// The names of all roles: for root.
    pub fn roles(&self, caller: &Caller) -> Result<Vec<String>, AuthRefusal> {
        self.check_root(caller)?;
        Ok(self.roles.keys().cloned().collect())
    }

    /// What a role may do: for root and who has it.
    pub fn permissions(&self, caller: &Caller, role: &str) -> Result<Vec<Permission>, AuthRefusal> {
        let own = self.users.get(&caller.user);
        if !own.is_some_and(|user| user.account.roles.iter().any(|own| own == role)) {
            self.check_root(caller)?;
        }
        let found = self.roles.get(role).ok_or(AuthRefusal::RoleNotFound)?;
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

/// In the store.
impl Auth {
    /// A row of a group that is loaded. [`Self::refresh`] follows the last one.
    pub(crate) fn load(&mut self, row: AuthRow) {
        match row {
            AuthRow::Rules { revision, key } => {
                self.revision = revision;
                self.key = key;
            }
            AuthRow::User { account, since } => {
                let user = User {
                    account,
                    since,
                    reads: Ranges::default(),
                    writes: Ranges::default(),
                    granted_bytes: 0,
                };
                self.bytes += bytes_of(&user.account);
                if let Some(old) = self.users.insert(name_of(&user.account.name), user) {
                    self.subtract_user(&old);
                }
            }
            AuthRow::Role(role) => {
                self.bytes += bytes_of(&role);
                let old = self.roles.insert(name_of(&role.name), role);
                self.bytes -= old.map_or(0, |old| bytes_of(&old));
            }
        }
    }

    /// A user is gone, or replaced.
    fn subtract_user(&mut self, user: &User) {
        self.bytes -= bytes_of(&user.account);
        self.granted_bytes -= user.granted_bytes;
    }

    /// Finds anew what those users may do of whom this holds: their roles have changed.
    pub(crate) fn refresh(&mut self, is_changed: impl Fn(&authpb::User) -> bool) {
        let changed = self.users.values_mut();
        for user in changed.filter(|user| is_changed(&user.account)) {
            user.refresh(&self.roles, &mut self.granted_bytes);
        }
    }

    /// All rows, for tests that compare two states.
    #[cfg(test)]
    pub(crate) fn rows(&self) -> impl Iterator<Item = AuthRow> {
        let users = self.users.values().map(|user| AuthRow::User {
            account: user.account.clone(),
            since: user.since,
        });
        let roles = self.roles.values().cloned().map(AuthRow::Role);
        let is_touched = self.revision > 1;
        let state = is_touched.then(|| self.rules_row());
        state.into_iter().chain(users).chain(roles)
    }

    fn rules_row(&self) -> AuthRow {
        AuthRow::Rules {
            revision: self.revision,
            key: self.key.clone(),
        }
    }

    /// What its users and roles take, about.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The rows that are new since the last call.
    pub(crate) fn take_rows(&mut self) -> BTreeMap<Vec<u8>, Option<Vec<u8>>> {
        std::mem::take(&mut self.new_rows)
    }
}

/// All keys of some permissions.
fn ranges_of<'a>(permissions: impl Iterator<Item = &'a Permission>) -> Ranges {
    let mut ranges = Ranges::default();
    for permission in permissions {
        ranges.add(&permission.key, &permission.range_end);
    }
    ranges
}

/// What a permission takes for each user who has it: a range to read and one to write, each with a copy of a single key.
fn granted_bytes(permission: &Permission) -> u64 {
    2 * (2 * size_of::<Bytes>() + permission.key.len()) as u64
}

/// What it takes that a user has a role. The row of each such user is written again when the role is deleted.
fn holding_bytes(user: &[u8], role: &str) -> u64 {
    (size_of::<String>() + user.len() + role.len()) as u64
}

/// Of a user or a role.
fn bytes_of(row: &impl Message) -> u64 {
    SETTING_BYTES + row.encoded_len() as u64
}

/// Names are text where they come from; a row with another one does not decode.
fn name_of(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

#[cfg(test)]
pub(crate) mod tests;
