//! Applies the changes of users and roles, which only root may request. A group's state machine calls it for each such log entry.
//!
//! Each change is fully validated before it modifies anything. The *auth revision* counts the changes, and the *token key* signs the
//! tokens that clients get at login. The store keeps each user and each role as one *row*.

use multiraft_proto::authpb::{self, Role};
use multiraft_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserDeleteRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
};
use multiraft_proto::kv_command::auth_change::Change;
use prost::Message;

use super::rows::{role_key, user_key};
use super::token::TokenKey;
use super::{
    Auth, AuthRefusal, AuthRow, ROOT, User, bytes_of, membership_bytes, name_of, password,
    permission_bytes,
};
use crate::check::{MAX_GRANTED_BYTES, MAX_REQUEST_BYTES};
use crate::error::Refusal;
use crate::work::Work;

/// The maximum length of a user or role name in bytes, as in etcd's store. Names are used as row keys.
const MAX_NAME_BYTES: usize = 32 << 10;

impl Auth {
    /// Applies a change. A refused change has no effect.
    pub(crate) fn change(&mut self, change: Change) -> Result<(), Refusal> {
        match change {
            // A group that was restored from a backup has a placeholder ("blank") token key. With `replaces_blank_key`, the request
            // only replaces that placeholder, and never enables authentication.
            Change::Enable(request) if request.replaces_blank_key => {
                if self.has_blank_key() {
                    self.set_token_key(&request.token_key)?;
                }
                Ok(())
            }
            Change::Enable(request) => self.enable(&request.token_key),
            // Authentication is enabled for as long as a token key exists.
            Change::Disable(_) => {
                if self.key.take().is_some() {
                    self.raise_revision();
                }
                Ok(())
            }
            Change::UserAdd(request) => self.add_user(request),
            Change::UserDelete(request) => self.delete_user(&request),
            Change::UserChangePassword(request) => self.change_password(&request),
            Change::UserGrantRole(request) => self.grant_role(request),
            Change::UserRevokeRole(request) => self.revoke_role(&request),
            Change::RoleAdd(request) => self.add_role(request),
            Change::RoleDelete(request) => self.delete_role(&request),
            Change::RoleGrantPermission(request) => self.grant_permission(request),
            Change::RoleRevokePermission(request) => self.revoke_permission(&request),
        }
    }

    /// Returns an upper bound for the cost of applying a change: the number of users and roles that it visits (`Work::looks`), and
    /// the bytes that it reads and rewrites.
    ///
    /// Fails if a grant would raise `granted_bytes` above [`MAX_GRANTED_BYTES`]. That field is the total size of all users' role
    /// memberships and permissions. A role's permissions count once for each *member*, which is a user who has the role.
    pub(crate) fn work_of(&self, change: &Change) -> Result<Work, Refusal> {
        let accounts = || self.users.values().map(|user| &user.account);
        let members_of = |role| accounts().filter(move |user| user.roles.contains(role));
        let user_row_bytes = |name| {
            self.users
                .get(name)
                .map_or(0, |user| bytes_of(&user.account))
        };
        let role_row_bytes = |name| self.roles.get(name).map_or(0, bytes_of);
        // `copied_bytes` is the size of the rewritten rows, and `added_bytes` is the growth of `granted_bytes`.
        let (copied_bytes, added_bytes) = match change {
            Change::UserGrantRole(request) => {
                let role = self.roles.get(&request.role);
                let permissions = role.iter().flat_map(|role| &role.key_permission);
                let new_membership_bytes = membership_bytes(request.user.as_bytes(), &request.role);
                (
                    user_row_bytes(&request.user),
                    new_membership_bytes + permissions.map(permission_bytes).sum::<u64>(),
                )
            }
            Change::RoleGrantPermission(request) => {
                let bytes_per_member = request.perm.as_ref().map_or(0, permission_bytes);
                (
                    role_row_bytes(&request.name),
                    members_of(&request.name).count() as u64 * bytes_per_member,
                )
            }
            Change::UserChangePassword(request) => (user_row_bytes(&request.name), 0),
            Change::UserRevokeRole(request) => (user_row_bytes(&request.name), 0),
            Change::RoleRevokePermission(request) => (role_row_bytes(&request.role), 0),
            Change::RoleDelete(request) => (members_of(&request.role).map(bytes_of).sum(), 0),
            Change::Enable(_)
            | Change::Disable(_)
            | Change::UserAdd(_)
            | Change::UserDelete(_)
            | Change::RoleAdd(_) => (0, 0),
        };
        if added_bytes > 0 && self.granted_bytes + added_bytes > MAX_GRANTED_BYTES {
            return Err(Refusal::TooManyPermissions);
        }
        Ok(Work {
            looks: accounts().map(|user| 1 + user.roles.len() as u64).sum(),
            deleted: 0,
            deleted_bytes: 0,
            read_bytes: self.granted_bytes + added_bytes,
            copied_bytes,
        })
    }

    /// Raises the auth revision after a change. A request whose client was authenticated at an earlier revision must be retried.
    fn raise_revision(&mut self) {
        self.revision += 1;
        // The state row holds the auth revision and the token key.
        self.queue_row(&self.state_row());
    }

    /// Queues a row for the next write to the store.
    fn queue_row(&mut self, row: &AuthRow) {
        self.changed_rows.insert(row.key(), Some(row.encode()));
    }

    /// Enables authentication, with `key` as the token key. As in etcd, the user `root` must exist and have the root role.
    fn enable(&mut self, key: &[u8]) -> Result<(), Refusal> {
        if self.is_enabled() {
            return Ok(());
        }
        let root = self.users.get(ROOT).ok_or(AuthRefusal::RootUserMissing)?;
        if !root.is_root() {
            return Err(AuthRefusal::RootRoleMissing.into());
        }
        self.set_token_key(key)
    }

    fn set_token_key(&mut self, key: &[u8]) -> Result<(), Refusal> {
        let key = key.try_into().map_err(|_| Refusal::Undecodable)?;
        self.key = Some(TokenKey(key));
        self.queue_row(&self.state_row());
        Ok(())
    }

    fn add_user(&mut self, request: AuthUserAddRequest) -> Result<(), Refusal> {
        if request.name.is_empty() {
            return Err(AuthRefusal::UserEmpty.into());
        }
        if self.users.contains_key(&request.name) {
            return Err(AuthRefusal::UserExists.into());
        }
        let options = request.options.unwrap_or_default();
        let password = if options.no_password {
            Vec::new()
        } else {
            password::decode(&request.hashed_password)?
        };
        let account = authpb::User {
            name: request.name.into(),
            password: password.into(),
            roles: Vec::new(),
            options: Some(options),
        };
        // The password's revision is the auth revision that this change creates.
        self.commit_user(account, self.revision + 1)
    }

    fn delete_user(&mut self, request: &AuthUserDeleteRequest) -> Result<(), Refusal> {
        if self.is_enabled() && request.name == ROOT {
            return Err(AuthRefusal::InvalidManagement.into());
        }
        let user = self.users.remove(&request.name);
        let user = user.ok_or(AuthRefusal::UserNotFound)?;
        self.subtract_user(&user);
        // `None` deletes the row from the store.
        self.changed_rows.insert(user_key(&user.account.name), None);
        self.raise_revision();
        Ok(())
    }

    fn change_password(&mut self, request: &AuthUserChangePasswordRequest) -> Result<(), Refusal> {
        let user = self.user(&request.name)?;
        let mut account = user.account.clone();
        let is_passwordless = account.options.is_some_and(|options| options.no_password);
        if !is_passwordless {
            account.password = password::decode(&request.hashed_password)?.into();
        }
        self.commit_user(account, self.revision + 1)
    }

    fn grant_role(&mut self, request: AuthUserGrantRoleRequest) -> Result<(), Refusal> {
        let user = self.user(&request.user)?;
        if request.role != ROOT && !self.roles.contains_key(&request.role) {
            return Err(AuthRefusal::RoleNotFound.into());
        }
        let (mut account, password_revision) = (user.account.clone(), user.password_revision);
        match account.roles.binary_search(&request.role) {
            Ok(_) => return Ok(()), // granted before: nothing changes
            Err(at) => account.roles.insert(at, request.role),
        }
        self.commit_user(account, password_revision)
    }

    fn revoke_role(&mut self, request: &AuthUserRevokeRoleRequest) -> Result<(), Refusal> {
        if self.is_enabled() && request.name == ROOT && request.role == ROOT {
            return Err(AuthRefusal::InvalidManagement.into());
        }
        let user = self.user(&request.name)?;
        let (mut account, password_revision) = (user.account.clone(), user.password_revision);
        let role = account.roles.binary_search(&request.role);
        account
            .roles
            .remove(role.map_err(|_| AuthRefusal::RoleNotGranted)?);
        self.commit_user(account, password_revision)
    }

    fn add_role(&mut self, request: AuthRoleAddRequest) -> Result<(), Refusal> {
        if request.name.is_empty() {
            return Err(AuthRefusal::RoleEmpty.into());
        }
        if self.roles.contains_key(&request.name) {
            return Err(AuthRefusal::RoleExists.into());
        }
        self.commit_role(Role {
            name: request.name.into(),
            key_permission: Vec::new(),
        })
    }

    /// Deletes a role, and revokes it from all users.
    fn delete_role(&mut self, request: &AuthRoleDeleteRequest) -> Result<(), Refusal> {
        let name = &request.role;
        if self.is_enabled() && name == ROOT {
            return Err(AuthRefusal::InvalidManagement.into());
        }
        let role = self.roles.remove(name).ok_or(AuthRefusal::RoleNotFound)?;
        self.row_bytes -= bytes_of(&role);
        self.changed_rows.insert(role_key(&role.name), None);
        let has_role = |user: &&User| user.account.roles.contains(name);
        let members = self.users.values().filter(has_role);
        let members: Vec<_> = members
            .map(|user| (user.account.clone(), user.password_revision))
            .collect();
        for (mut account, password_revision) in members {
            account.roles.retain(|role| role != name);
            self.write_user(account, password_revision);
        }
        self.raise_revision();
        Ok(())
    }

    /// Grants a permission to a role. A role's permissions are sorted by the start keys of their ranges.
    ///
    /// Several permissions may have the same start key. As in etcd, the new permission is compared only with the first of them. The new
    /// permission replaces that one if their ranges are equal, and is inserted after all of them otherwise.
    fn grant_permission(&mut self, request: AuthRoleGrantPermissionRequest) -> Result<(), Refusal> {
        let new = request.perm.ok_or(AuthRefusal::PermissionNotGiven)?;
        let is_nonempty_range = match &*new.range_end {
            // An empty `range_end` means a single key, and a zero byte means no upper bound.
            [] | [0] => true,
            end => *new.key < *end,
        };
        if new.key.is_empty() || !is_nonempty_range {
            return Err(AuthRefusal::InvalidManagement.into());
        }
        let mut role = self.role(&request.name)?.clone();
        let permissions = &mut role.key_permission;
        let first = permissions.partition_point(|old| old.key < new.key);
        match permissions.get_mut(first) {
            Some(old) if old.key == new.key && old.range_end == new.range_end => *old = new,
            _ => {
                let at = permissions.partition_point(|old| old.key <= new.key);
                permissions.insert(at, new);
            }
        }
        self.commit_role(role)
    }

    fn revoke_permission(
        &mut self,
        request: &AuthRoleRevokePermissionRequest,
    ) -> Result<(), Refusal> {
        let mut role = self.role(&request.role)?.clone();
        let old_count = role.key_permission.len();
        role.key_permission
            .retain(|old| old.key != request.key || old.range_end != request.range_end);
        if role.key_permission.len() == old_count {
            return Err(AuthRefusal::PermissionNotGranted.into());
        }
        self.commit_role(role)
    }

    fn user(&self, name: &str) -> Result<&User, AuthRefusal> {
        self.users.get(name).ok_or(AuthRefusal::UserNotFound)
    }

    fn role(&self, name: &str) -> Result<&Role, AuthRefusal> {
        self.roles.get(name).ok_or(AuthRefusal::RoleNotFound)
    }

    /// Checks the size of a user, stores the user, and raises the auth revision.
    ///
    /// `password_revision` is the auth revision at which the password was set. The user's tokens from earlier revisions are invalid.
    fn commit_user(
        &mut self,
        account: authpb::User,
        password_revision: u64,
    ) -> Result<(), Refusal> {
        check_size(&account.name, &account)?;
        self.write_user(account, password_revision);
        self.raise_revision();
        Ok(())
    }

    /// Stores a user and recomputes the key ranges that it may access, without raising the auth revision.
    fn write_user(&mut self, account: authpb::User, password_revision: u64) {
        let name = name_of(&account.name);
        let row = AuthRow::User {
            account,
            password_revision,
        };
        self.queue_row(&row);
        // `load` puts the user into memory.
        self.load(row);
        let user = self.users.get_mut(&name).expect("it was loaded");
        user.recompute_ranges(&self.roles, &mut self.granted_bytes);
    }

    /// Checks the size of a role, stores it, recomputes the key ranges of its members, and raises the auth revision.
    fn commit_role(&mut self, role: Role) -> Result<(), Refusal> {
        check_size(&role.name, &role)?;
        let name = role.name.clone();
        let row = AuthRow::Role(role);
        self.queue_row(&row);
        self.load(row);
        self.refresh(|user| user.roles.iter().any(|role| role.as_bytes() == &*name));
        self.raise_revision();
        Ok(())
    }
}

/// Checks the size of a user or role. Each is a single row that grows with every grant, and must fit the store and a snapshot.
fn check_size(name: &[u8], row: &impl Message) -> Result<(), Refusal> {
    if name.len() > MAX_NAME_BYTES || row.encoded_len() > MAX_REQUEST_BYTES {
        return Err(Refusal::TooLarge);
    }
    Ok(())
}
