//! Checks peer certificates by host name, as etcd does, instead of by node id.
//!
//! The operator may restrict the accepted certificates with two optional *allow lists*, of common names and of hosts ([`HostCheck`]).
//! Each end of a connection checks the certificate of the other end:
//!
//! | End | Check in addition to the CA and its revocation list |
//! |---|---|
//! | Dialler (the end that connects) | The certificate passes the allow lists, and is valid for the dialled host. |
//! | Acceptor | The certificate passes the allow lists. If it has subject alternative names, one matches the dialler's IP address. |
//!
//! These checks do not bind a certificate to a node id, so any peer that passes them can impersonate any node.

use std::net::IpAddr;
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    DigitallySignedStruct, DistinguishedName, Error as TlsError, SignatureScheme,
};
use x509_parser::prelude::{AttributeTypeAndValue, FromDer, GeneralName, X509Certificate};

use crate::certificates::CertificateFiles;
use crate::error::Error;
use crate::verifier::{algorithms, verify_signatures};

/// The identity that a peer's certificate must contain.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum PeerCheck {
    /// The certificate must name the peer's node id ([`crate::credentials`]).
    #[default]
    Node,
    /// The certificate must name the peer's host.
    Host(HostCheck),
    /// Any certificate is accepted, and TLS only encrypts.
    Nothing,
}

/// The options for checking a peer's certificate by host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostCheck {
    /// Whether to skip the check that the certificate names the dialler's IP address.
    pub skips_address: bool,
    /// The allowed common names. An empty list allows all.
    pub common_names: Vec<String>,
    /// The certificate must be valid for one of these hosts. An empty list allows all.
    pub hosts: Vec<String>,
    /// The certificate files that this node presents when it dials, if they differ from those for accepted connections.
    #[doc(hidden)]
    pub dialling: Option<Box<CertificateFiles>>,
}

impl HostCheck {
    /// Returns whether an allow list is set, that is, whether `common_names` or `hosts` is not empty.
    #[doc(hidden)]
    pub fn filters(&self) -> bool {
        !(self.common_names.is_empty() && self.hosts.is_empty())
    }

    /// Returns whether a certificate passes both allow lists.
    #[doc(hidden)]
    pub fn allows(&self, certificate: &CertificateDer<'_>) -> bool {
        !self.filters() || self.check_allow_lists(certificate).is_ok()
    }

    /// Checks a certificate against the allow lists, and returns its names. The dialler runs this check too, because it also receives
    /// messages on the connection.
    ///
    /// `leaf` is the peer's own certificate, the first of its chain.
    fn check_allow_lists(&self, leaf: &CertificateDer<'_>) -> Result<Names, Error> {
        let names = Names::of(leaf).ok_or(Error::Refused("its certificate cannot be read"))?;
        if !self.common_names.is_empty() && !self.common_names.contains(&names.common_name) {
            return Err(Error::Host {
                expected: self.common_names.join(" or "),
                found: format!("{:?}", names.common_name),
            });
        }
        if !self.hosts.is_empty() && !self.hosts.iter().any(|host| is_valid_for(leaf, host)) {
            return Err(host_mismatch(leaf, &self.hosts.join(" or ")));
        }
        Ok(names)
    }
}

impl PeerCheck {
    /// Runs the dialler's check on the certificate of the peer at `host`.
    pub(crate) fn check_dialled(
        &self,
        chain: &[CertificateDer<'_>],
        host: &str,
    ) -> Result<(), Error> {
        match (self, chain.first()) {
            (Self::Host(_), Some(leaf)) if !is_valid_for(leaf, host) => {
                Err(host_mismatch(leaf, host))
            }
            (Self::Host(check), Some(leaf)) => check.check_allow_lists(leaf).map(drop),
            _ => Ok(()),
        }
    }

    /// Runs the acceptor's check on the certificate of a peer that has dialled from the address `from`.
    pub(crate) async fn check_accepted(
        &self,
        chain: &[CertificateDer<'_>],
        from: IpAddr,
    ) -> Result<(), Error> {
        let (Self::Host(check), Some(leaf)) = (self, chain.first()) else {
            return Ok(());
        };
        let names = check.check_allow_lists(leaf)?;
        let from = from.to_canonical();
        if check.skips_address || names.includes_address(from).await {
            Ok(())
        } else {
            Err(host_mismatch(leaf, &from.to_string()))
        }
    }
}

/// Whether the certificate is valid for this host name or IP address.
fn is_valid_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let certificate_and_name = ParsedCertificate::try_from(certificate)
        .ok()
        .zip(ServerName::try_from(host).ok());
    certificate_and_name.is_some_and(|(parsed, name)| verify_server_name(&parsed, &name).is_ok())
}

/// Returns the error for a certificate that is not valid for `expected`. It lists the certificate's alternative names.
fn host_mismatch(certificate: &[u8], expected: &str) -> Error {
    let names = Names::of(certificate).unwrap_or_default();
    let addresses = names.addresses.iter().map(ToString::to_string);
    let all: Vec<_> = names.dns_hosts.into_iter().chain(addresses).collect();
    Error::Host {
        expected: expected.to_owned(),
        found: format!("[{}]", all.join(", ").escape_debug()),
    }
}

/// A certificate's common name, and its subject alternative names.
#[derive(Default)]
struct Names {
    common_name: String,
    /// The alternative names that are DNS names.
    dns_hosts: Vec<String>,
    /// The alternative names that are IP addresses.
    addresses: Vec<IpAddr>,
}

impl Names {
    fn of(certificate: &[u8]) -> Option<Self> {
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
        let common = parsed.subject().iter_common_name().last();
        let common = common.map(AttributeTypeAndValue::as_str).transpose().ok()?;
        let mut names = Self {
            common_name: common.unwrap_or_default().to_owned(),
            ..Self::default()
        };
        let alternatives = parsed.subject_alternative_name().ok()?;
        for name in alternatives.iter().flat_map(|all| &all.value.general_names) {
            match *name {
                GeneralName::DNSName(host) => names.dns_hosts.push(host.to_owned()),
                GeneralName::IPAddress(bytes) => {
                    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                    let address = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
                    names.addresses.push(address.ok()?.to_canonical());
                }
                _ => {}
            }
        }
        Some(names)
    }

    /// Whether `address` is among the alternative names, or a DNS name resolves to it. A wildcard name is matched by reverse DNS
    /// lookup. A certificate without alternative names matches any address.
    async fn includes_address(&self, address: IpAddr) -> bool {
        let has_no_alternative_names = self.addresses.is_empty() && self.dns_hosts.is_empty();
        if has_no_alternative_names || self.addresses.contains(&address) {
            return true;
        }
        for host in &self.dns_hosts {
            let is_match = if let Some(domain) = host.strip_prefix('*') {
                let name = tokio::task::spawn_blocking(move || dns_lookup::lookup_addr(&address));
                matches!(name.await, Ok(Ok(name)) if name.trim_end_matches('.').ends_with(domain))
            } else {
                let found = tokio::net::lookup_host((host.as_str(), 0)).await;
                found.is_ok_and(|mut all| all.any(|one| one.ip().to_canonical() == address))
            };
            if is_match {
                return true;
            }
        }
        false
    }
}

/// The verifier of [`PeerCheck::Nothing`]. A peer still proves that it has the key of its certificate.
#[derive(Debug)]
pub(crate) struct AnyCertificate;

impl AnyCertificate {
    pub fn verifiers() -> (Arc<dyn ClientCertVerifier>, Arc<dyn ServerCertVerifier>) {
        (Arc::new(Self), Arc::new(Self))
    }
}

impl ClientCertVerifier for AnyCertificate {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, TlsError> {
        Ok(ClientCertVerified::assertion())
    }

    verify_signatures!();
}

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn both_ends_ask_for_an_allowed_name() {
        let made =
            rcgen::generate_simple_self_signed(["127.0.0.1".to_owned(), "one.test".to_owned()])
                .expect("it is made");
        let chain = [made.cert.der().clone()];
        let cn = Names::of(&chain[0]).expect("it is read").common_name;
        let list = |name: Option<&str>| name.map(str::to_owned).into_iter().collect();
        for (common_name, host, is_allowed) in [
            (None, None, true),
            (Some(&*cn), Some("one.test"), true),
            (Some("other"), None, false),
            (None, Some("two.test"), false),
        ] {
            let check = PeerCheck::Host(HostCheck {
                dialling: None,
                skips_address: false,
                common_names: list(common_name),
                hosts: list(host),
            });
            let accepted = check.check_accepted(&chain, [127, 0, 0, 1].into()).await;
            let dialled = check.check_dialled(&chain, "127.0.0.1");
            assert_eq!(
                [accepted.is_ok(), dialled.is_ok()],
                [is_allowed; 2],
                "{check:?}"
            );
            assert!(check.check_dialled(&chain, "127.0.0.2").is_err());
        }
    }
}
