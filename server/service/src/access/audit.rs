//! Writes the audit log's entries about refused requests, and names a request's client for that log. The request dispatcher and the
//! API's permission checks call it.

use std::net::SocketAddr;
use std::sync::LazyLock;

use multiraft_transport::throttle::Throttle;
use tonic::Extensions;

use super::certificate::{ClientCertificate, ClientNames};

/// Writes an audit entry for a request that was refused because its client lacks an identity or a role.
///
/// At most one entry is written per second. It includes the number of refusals since the previous entry.
pub(crate) fn audit_refusal(path: &str, extensions: &Extensions) {
    static REFUSALS: LazyLock<Throttle> = LazyLock::new(Throttle::default);
    // `pass` counts this refusal, and returns the count if an entry may be written now.
    if let Some(refusals) = REFUSALS.pass() {
        let method = path.rsplit('/').next().unwrap_or_default();
        // The client chooses the path, so only its start is logged.
        let call: String = method.chars().take(64).collect();
        let (client, from) = caller(extensions);
        tracing::info!(target: "audit", call, outcome = "refused", client, from, refusals);
    }
}

/// Returns the name and the address of a request's client.
///
/// The name is the common name in the client's certificate. A certificate without a common name gives `tenant-ID` if it belongs to
/// a tenant, which is the owner of one group.
pub(crate) fn caller(extensions: &Extensions) -> (Option<String>, Option<String>) {
    let names = ClientNames::of(extensions).ok().flatten();
    let from = extensions.get::<SocketAddr>().map(ToString::to_string);
    let tenant_claim = extensions.get().and_then(ClientCertificate::tenant);
    let tenant_name = || tenant_claim.map(|tenant_claim| format!("tenant-{}", tenant_claim.tenant));
    (
        names
            .and_then(|names| names.common.clone())
            .or_else(tenant_name),
        from,
    )
}
