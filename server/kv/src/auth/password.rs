//! Hashes and verifies passwords with bcrypt, as etcd does, for logins and for requests that set a password.
//!
//! Hashing and verifying take tens of milliseconds, so they never run on the thread that applies log entries.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bcrypt::{HashParts, Version};
use bytes::Bytes;

use super::{Auth, AuthRefusal, User};

/// The default bcrypt cost, the same as etcd's `--bcrypt-cost`. Each increment doubles the work.
const COST: u32 = 10;
/// The maximum cost of a hash. etcd's API lets a client supply its own hash, and so choose the cost. At this cost a login takes a
/// quarter of a second of CPU time; at bcrypt's own maximum it would take a day.
pub const MAX_COST: u32 = 12;
/// The maximum length of a password. bcrypt ignores any further bytes.
const MAX_BYTES: usize = 72;

/// The maximum length of a hash that a client supplies. etcd accepts any bytes, but a bcrypt hash has 60.
const MAX_HASH_BYTES: usize = 100;

/// Hashes a new password, and encodes the hash in base64, as requests carry it.
///
/// The cost is clamped between the default and [`MAX_COST`].
pub fn hash(password: &str, cost: u32) -> Result<String, AuthRefusal> {
    if password.len() > MAX_BYTES {
        return Err(AuthRefusal::PasswordTooLong);
    }
    let hash = bcrypt::hash_with_result(password, cost.clamp(COST, MAX_COST));
    let hash = hash.expect("the cost is allowed, and the system has random bytes");
    Ok(BASE64_STANDARD.encode(hash.format_for_version(Version::TwoA)))
}

/// Checks a client's hash before it is proposed. The length is not checked again when the entry is applied, because the log may
/// already hold longer hashes.
pub fn check(hash: &str) -> Result<(), AuthRefusal> {
    if decode(hash)?.len() > MAX_HASH_BYTES {
        return Err(AuthRefusal::NoPasswordUser);
    }
    Ok(())
}

/// Decodes the base64 hash of a request, and checks its cost.
pub(super) fn decode(hash: &str) -> Result<Vec<u8>, AuthRefusal> {
    let decoded = BASE64_STANDARD.decode(hash);
    let decoded = decoded.map_err(|_| AuthRefusal::NoPasswordUser)?; // etcd returns this error too
    if cost_of(&decoded).is_some_and(|cost| cost > MAX_COST) {
        return Err(AuthRefusal::PasswordTooCostly);
    }
    Ok(decoded)
}

/// Returns the cost of a bcrypt hash, or `None` if the bytes are not such a hash.
fn cost_of(hash: &[u8]) -> Option<u32> {
    let parts: HashParts = std::str::from_utf8(hash).ok()?.parse().ok()?;
    Some(parts.get_cost())
}

impl Auth {
    /// Returns the hash of a user's password, and the current auth revision, which counts the changes of users and roles.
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

/// Whether the password matches the hash.
pub(crate) fn verify(password: &str, hash: &[u8]) -> bool {
    let has_allowed_cost = cost_of(hash).is_some_and(|cost| cost <= MAX_COST);
    let hash = std::str::from_utf8(hash).unwrap_or_default();
    has_allowed_cost && bcrypt::verify(password, hash).unwrap_or(false)
}
