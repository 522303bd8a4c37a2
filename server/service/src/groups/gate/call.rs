//! Resolves a call's group and credentials once, and caches them in the request. The metrics, the routing and the handler share
//! the result.
//!
//! The methods belong to the `Gate`, through which every request of the etcd API reaches its group.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use multiraft_engine::types::GroupId;
use multiraft_kv::Credentials;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Status};

use super::Gate;
use crate::access::audit_refusal;
use crate::groups::Backend;

/// The parts of a call's choice of its group that may stop being true while the call runs. A choice by id has none.
#[derive(Debug, Clone, Default)]
pub(crate) struct Selection {
    /// The name by which the call has selected the group.
    pub name: Option<Arc<str>>,
    /// The group's dedicated port at which the call has arrived, or 0.
    pub port: u32,
    /// Whether the call has selected no group, and has got the only tenant that the node knows.
    pub is_sole_tenant: bool,
}

/// The group and the credentials of a call. A request carries this in its extensions, within an `Arc`.
pub(crate) struct ResolvedCall {
    pub group: GroupId,
    pub selection: Selection,
    pub credentials: Credentials,
    is_expired: AtomicBool,
}

impl ResolvedCall {
    /// Invalidates this result, so that the next lookup resolves the call again. The code that dispatches calls to their
    /// handlers does so once a call has to wait.
    ///
    /// Without the invalidation:
    /// 1. a client sends its headers, and its call is resolved;
    /// 2. the name moves to another group, or the client loses its access;
    /// 3. the request's message arrives a minute later, and is admitted to the old group.
    pub fn expire(&self) {
        self.is_expired.store(true, Relaxed);
    }
}

impl<B: Backend> Gate<B> {
    /// Returns the [`ResolvedCall`] in a request's extensions. Resolves the request if that value is missing or has expired.
    ///
    /// `on_refusal` is called if the node's access rules deny the client any access to keys.
    pub(crate) fn resolve(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
        on_refusal: impl FnOnce(),
    ) -> Result<Arc<ResolvedCall>, Status> {
        let cached = extensions.get::<Arc<ResolvedCall>>();
        if let Some(call) = cached.filter(|call| !call.is_expired.load(Relaxed)) {
            return Ok(Arc::clone(call));
        }
        let (group, selection) = self.authorise_group(metadata, extensions, on_refusal)?;
        Ok(Arc::new(ResolvedCall {
            group,
            selection,
            credentials: self.credentials(metadata, extensions)?,
            is_expired: AtomicBool::new(false),
        }))
    }

    /// Works like [`Self::resolve`], and writes a refusal to the audit log. Request handlers use this method.
    pub(super) fn call<T>(&self, request: &Request<T>) -> Result<Arc<ResolvedCall>, Status> {
        let extensions = request.extensions();
        self.resolve(request.metadata(), extensions, || {
            audit_refusal("keys", extensions);
        })
    }
}
