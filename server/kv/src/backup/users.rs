//! The users, roles and authentication switch of a live group, which the group that replaces it keeps.
//!
//! With the backup's users instead:
//! 1. an operator exports a group, whose tenant then enables authentication or deletes a user;
//! 2. the operator takes the keys back to that file;
//! 3. the keys are open to every client, or to the deleted user.

use crate::auth::AuthRow;
use crate::rows::Setting;
use crate::settings::Rows;

/// A group's auth rules, as rows of its settings. They include the key that signs tokens, so the users stay logged in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Users(Rows);

impl Users {
    /// Takes the auth rules from all settings of a group.
    pub(crate) fn of(settings: &Rows) -> Self {
        let rows = settings.iter().filter(|(key, value)| is_auth(key, value));
        Self(
            rows.map(|(key, value)| (key.clone(), value.clone()))
                .collect(),
        )
    }

    /// Reads the result of [`Self::into_rows`]. Returns `None` if a row is damaged.
    pub fn from_rows(rows: impl IntoIterator<Item = (Vec<u8>, Vec<u8>)>) -> Option<Self> {
        let checked = rows
            .into_iter()
            .map(|(key, value)| is_auth(&key, &value).then_some((key, value)));
        checked.collect::<Option<Rows>>().map(Self)
    }

    /// Returns the key and the value of each row.
    pub fn into_rows(self) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
        self.0.into_iter()
    }

    /// Returns whether authentication is enabled, and the auth revision, as etcd's `AuthStatus` does.
    pub fn status(&self) -> (bool, u64) {
        status(&self.0)
    }

    /// Puts these rules in the place of those in a backup's `settings`, and returns whether it has done so.
    ///
    /// A backup with authentication keeps its rules if these have none, because a replacement must not open its keys either.
    pub(super) fn replace_in(&self, settings: &mut Rows) -> bool {
        let ((is_enabled, _), (is_backup_protected, _)) = (self.status(), status(settings));
        if is_backup_protected && !is_enabled {
            return false;
        }
        settings.retain(|key, value| !is_auth(key, value));
        settings.extend(self.0.clone());
        true
    }
}

fn is_auth(key: &[u8], value: &[u8]) -> bool {
    matches!(Setting::decode(key, value), Some(Setting::Auth(_)))
}

fn status(settings: &Rows) -> (bool, u64) {
    let state = settings
        .iter()
        .find_map(|(key, value)| match Setting::decode(key, value)? {
            Setting::Auth(AuthRow::State { revision, key }) => Some((key.is_some(), revision)),
            _ => None,
        });
    // A group has that row only after a change. Its auth revision starts at 1.
    state.unwrap_or((false, 1))
}
