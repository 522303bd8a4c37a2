//! The state machine's access control: identifying callers, checking permissions, logins, and queries of users and roles.
//!
//! The gRPC service calls these methods before it serves or proposes a request. The methods find the group, and evaluate its auth
//! rules (`auth.rs`). Most of them do not need the group's *key index*, an in-memory map of keys that is loaded on demand. They thus
//! do not load the keys of an idle group.
//!
//! A group's *slot* holds its in-memory state and its locks. A method whose name ends in `_now` never blocks. The parameter `needed`
//! is the Raft log index that the group must have applied.

use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use multiraft_engine::types::{GroupId, Index};
use multiraft_proto::etcdserverpb::ResponseHeader;

use super::load::KeyIndex;
use super::reads::check_applied;
use super::{KvMachine, Memory};
use crate::auth::{Auth, AuthRefusal, Caller, Credentials, Guard, Need, password};
use crate::backup::Users;
use crate::command::Request;
use crate::error::{KvError, Refusal};
use crate::group::Group;

impl KvMachine {
    /// Identifies the sender of a request. The sender is anonymous if authentication is disabled, or if the request has no
    /// credentials.
    pub fn caller(&self, group: GroupId, credentials: &Credentials) -> Result<Caller, KvError> {
        let caller = self
            .inner
            .read_without_index(group, |group| group.auth.caller(credentials))?;
        Ok(caller.map_err(Refusal::from)?)
    }

    /// Works like [`Self::caller`], but never blocks. Returns `None` if the group's state is not available at once. Also returns
    /// `None` if the credentials are rejected, because newer auth rules may accept them.
    pub fn caller_now(&self, group: GroupId, credentials: &Credentials) -> Option<Caller> {
        if self.is_auth_disabled(group) {
            return Some(Caller::default());
        }
        let slot = self.inner.find_slot(group)?;
        let memory = slot.memory.try_read()?;
        memory.up_to_date_group()?.auth.caller(credentials).ok()
    }

    /// Whether a request appears to come from one of the group's users. This is an estimate that never blocks: if the group's
    /// state is not available at once, as while an entry is being applied, only the token's signature is checked.
    pub fn seems_authenticated(&self, group: GroupId, credentials: &Credentials) -> bool {
        let Some(slot) = self.inner.find_slot(group) else {
            return false;
        };
        match credentials {
            _ if slot.is_auth_disabled.load(Ordering::Relaxed) => true,
            Credentials::None => false,
            Credentials::CommonName(_) => true, // the name from a client certificate
            Credentials::Token(token) => {
                if let Some(group) = slot
                    .memory
                    .try_read()
                    .as_deref()
                    .and_then(Memory::up_to_date_group)
                {
                    return group.auth.caller(credentials).is_ok();
                }
                let key = slot.token_key.lock().clone();
                key.is_some_and(|key| key.verify(token).is_some())
            }
        }
    }

    /// Whether a group's authentication is known to be disabled. Never waits.
    pub fn is_auth_disabled(&self, group: GroupId) -> bool {
        let slots = self.inner.slots.read();
        let slot = slots.get(&group);
        slot.is_some_and(|slot| slot.is_auth_disabled.load(Ordering::Relaxed))
    }

    /// Checks that the sender of a read-only request has the permission `need`.
    pub fn check(
        &self,
        group: GroupId,
        credentials: &Credentials,
        need: &Need,
    ) -> Result<(), KvError> {
        // The permission for a lease depends on the keys that are attached to it, so those checks need the key index.
        let key_index = if matches!(need, Need::Lease(_) | Need::Leases) {
            KeyIndex::Needed
        } else {
            KeyIndex::NotNeeded
        };
        let checked = self.inner.read_group(group, key_index, |group| {
            check_with_guard(group, credentials, |guard| guard.check_need(need))
        });
        Ok(checked?.map_err(Refusal::from)?)
    }

    /// Checks that a long-lived stream, such as a watch, may read a range. The token's expiry is checked against `opened`, the time
    /// when the stream began. The permissions are checked against the current auth rules.
    pub fn check_stream(
        &self,
        group: GroupId,
        credentials: &Credentials,
        opened: SystemTime,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), KvError> {
        let checked = self.inner.read_without_index(group, |group| {
            let caller = group.auth.caller_at(credentials, Some(opened))?;
            group.auth.check_read(&caller, key, range_end)
        });
        Ok(checked?.map_err(Refusal::from)?)
    }

    /// Checks a request against the current auth rules, before it is proposed. The check is repeated when its entry is applied, and
    /// that result is final.
    pub fn check_request(
        &self,
        group: GroupId,
        credentials: &Credentials,
        request: &Request,
    ) -> Result<(), KvError> {
        let checked = self.inner.read_with_index(group, |group| {
            check_with_guard(group, credentials, |guard| guard.check(request))
        });
        Ok(checked?.map_err(Refusal::from)?)
    }

    /// Whether [`Self::check_request`] would succeed. Never blocks, and returns false if the group's state is unavailable.
    pub fn allows_now(&self, group: GroupId, credentials: &Credentials, request: &Request) -> bool {
        let Some(slot) = self.inner.find_slot(group) else {
            return false;
        };
        let allows = |group: &Group| {
            check_with_guard(group, credentials, |guard| guard.check(request)).is_ok()
        };
        slot.is_auth_disabled.load(Ordering::Relaxed)
            || matches!(slot.memory.try_read().as_deref(), Some(Memory::Loaded(group)) if allows(group))
    }

    /// Verifies a user's password, and returns a token with this lifetime. The group must have applied the entry `needed`. The call takes
    /// tens of milliseconds of CPU time.
    pub fn authenticate(
        &self,
        lifetime: Duration,
        group: GroupId,
        needed: Index,
        name: &str,
        password: &str,
    ) -> Result<(ResponseHeader, String), KvError> {
        let stored_password = self.inner.read_without_index(group, |group| {
            check_applied(group, needed)?;
            Ok::<_, KvError>(group.auth.password_of(name).map_err(Refusal::from)?)
        });
        let (hash, auth_revision) = stored_password??;
        // The slow password check runs without the group's lock.
        if !password::verify(password, &hash) {
            return Err(Refusal::from(AuthRefusal::AuthFailed).into());
        }
        let issued = self.inner.read_without_index(group, |group| {
            let token = group.auth.issue_token(name, auth_revision, lifetime);
            token.map(|token| (group.header(), token))
        });
        Ok(issued?.map_err(Refusal::from)?)
    }

    /// Returns a copy of a group's auth rules, and the last entry that the group has applied. That must be `needed` or a later one.
    pub fn users(&self, group: GroupId, needed: Index) -> Result<(Users, Index), KvError> {
        self.inner.read_without_index(group, |group| {
            check_applied(group, needed)?;
            Ok((Users::of(group.settings.rows()), group.state.applied))
        })?
    }

    /// Runs `query` on a group's auth rules, and returns a response header with its result. The group must have applied
    /// the entry `needed`.
    pub fn query_auth<T>(
        &self,
        group: GroupId,
        needed: Index,
        credentials: &Credentials,
        query: impl FnOnce(&Auth, &Caller) -> Result<T, AuthRefusal>,
    ) -> Result<(ResponseHeader, T), KvError> {
        self.inner.read_without_index(group, |group| {
            check_applied(group, needed)?;
            let caller = group.auth.caller(credentials).map_err(Refusal::from)?;
            let value = query(&group.auth, &caller).map_err(Refusal::from)?;
            Ok((group.header(), value))
        })?
    }
}

/// Identifies the caller, and runs `check` with a [`Guard`], which checks that caller's permissions.
fn check_with_guard(
    group: &Group,
    credentials: &Credentials,
    check: impl FnOnce(&Guard<'_>) -> Result<(), AuthRefusal>,
) -> Result<(), AuthRefusal> {
    check(&Guard {
        auth: &group.auth,
        leases: &group.leases,
        caller: &group.auth.caller(credentials)?,
    })
}
