//! Tracks the identity of the client on one connection. The request dispatcher attaches that identity to each request.
//!
//! A stream is authorized only when it opens, so the whole connection is closed when its client loses a right.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, header};
use parking_lot::Mutex;
use tonic::Status;

use super::certificate::{ClientCertificate, ClientNames};
use super::{Access, SharedAccess, token_hash, unidentified_error};
use crate::methods::is_grpc;

/// How long a connection may stay unidentified on a node with access rules.
const ANONYMOUS_TIMEOUT: Duration = Duration::from_secs(10);

/// The credentials that the client of one connection has presented.
pub(crate) struct Principal {
    /// The node's access rules, or `None` if every client has all rights.
    access: Option<SharedAccess>,
    certificate: Option<ClientCertificate>,
    /// The hashes of the valid tokens that the client has presented on this connection.
    token_hashes: Mutex<BTreeSet<[u8; 32]>>,
}

impl Principal {
    pub fn new(access: Option<SharedAccess>, certificate: Option<ClientCertificate>) -> Arc<Self> {
        Arc::new(Self {
            access,
            certificate,
            token_hashes: Mutex::default(),
        })
    }

    /// Attaches the client's identity to a request: the client name that belongs to its bearer token, or else the connection's certificate.
    ///
    /// An unknown token stays in the request, because it may belong to a group's etcd `Auth`. If the node has access rules, an
    /// anonymous gRPC call is refused here, before its message is read.
    pub fn identify<B>(&self, request: &mut Request<B>) -> Result<(), Status> {
        let Some(access) = self.access.as_ref().map(SharedAccess::borrow) else {
            return Ok(());
        };
        let hash = request
            .headers()
            .get(header::AUTHORIZATION)
            .and_then(|value| value.as_bytes().strip_prefix(b"Bearer "))
            .map(token_hash);
        // An identity is always a `ClientCertificate`. A known token maps to a placeholder certificate with its client's name.
        let token_identity = hash.and_then(|hash| access.tokens.get(&hash));
        if token_identity.is_some() {
            request.headers_mut().remove(header::AUTHORIZATION);
            self.token_hashes.lock().extend(hash);
        }
        match token_identity.or(self.certificate.as_ref()) {
            Some(identity) => drop(request.extensions_mut().insert(identity.clone())),
            None if is_grpc(request) => return Err(unidentified_error()),
            // The request stays anonymous. Its handler decides whether that suffices.
            None => {}
        }
        Ok(())
    }

    /// Returns a future that completes when the client loses a right, or stays anonymous for too long.
    ///
    /// Call this before the connection's first request.
    pub fn access_lost(self: Arc<Self>) -> impl Future<Output = ()> {
        let subscription = self
            .access
            .as_ref()
            .map(|access| (access.subscribe(), Arc::clone(&access.borrow())));
        async move {
            let Some((mut reloads, mut old)) = subscription else {
                return std::future::pending().await;
            };
            loop {
                let is_anonymous =
                    || self.certificate.is_none() && self.token_hashes.lock().is_empty();
                tokio::select! {
                    // New rules are compared with the old ones below.
                    _ = reloads.changed() => {}
                    // `is_anonymous` is called again after the sleep, because the client may present a token meanwhile.
                    () = tokio::time::sleep(ANONYMOUS_TIMEOUT), if is_anonymous() => if is_anonymous() { return },
                }
                let new = Arc::clone(&reloads.borrow_and_update());
                if self.loses_access(&old, &new) {
                    return;
                }
                old = new;
            }
        }
    }

    /// Returns whether the new rules remove or rename one of the client's tokens, lower its role, or end its access to keys.
    fn loses_access(&self, old: &Access, new: &Access) -> bool {
        let has_fewer_rights = |names: &ClientNames| {
            let name = names.common.as_deref();
            new.role(name) < old.role(name)
                || (old.check_keys(names).is_ok() && new.check_keys(names).is_err())
        };
        let token_loses_access = |hash: &[u8; 32]| {
            let old_names = old.tokens.get(hash).and_then(ClientCertificate::names);
            let Some(new_names) = new.tokens.get(hash).and_then(ClientCertificate::names) else {
                return true; // the token was removed
            };
            let is_renamed = old_names.is_some_and(|old_names| old_names != new_names);
            is_renamed || has_fewer_rights(new_names)
        };
        let certificate_names = self.certificate.as_ref().and_then(ClientCertificate::names);
        self.token_hashes.lock().iter().any(token_loses_access)
            || certificate_names.is_some_and(has_fewer_rights)
    }
}
