//! Converts a group's users, roles and authentication switch to and from the bbolt buckets (tables) of an etcd snapshot. The modules
//! `save` and `restore` call it.
//!
//! ```text
//! bucket     key           value
//! auth       authEnabled   0 or 1
//!            authRevision  u64 big endian
//! authUsers  user name     authpb.User, with the hash of the password
//! authRoles  role name     authpb.Role
//! ```
//! The key that signs tokens is not in a backup, so the users of a restored group must log in again.
//!
//! A group stores this data among its *settings*, which are the rows for everything but its keys.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek};

use multiraft_proto::authpb::{Role, User};
use prost::Message;

use super::restore::invalid;
use crate::auth::{AuthRow, TokenKey};
use crate::bolt::{Buckets, Database};
use crate::rows::Setting;

const AUTH_BUCKET: &str = "auth";
const USERS_BUCKET: &str = "authUsers";
const ROLES_BUCKET: &str = "authRoles";
const ENABLED: &[u8] = b"authEnabled";
const REVISION: &[u8] = b"authRevision";

/// Writes the three auth buckets. `settings` holds all settings rows of the group.
pub(super) fn save(
    settings: &BTreeMap<Vec<u8>, Vec<u8>>,
    file: &mut Buckets<'_>,
) -> io::Result<()> {
    // `state` has the auth revision, and whether authentication is enabled.
    let (mut state, mut users, mut roles) = (None, Vec::new(), Vec::new());
    for (key, value) in settings {
        let Some(Setting::Auth(row)) = Setting::decode(key, value) else {
            continue;
        };
        match row {
            // The key for signing tokens exists only while authentication is enabled.
            AuthRow::State { revision, key } => state = Some((revision, key.is_some())),
            AuthRow::User { account, .. } => users.push(account),
            AuthRow::Role(role) => roles.push(role),
        }
    }
    file.add(AUTH_BUCKET, |rows| {
        let Some((revision, is_enabled)) = state else {
            return Ok(());
        };
        rows.put(ENABLED, &[u8::from(is_enabled)])?;
        rows.put(REVISION, &revision.to_be_bytes())
    })?;
    file.add(USERS_BUCKET, |rows| {
        let mut users = users.iter();
        users.try_for_each(|user| rows.put(&user.name, &user.encode_to_vec()))
    })?;
    file.add(ROLES_BUCKET, |rows| {
        let mut roles = roles.iter();
        roles.try_for_each(|role| rows.put(&role.name, &role.encode_to_vec()))
    })
}

/// Reads the auth buckets, and adds their rows to `settings`. `token_key` becomes the new group's key for signing tokens.
pub(super) fn restore<F: Read + Seek>(
    file: &mut Database<F>,
    token_key: [u8; 32],
    settings: &mut BTreeMap<Vec<u8>, Vec<u8>>,
) -> io::Result<()> {
    let damaged = || invalid("a user or role is damaged");
    let mut rows = Vec::new();
    if let Some(mut state) = file.bucket(AUTH_BUCKET)? {
        let (mut is_enabled, mut revision) = (false, 1);
        while let Some((key, value)) = state.next()? {
            match key {
                ENABLED => is_enabled = value == [1],
                REVISION => {
                    revision = u64::from_be_bytes(value.try_into().map_err(|_| damaged())?);
                }
                _ => {} // other keys have no counterpart in a group
            }
        }
        // The row `State` holds the auth revision, which starts at 1, and the token key. A group has that row only after a change.
        if is_enabled || revision > 1 {
            let key = is_enabled.then_some(TokenKey(token_key));
            rows.push(AuthRow::State { revision, key });
        }
    }
    if let Some(mut users) = file.bucket(USERS_BUCKET)? {
        while let Some((_, value)) = users.next()? {
            let account = User::decode(value).map_err(|_| damaged())?;
            rows.push(AuthRow::User {
                account,
                password_revision: 0, // etcd does not record when a password was set
            });
        }
    }
    if let Some(mut roles) = file.bucket(ROLES_BUCKET)? {
        while let Some((_, value)) = roles.next()? {
            rows.push(AuthRow::Role(Role::decode(value).map_err(|_| damaged())?));
        }
    }
    for row in rows {
        let (key, value) = (row.key(), row.encode());
        // Reject a row that the group could not read back unchanged.
        if Setting::decode(&key, &value) != Some(Setting::Auth(row)) {
            return Err(damaged());
        }
        settings.insert(key, value);
    }
    Ok(())
}
