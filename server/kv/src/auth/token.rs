//! How a user is known again: by a token that each member of the group can check.
//!
//! ```text
//! token = user . revision . end . HMAC-SHA-256 of all before        names and hash in URL-safe base64, numbers decimal
//! ```
//! The key is made when users are first asked for, and is part of the group's state. So a token holds on each node, and
//! after a restart. It ends with its time, when the user gets another password or is deleted, and when nobody is asked
//! for a password any more: the next key is another one.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use super::{Auth, AuthRefusal, Caller};
use crate::clock;

/// How long a token holds. In etcd that is five minutes after its last use on the node that gave it: a client that does
/// something all the time never needs another one. Here it needs one a day.
pub const TOKEN_LIFE: Duration = Duration::from_secs(24 * 60 * 60);

/// The key of a group whose members have each restored the same backup. It opens no token, and an entry of the log replaces it.
/// A key that is derived from the backup would let each reader of that file sign tokens.
#[doc(hidden)]
pub const BLANK_TOKEN_KEY: [u8; 32] = [0; 32];

/// What a request carries to tell who sends it.
#[derive(Clone, Default)]
pub enum Credentials {
    /// Nothing.
    #[default]
    None,
    /// A token of this group, or so its sender says.
    Token(String),
    /// The common name of a certificate that was checked.
    CommonName(String),
}

/// The secret by which tokens are made and known.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct TokenKey(pub [u8; 32]);

impl fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenKey")
    }
}

impl TokenKey {
    fn hash(&self, text: &str) -> Hmac<Sha256> {
        let hash = Hmac::<Sha256>::new_from_slice(&self.0);
        hash.expect("a key of any length will do")
            .chain_update(text)
    }

    fn sign(&self, text: &str) -> String {
        let hash = self.hash(text).finalize().into_bytes();
        format!("{text}.{}", BASE64.encode(hash))
    }

    /// What was signed. Takes as long for a hash that is nearly right as for any other.
    pub fn open<'a>(&self, signed: &'a str) -> Option<&'a str> {
        let (text, hash) = signed.rsplit_once('.')?;
        let hash = BASE64.decode(hash).ok()?;
        self.hash(text).verify_slice(&hash).ok()?;
        (self.0 != BLANK_TOKEN_KEY).then_some(text)
    }
}

impl Auth {
    /// See [`BLANK_TOKEN_KEY`].
    #[doc(hidden)]
    pub fn has_blank_key(&self) -> bool {
        self.key == Some(TokenKey(BLANK_TOKEN_KEY))
    }

    /// The key of the group's tokens; `None`: users are not asked for.
    pub(crate) fn token_key(&self) -> Option<TokenKey> {
        self.key.clone()
    }

    /// A token for a user who has given the password that was right at this revision.
    pub(crate) fn issue_token(
        &self,
        user: &str,
        revision: u64,
        lifetime: Duration,
    ) -> Result<String, AuthRefusal> {
        self.token_until(user, revision, clock::agreed() + lifetime)
    }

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

    /// Who sends a request. With auth off that is nobody, whatever it carries; it costs nothing.
    pub(crate) fn caller(&self, from: &Credentials) -> Result<Caller, AuthRefusal> {
        self.caller_at(from, None)
    }

    /// The same, with the expiry of a token judged at another time than the present.
    pub(crate) fn caller_at(
        &self,
        from: &Credentials,
        time: Option<SystemTime>,
    ) -> Result<Caller, AuthRefusal> {
        let Some(key) = &self.key else {
            return Ok(Caller::default());
        };
        let user = match from {
            Credentials::None => return Ok(Caller::default()),
            Credentials::CommonName(name) => name.clone(),
            Credentials::Token(token) => {
                let user = key.open(token).and_then(|text| self.user_of(text, time));
                user.ok_or(AuthRefusal::InvalidToken)?
            }
        };
        let revision = self.revision;
        Ok(Caller { user, revision })
    }

    fn user_of(&self, text: &str, time: Option<SystemTime>) -> Option<String> {
        let mut parts = text.split('.');
        let name = BASE64.decode(parts.next()?).ok()?;
        let name = String::from_utf8(name).ok()?;
        let revision: u64 = parts.next()?.parse().ok()?;
        let expiry = Duration::from_secs(parts.next()?.parse().ok()?);
        let user = self.users.get(&name)?;
        (revision >= user.since && time.map_or_else(clock::agreed, since_epoch) < expiry)
            .then_some(name)
    }
}

fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}
