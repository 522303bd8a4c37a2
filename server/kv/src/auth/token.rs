//! Signed tokens, which identify a user after a login. Every member of the group can verify them.
//!
//! ```text
//! token = user . auth revision . expiry . HMAC-SHA-256 of the preceding text
//! ```
//! The user and the HMAC are in URL-safe base64, and the numbers are decimal.
//! The *auth revision* counts the changes of the group's users and roles. A token carries the auth revision of its login.
//!
//! The signing key is created when authentication is enabled, and is part of the group's state. A token is therefore valid on
//! every node and after a restart. It becomes invalid when it expires, when its user gets a new password or is deleted, and when
//! authentication is disabled, because enabling it again creates a new key.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use super::{Auth, AuthRefusal, Caller};
use crate::clock;

/// The default lifetime of a token, measured from the login. This differs from etcd, where a token expires five minutes after its
/// last use. A busy client of etcd therefore never needs a new token, while here every client needs one each day.
pub const TOKEN_LIFE: Duration = Duration::from_hours(24);

/// The placeholder for the signing key of a group whose members have each restored the same backup. No token is valid under it. It
/// stays until a log entry sets a real key.
///
/// A restore cannot create the real key. Random keys would differ between the members, and a key derived from the backup would let
/// any reader of that file sign tokens.
pub const BLANK_TOKEN_KEY: [u8; 32] = [0; 32];

/// The credentials that identify the sender of a request.
#[derive(Clone, Default)]
pub enum Credentials {
    /// The request is anonymous.
    #[default]
    None,
    /// A token that has not been verified yet.
    Token(String),
    /// The common name of a verified client certificate.
    CommonName(String),
}

/// The secret key that signs and verifies tokens.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct TokenKey(pub [u8; 32]);

impl fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenKey")
    }
}

impl TokenKey {
    fn hmac(&self, text: &str) -> Hmac<Sha256> {
        let hmac = Hmac::<Sha256>::new_from_slice(&self.0);
        hmac.expect("a key of any length will do")
            .chain_update(text)
    }

    /// Returns the token for a text: that text, a dot and the signature.
    fn sign(&self, text: &str) -> String {
        let signature = self.hmac(text).finalize().into_bytes();
        format!("{text}.{}", BASE64.encode(signature))
    }

    /// Verifies a token's signature in constant time, and returns the signed text. The placeholder key rejects every token.
    pub fn verify<'a>(&self, token: &'a str) -> Option<&'a str> {
        let (text, signature) = token.rsplit_once('.')?;
        let signature = BASE64.decode(signature).ok()?;
        self.hmac(text).verify_slice(&signature).ok()?;
        (self.0 != BLANK_TOKEN_KEY).then_some(text)
    }
}

impl Auth {
    /// Whether the token key is the placeholder [`BLANK_TOKEN_KEY`].
    pub fn has_blank_key(&self) -> bool {
        self.key == Some(TokenKey(BLANK_TOKEN_KEY))
    }

    /// Returns the key that signs the group's tokens, or `None` while authentication is disabled.
    pub(crate) fn token_key(&self) -> Option<TokenKey> {
        self.key.clone()
    }

    /// Issues a token to a user whose password was verified at this auth revision. Its expiry uses [`clock::agreed`], the wall
    /// clock as corrected by a majority of the nodes.
    pub(crate) fn issue_token(
        &self,
        user: &str,
        revision: u64,
        lifetime: Duration,
    ) -> Result<String, AuthRefusal> {
        self.token_until(user, revision, clock::agreed() + lifetime)
    }

    /// Signs a token that is valid until `expiry`, a time since 1970.
    pub(super) fn token_until(
        &self,
        user: &str,
        revision: u64,
        expiry: Duration,
    ) -> Result<String, AuthRefusal> {
        let key = self.key.as_ref().ok_or(AuthRefusal::NotEnabled)?;
        let name = BASE64.encode(user);
        Ok(key.sign(&format!("{name}.{revision}.{}", expiry.as_secs())))
    }

    /// Identifies the sender of a request. While authentication is disabled, the credentials are ignored and the caller is
    /// anonymous.
    pub(crate) fn caller(&self, credentials: &Credentials) -> Result<Caller, AuthRefusal> {
        self.caller_at(credentials, None)
    }

    /// Works like [`Self::caller`], but checks a token's expiry against `time`, if one is given. A client stream, such as a watch, passes
    /// its start time, so that it can outlive its token.
    pub(crate) fn caller_at(
        &self,
        credentials: &Credentials,
        time: Option<SystemTime>,
    ) -> Result<Caller, AuthRefusal> {
        let Some(key) = &self.key else {
            return Ok(Caller::default());
        };
        let user = match credentials {
            Credentials::None => return Ok(Caller::default()),
            Credentials::CommonName(name) => name.clone(),
            Credentials::Token(token) => {
                let user = key
                    .verify(token)
                    .and_then(|text| self.user_of_valid_token(text, time));
                user.ok_or(AuthRefusal::InvalidToken)?
            }
        };
        let revision = self.revision;
        Ok(Caller { user, revision })
    }

    /// Returns the user in a token's signed text, unless the token has expired or is older than the user's password.
    fn user_of_valid_token(&self, text: &str, time: Option<SystemTime>) -> Option<String> {
        let mut parts = text.split('.');
        let name = BASE64.decode(parts.next()?).ok()?;
        let name = String::from_utf8(name).ok()?;
        let revision: u64 = parts.next()?.parse().ok()?;
        let expiry = Duration::from_secs(parts.next()?.parse().ok()?);
        let user = self.users.get(&name)?;
        let is_unexpired = || time.map_or_else(clock::agreed, since_epoch) < expiry;
        (revision >= user.password_revision && is_unexpired()).then_some(name)
    }
}

fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}
