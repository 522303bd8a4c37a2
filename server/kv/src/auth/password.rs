//! Passwords, as etcd hashes them. Each call takes a core for tens of milliseconds: never where entries are applied.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bcrypt::{HashParts, Version};
use bytes::Bytes;

use super::{Auth, AuthRefusal, User};

/// Twice the work for each one more; etcd's default of `--bcrypt-cost`.
const COST: u32 = 10;
/// The greatest cost of a hash that a client has made, as etcd lets it: a login takes a quarter of a second of a core. The
/// greatest that there is would take a day.
#[doc(hidden)]
pub const MAX_COST: u32 = 12;
/// bcrypt looks at no more bytes.
const MAX_BYTES: usize = 72;

/// The longest hash that a client may bring, which etcd lets be anything. Those of bcrypt have 60 bytes.
const MAX_HASH_BYTES: usize = 100;

/// The hash of a new password, as requests carry it.
pub fn hash(password: &str) -> Result<String, AuthRefusal> {
    hash_with_cost(password, COST)
}

/// The same with a cost between the default and [`MAX_COST`].
#[doc(hidden)]
pub fn hash_with_cost(password: &str, cost: u32) -> Result<String, AuthRefusal> {
    if password.len() > MAX_BYTES {
        return Err(AuthRefusal::PasswordTooLong);
    }
    let hash = bcrypt::hash_with_result(password, cost.clamp(COST, MAX_COST));
    let hash = hash.expect("the cost is allowed, and the system has random bytes");
    Ok(BASE64_STANDARD.encode(hash.format_for_version(Version::TwoA)))
}

/// Whether a request may carry this hash. Where its entry is applied, any length is right: the log may have longer ones.
pub fn check(hash: &str) -> Result<(), AuthRefusal> {
    if decode(hash)?.len() > MAX_HASH_BYTES {
        return Err(AuthRefusal::NoPasswordUser);
    }
    Ok(())
}

/// The hash that a request carries.
pub(super) fn decode(hash: &str) -> Result<Vec<u8>, AuthRefusal> {
    let decoded = BASE64_STANDARD.decode(hash);
    let decoded = decoded.map_err(|_| AuthRefusal::NoPasswordUser)?; // as etcd says it
    if cost_of(&decoded).is_some_and(|cost| cost > MAX_COST) {
        return Err(AuthRefusal::PasswordTooCostly);
    }
    Ok(decoded)
}

/// `None`: no password has this hash.
fn cost_of(hash: &[u8]) -> Option<u32> {
    let parts: HashParts = std::str::from_utf8(hash).ok()?.parse().ok()?;
    Some(parts.get_cost())
}

impl Auth {
    /// The hash of a user's password, and the revision at which it is right.
    pub(crate) fn password_of(&self, name: &str) -> Result<(Bytes, u64), AuthRefusal> {
        if !self.is_enabled() {
            return Err(AuthRefusal::NotEnabled);
        }
        let User { account, .. } = self.users.get(name).ok_or(AuthRefusal::AuthFailed)?;
        if account.options.is_some_and(|options| options.no_password) {
            return Err(AuthRefusal::NoPasswordUser);
        }
        Ok((account.password.clone(), self.revision))
    }
}

/// Whether this is the password of that hash.
pub(crate) fn verify(password: &str, hash: &[u8]) -> bool {
    let is_cheap = cost_of(hash).is_some_and(|cost| cost <= MAX_COST);
    let hash = std::str::from_utf8(hash).unwrap_or_default();
    is_cheap && bcrypt::verify(password, hash).unwrap_or(false)
}
