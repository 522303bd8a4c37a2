//! Authentication, roles and audit logging for the node. Permissions on keys are checked by each group's etcd `Auth` instead.

mod audit;
pub mod certificate;
pub(crate) mod chain;
mod principal;
pub mod tenant_authority;
pub mod tls;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use multiraft_transport::PemFile;
use multiraft_transport::certificates::CertificateError;
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use tonic::Status;

pub(crate) use self::audit::{audit_refusal, caller};
use self::certificate::{ClientCertificate, ClientNames};
pub(crate) use self::principal::Principal;
use crate::config::{Config, Role, Roles, decode_text};

/// Minimum length of a bearer token. A shorter token could be guessed.
const MIN_TOKEN_BYTES: usize = 24;

/// The current access rules. A reload of the configuration replaces them.
pub type SharedAccess = watch::Sender<Arc<Access>>;

/// The node's access rules: the known client names, and the rights of each. With such rules, every call needs a certificate or a token.
pub struct Access {
    /// Whether the node has a client CA. Its listeners depend on that, so a reload cannot change it.
    pub has_authority: bool,
    /// The role on this node of each client name.
    roles: Roles,
    /// The names that may access the keys of all groups. `*` stands for every certificate that has no role.
    clients: Vec<String>,
    /// The client of each bearer token, by the token's SHA-256 hash. Each client is a placeholder certificate with the client's name.
    /// Hashing keeps the lookup time from revealing anything about a token.
    tokens: BTreeMap<[u8; 32], ClientCertificate>,
}

impl Access {
    /// Loads the rules. Returns `None` if the node has neither a client CA nor tokens, so that every client has all rights.
    pub fn load(config: &Config) -> Result<Option<Self>, CertificateError> {
        let has_authority = config
            .tls
            .as_ref()
            .is_some_and(|tls| tls.authority.is_some());
        let tokens = config.token_file.as_deref().map(read_tokens).transpose()?;
        Ok((has_authority || tokens.is_some()).then(|| Self {
            has_authority,
            roles: config.roles.clone(),
            clients: config.clients.clone(),
            tokens: tokens.unwrap_or_default(),
        }))
    }

    /// Returns the role that is assigned to a client name, if any. A role permits administrative calls to the node.
    pub(crate) fn role(&self, name: Option<&str>) -> Option<Role> {
        self.roles.get(name?).copied()
    }

    /// Checks that a client may access the keys of all groups. Call this only for a client whose certificate names no group.
    pub(crate) fn check_keys(&self, names: &ClientNames) -> Result<(), Status> {
        let name = names.common.as_deref();
        let is_listed = |name: &str| self.clients.iter().any(|client| client == name);
        match self.role(name) {
            // Access is granted to an operator, to a listed name, and through `*` to a certificate (not a token) without a role.
            Some(Role::Operate) => Ok(()),
            _ if name.is_some_and(is_listed) => Ok(()),
            None if is_listed("*") && !names.is_token => Ok(()),
            Some(Role::Read | Role::Write) | None => Err(Status::permission_denied(
                "the client's name opens no group: a certificate for a group's host name opens that one, and `serve --client NAME` all",
            )),
        }
    }
}

/// Returns the error for an unidentified client.
pub(crate) fn unidentified_error() -> Status {
    Status::unauthenticated(
        "the client has shown neither a certificate nor a token that this node knows",
    )
}

fn token_hash(token: &[u8]) -> [u8; 32] {
    Sha256::digest(token).into()
}

/// Reads the token file. An error gives the line number but never quotes the line, which may contain a secret.
fn read_tokens(path: &Path) -> Result<BTreeMap<[u8; 32], ClientCertificate>, CertificateError> {
    let file = PemFile {
        name: "--token-file",
        path: path.to_owned(),
    };
    let mut tokens = BTreeMap::new();
    let bytes = file.read()?;
    let text = decode_text(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into_owned());
    for (line, number) in text.lines().zip(1..) {
        let is_valid = match line.split_whitespace().collect::<Vec<_>>()[..] {
            // Blank lines and comments are skipped. Each token may appear only once.
            [] => true,
            [first, ..] if first.starts_with('#') => true,
            [name, token] if token.len() >= MIN_TOKEN_BYTES => tokens
                .insert(token_hash(token.as_bytes()), ClientCertificate::named(name))
                .is_none(),
            _ => false,
        };
        if !is_valid {
            return Err(file.unusable(format!(
                "line {number}: write NAME TOKEN, with a token of its own of {MIN_TOKEN_BYTES} characters or more (`openssl rand -hex 16`)"
            )));
        }
    }
    Ok(tokens)
}
