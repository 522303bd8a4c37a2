//! The verifier of servers' certificate chains. It runs the checks of [`super::chain`], and then checks the server's identity.

use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::{
    DigitallySignedStruct, Error as TlsError, RootCertStore, SignatureScheme,
};
use webpki::KeyUsage;

use super::chain::{Verdict, run_standard_check};
use super::{Authorities, algorithms, verify_signatures};

/// Verifies servers.
#[derive(Debug)]
pub struct ServerVerifier {
    authorities: Authorities,
    identity: Identity,
}

/// What a server's certificate must identify.
#[derive(Debug)]
enum Identity {
    /// The host that was dialled.
    HostName,
    /// A node of the cluster. A node may move to another host, so no host name is checked. [`crate::credentials::check_identity`]
    /// checks the URI in its certificate instead.
    ///
    /// Every node is also a client, so its certificate must pass the enclosed client verifier too, which has the revocation lists.
    Node(Arc<dyn ClientCertVerifier>),
}

impl ServerVerifier {
    /// Returns a verifier that accepts a certificate from these CAs if it is valid for the dialled host.
    pub fn of_hosts(authorities: Authorities) -> Self {
        Self {
            authorities,
            identity: Identity::HostName,
        }
    }

    /// Returns a verifier for connections to other nodes: see [`Identity::Node`].
    pub(crate) fn of_nodes(
        roots: Arc<RootCertStore>,
        as_client: Arc<dyn ClientCertVerifier>,
    ) -> Self {
        Self {
            authorities: Authorities::unconstrained(roots), // `as_client` enforces path lengths and revocations
            identity: Identity::Node(as_client),
        }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        // This parser rejects an X.509 version 1 leaf, which only the verifier of clients accepts.
        let (parsed, authorities) = (ParsedCertificate::try_from(leaf)?, &self.authorities);
        let (roots, supported) = (&authorities.roots, algorithms().all);
        let standard = || {
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, supported)
        };
        // The standard check is that of `rustls`. The extended check adds what it lacks: support for a leaf that is marked as a CA,
        // and a trusted CA's path length constraint and revocation.
        if let Verdict::NeedsExtendedCheck(leaf) =
            run_standard_check(standard, leaf, intermediates, authorities)?
        {
            let no_revocation_lists = &[];
            leaf.run_extended_check(
                intermediates,
                authorities,
                no_revocation_lists,
                KeyUsage::server_auth(),
                now,
            )?;
        }
        match &self.identity {
            Identity::HostName => verify_server_name(&parsed, name)?,
            Identity::Node(as_client) => {
                as_client.verify_client_cert(leaf, intermediates, now)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}
