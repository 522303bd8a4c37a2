//! The stored format of a group's users, roles and authentication state.
//!
//! These rows belong to the group's `settings`, which hold all state other than keys. A row's key is a kind byte and a name.
//!
//! ```text
//! kind      name      value
//! 2 state   -         auth revision u64 little endian, then the 32-byte token key if authentication is enabled
//! 3 user    its name  the revision at which the password was set, u64 little endian, authpb.User
//! 4 role    its name  authpb.Role
//! ```
//! The *auth revision* counts the changes of users and roles. The *token key* signs the tokens that clients get at login.

use multiraft_proto::authpb::{self, Role};
use prost::Message;

use super::token::TokenKey;

const STATE: u8 = 2;
const USER: u8 = 3;
const ROLE: u8 = 4;

/// A decoded row: the auth revision with the token key, a user, or a role.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum AuthRow {
    State {
        revision: u64,
        key: Option<TokenKey>,
    },
    User {
        account: authpb::User,
        password_revision: u64,
    },
    Role(Role),
}

impl AuthRow {
    /// Returns the row's key within `settings`.
    pub fn key(&self) -> Vec<u8> {
        match self {
            Self::State { .. } => vec![STATE],
            Self::User { account, .. } => user_key(&account.name),
            Self::Role(role) => role_key(&role.name),
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::State { revision, key } => {
                let key = key.as_ref().map_or(&[][..], |key| &key.0);
                [&revision.to_le_bytes(), key].concat()
            }
            Self::User {
                account,
                password_revision,
            } => [
                password_revision.to_le_bytes().to_vec(),
                account.encode_to_vec(),
            ]
            .concat(),
            Self::Role(role) => role.encode_to_vec(),
        }
    }

    /// Decodes a row whose key is `kind` followed by `name`. Returns `None` if the row is damaged, or is not one of the three kinds above.
    pub fn decode(kind: u8, name: &[u8], value: &[u8]) -> Option<Self> {
        let matches_row_name = |found: &[u8]| found == name && std::str::from_utf8(name).is_ok();
        match kind {
            STATE => {
                let (revision, key) = value.split_first_chunk()?;
                let key = match key {
                    [] => None,
                    key => Some(TokenKey(key.try_into().ok()?)),
                };
                let revision = u64::from_le_bytes(*revision);
                name.is_empty().then_some(Self::State { revision, key })
            }
            USER => {
                let (password_revision, account) = value.split_first_chunk()?;
                let account = authpb::User::decode(account).ok()?;
                let password_revision = u64::from_le_bytes(*password_revision);
                matches_row_name(&account.name).then_some(Self::User {
                    account,
                    password_revision,
                })
            }
            ROLE => {
                let role = Role::decode(value).ok()?;
                matches_row_name(&role.name).then_some(Self::Role(role))
            }
            _ => None,
        }
    }
}

/// Returns the key of a user's row within `settings`.
pub(super) fn user_key(name: &[u8]) -> Vec<u8> {
    [&[USER], name].concat()
}

/// Returns the key of a role's row within `settings`.
pub(super) fn role_key(name: &[u8]) -> Vec<u8> {
    [&[ROLE], name].concat()
}
