//! Builds the request head with which this node forwards a client's call to another node.
//!
//! The receiver has no connection to the client, so extra headers carry what it would have learnt from one: the client's
//! certificates and address, and the host name and port that it has dialled. These headers are trusted only on a tunnel, which is an
//! HTTP/2 connection between two nodes. If a client sets these headers itself, its values are not passed on.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Request, Uri, header};
use multiraft_server_client::{GROUP_METADATA, GroupRef};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tonic::Status;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::groups::gate::NEEDS_LEADER;
use crate::groups::route::{Authority, DedicatedPort};
use crate::groups::sole_tenant::ForSoleTenant;
use crate::methods::is_group_page;

/// The headers in which clients send tokens.
const TOKEN_HEADERS: [&str; 2] = ["authorization", "token"];
/// One certificate of the client's chain, as DER.
pub(super) const CERTIFICATE: &str = "multiraft-certificate-bin";
/// The client's address.
const CLIENT: &str = "multiraft-client";
/// The host name that the client has used.
pub(super) const AUTHORITY: &str = "multiraft-authority";
/// The id of the sender's directory (the cluster's metadata group). A receiver that belongs to another directory declines the call.
pub(super) const DIRECTORY: &str = "multiraft-directory";
/// The group's dedicated port, if the client has connected to it.
pub(super) const DEDICATED_PORT: &str = "multiraft-own-port";
/// Present if the client has selected no group, and the sender has chosen the only tenant that it knows.
pub(super) const SOLE_TENANT: &str = "multiraft-sole-tenant";

/// The overhead of a header, in addition to its name and value (RFC 9113 §6.5.2).
const FIELD_OVERHEAD_BYTES: usize = 32;
/// An allowance for the pseudo-headers, and for the headers that are added as a call is sent.
const EXTRA_HEAD_BYTES: usize = 512;

/// The parts of a client's identity that are not in its request's headers.
pub(crate) struct Credentials {
    /// The client's certificate chain.
    pub chain: Arc<[CertificateDer<'static>]>,
    /// The original `authorization` header. It is saved here, because authentication removes it from the request if it contains one
    /// of this node's tokens.
    pub bearer: Option<HeaderValue>,
    /// The client's address.
    pub from: SocketAddr,
}

impl Credentials {
    /// Builds the headers of a forwarded call. Of the client's own headers, only those listed below are kept.
    pub(super) fn headers(
        &self,
        head: &Parts,
        group: Option<&GroupRef>,
    ) -> Result<HeaderMap, Status> {
        // The capacity is enough for the usual number of headers.
        let mut headers = HeaderMap::with_capacity(12);
        for name in [
            "content-type",
            "grpc-timeout",
            "grpc-encoding",
            NEEDS_LEADER, // etcd's request to fail at once if the group has no leader
        ] {
            if let Some(value) = head.headers.get(name) {
                headers.insert(name, value.clone());
            }
        }
        let tokens = [self.bearer.as_ref(), head.headers.get("token")];
        for (name, value) in TOKEN_HEADERS.into_iter().zip(tokens) {
            if let Some(mut value) = value.cloned() {
                value.set_sensitive(true); // clients share the tunnel's HPACK table, which must not hold their secrets
                headers.insert(name, value);
            }
        }
        let authority = head.extensions.get().map(|Authority(name)| name.clone());
        let dedicated_port = head
            .extensions
            .get()
            .map(|DedicatedPort(_, port)| port.to_string());
        let sole_tenant_flag = head.extensions.get().map(|ForSoleTenant| "1".to_owned());
        for (name, text) in [
            (GROUP_METADATA, group.map(ToString::to_string)),
            (CLIENT, Some(self.from.to_string())),
            (AUTHORITY, authority),
            (SOLE_TENANT, sole_tenant_flag),
            (DEDICATED_PORT, dedicated_port),
        ] {
            if let Some(text) = text {
                let value = text.try_into();
                headers.insert(
                    name,
                    value.map_err(|_| Status::invalid_argument(format!("{name} is not text")))?,
                );
            }
        }
        let mut metadata = MetadataMap::from_headers(headers);
        for certificate in self.chain.iter() {
            metadata.append_bin(CERTIFICATE, MetadataValue::from_bytes(certificate));
        }
        Ok(metadata.into_headers())
    }
}

/// Returns an upper bound for the size of a request head, as its receiver counts it.
pub(super) fn head_bytes(head: &Parts) -> usize {
    let fields = head
        .headers
        .iter()
        .map(|(name, value)| FIELD_OVERHEAD_BYTES + name.as_str().len() + value.len());
    let path = head
        .uri
        .path_and_query()
        .map_or(0, |path| path.as_str().len());
    EXTRA_HEAD_BYTES + path + fields.sum::<usize>()
}

pub(super) fn has_token(headers: &HeaderMap) -> bool {
    TOKEN_HEADERS.iter().any(|name| headers.contains_key(*name))
}

/// Returns the address of a forwarded call's client.
pub(crate) fn client_address(headers: &HeaderMap) -> Option<SocketAddr> {
    headers.get(CLIENT)?.to_str().ok()?.parse().ok()
}

/// Builds the request head of a forwarded call. For a health or metrics page, the group goes into the query string.
pub(super) fn outgoing_head(
    head: &Parts,
    mut headers: HeaderMap,
    group: Option<&GroupRef>,
) -> Result<Parts, Status> {
    let path = head.uri.path();
    // The tunnel determines the destination, so the authority is a placeholder.
    let uri = Uri::builder().scheme("http").authority("peer");
    let uri = match group.filter(|_| is_group_page(path)) {
        Some(group) => {
            headers.remove(header::CONTENT_TYPE);
            let query = head.uri.query().unwrap_or_default();
            uri.path_and_query(format!("{path}?group={group}&{query}"))
        }
        None => uri.path_and_query(path),
    };
    let (mut outgoing, ()) = Request::new(()).into_parts();
    outgoing.uri = uri
        .build()
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    outgoing.method = head.method.clone();
    outgoing.headers = headers;
    Ok(outgoing)
}
