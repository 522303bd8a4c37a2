//! Reads a client's identity from its TLS certificate. The node's access checks use the result for each request.
//!
//! A tenant is the owner of one group. The directory, which holds the cluster's metadata, gives each tenant an id and a
//! generation number that rises when the tenant's credentials are rotated.

use std::sync::Arc;
use std::time::Duration;

use tonic::{Extensions, Status};
use x509_parser::error::X509Error;
use x509_parser::prelude::{AttributeTypeAndValue, FromDer, GeneralName, X509Certificate};

use super::tenant_authority::issuing_tenant;

/// The URI name that restricts a certificate to one group. One of the certificate's host names must select that group, or the node
/// refuses the certificate.
pub const TENANT_URI: &str = "multiraft://tenant";

/// Returns the URI that names a tenant and a generation of its credentials: `multiraft://DIRECTORY/tenant/ID/GENERATION`.
///
/// A directory never reuses a tenant's id. Different directories assign the same ids, so the URI includes the directory's id.
pub fn tenant_uri(directory_id: u64, tenant_id: u32, generation: u32) -> String {
    format!("multiraft://{directory_id}/tenant/{tenant_id}/{generation}")
}

/// The tenant that a certificate claims, through a [`tenant_uri`] or through the key identifier of the tenant's own CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TenantClaim {
    pub directory_id: u64,
    pub tenant: u32,
    pub generation: u32,
}

impl TenantClaim {
    /// Parses a tenant URI. Returns `None` for an unrelated URI, and an error for a malformed tenant URI, which
    /// must not be ignored.
    fn parse(uri: &str) -> Option<Result<Self, X509Error>> {
        let (directory_id, rest) = uri.strip_prefix("multiraft://")?.split_once("/tenant/")?;
        let claim = rest.split_once('/').and_then(|(tenant, generation)| {
            Some(Self {
                directory_id: directory_id.parse().ok()?,
                tenant: tenant.parse().ok()?,
                generation: generation.parse().ok()?,
            })
        });
        Some(claim.ok_or(X509Error::InvalidExtensions))
    }
}

/// Returns the expiry time of a DER certificate, in seconds since 1970.
pub fn expiry(certificate: &[u8]) -> Option<i64> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    Some(certificate.validity().not_after.timestamp())
}

/// The names in a client's certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientNames {
    /// The common name: the user, for etcd's authorization.
    pub common: Option<String>,
    /// The host names.
    pub hosts: Vec<String>,
    /// Whether the certificate is restricted to one group, by [`TENANT_URI`] or because a tenant's own CA issued it.
    pub is_tenant: bool,
    /// Whether the common name comes from a bearer token instead of a certificate.
    pub is_token: bool,
}

/// A client's parsed certificate. It is parsed once per connection, and added to the extensions of each request.
#[derive(Debug, Clone)]
pub struct ClientCertificate(
    /// The names, or the error that prevented their parsing.
    Arc<Result<ClientNames, X509Error>>,
    /// The expiry time, in seconds since 1970.
    Option<i64>,
    /// The tenant that the certificate claims, if any.
    Option<TenantInfo>,
);

/// The tenant information in a certificate.
#[derive(Debug, Clone)]
struct TenantInfo {
    claim: TenantClaim,
    /// The common name, if the tenant's own CA has issued the certificate. This name is kept out of [`ClientNames`], because the
    /// names there grant rights on the node, and a tenant could choose any name.
    user: Option<Arc<String>>,
}

impl ClientCertificate {
    /// Parses a DER certificate.
    pub fn read(certificate: &[u8]) -> Self {
        let mut tenant = None;
        let names = ClientNames::parse_with_tenant(certificate, &mut tenant);
        Self(Arc::new(names), expiry(certificate), tenant)
    }

    /// Returns the tenant that the certificate claims.
    pub(crate) fn tenant(&self) -> Option<TenantClaim> {
        self.2.as_ref().map(|tenant| tenant.claim)
    }

    /// Returns the user name for etcd's authorization.
    pub(crate) fn user(&self) -> Option<&String> {
        let tenant_user = self.2.as_ref().and_then(|tenant| tenant.user.as_deref());
        tenant_user.or(self.names()?.common.as_ref())
    }

    /// Returns a placeholder certificate for a client that is identified by a bearer token.
    pub fn named(name: &str) -> Self {
        let names = ClientNames {
            common: Some(name.to_owned()),
            is_token: true,
            ..ClientNames::default()
        };
        Self(Arc::new(Ok(names)), None, None)
    }

    /// Returns a placeholder certificate without names. The clients of a plaintext listener get it, because they cannot present
    /// a certificate.
    pub(crate) fn nameless() -> Self {
        Self(Arc::new(Ok(ClientNames::default())), None, None)
    }

    /// Returns the certificate's names, if they could be parsed.
    pub fn names(&self) -> Option<&ClientNames> {
        self.0.as_ref().as_ref().ok()
    }

    /// Returns the remaining validity, including the certificate's last second.
    ///
    /// An unparsable certificate never expires, but its requests are refused.
    pub fn valid_for(&self) -> Duration {
        let expiry_seconds = self
            .1
            .map_or(u64::MAX, |last_second| last_second.unsigned_abs() + 1);
        // The wall clock, as corrected by a majority of the nodes.
        let now = multiraft_kv::clock::agreed();
        Duration::from_secs(expiry_seconds).saturating_sub(now)
    }
}

impl ClientNames {
    /// Returns the names of a request's client, or `None` if the request came without a certificate.
    ///
    /// A certificate with unparsable names is refused. One of those names may restrict it to one group, so ignoring them would
    /// grant access to all groups.
    pub fn of(extensions: &Extensions) -> Result<Option<&Self>, Status> {
        let Some(ClientCertificate(names, ..)) = extensions.get() else {
            return Ok(None);
        };
        let names = names.as_ref().as_ref().map_err(|error| {
            Status::permission_denied(format!(
                "the names in the client's certificate cannot be read: {error}"
            ))
        })?;
        Ok(Some(names))
    }

    /// Parses the names in a DER certificate, and stores its tenant information in `tenant`.
    fn parse_with_tenant(
        certificate: &[u8],
        tenant: &mut Option<TenantInfo>,
    ) -> Result<Self, X509Error> {
        let (_, certificate) = X509Certificate::from_der(certificate)?;
        let common = certificate.subject().iter_common_name().last(); // Go, and so etcd, uses the last one
        let common = common.map(AttributeTypeAndValue::as_str).transpose()?;
        // A certificate from a tenant's own CA identifies only that tenant and a user. Its other names are ignored.
        if let Some(claim) = issuing_tenant(&certificate).transpose()? {
            let user = common.map(|name| Arc::new(name.to_owned()));
            *tenant = Some(TenantInfo { claim, user });
            return Ok(Self {
                is_tenant: true,
                ..Self::default()
            });
        }
        let alternative_names = certificate.subject_alternative_name()?;
        let alternative_names = alternative_names
            .iter()
            .flat_map(|names| &names.value.general_names);
        let (mut hosts, mut is_tenant) = (Vec::new(), false);
        for name in alternative_names {
            match name {
                GeneralName::DNSName(name) => hosts.push((*name).to_owned()),
                GeneralName::URI(TENANT_URI) => is_tenant = true,
                GeneralName::URI(uri) => {
                    let claim = TenantClaim::parse(uri).transpose()?;
                    // A certificate may name at most one tenant.
                    if claim.is_some_and(|claim| {
                        tenant.replace(TenantInfo { claim, user: None }).is_some()
                    }) {
                        return Err(X509Error::InvalidExtensions);
                    }
                }
                GeneralName::Invalid(..) => return Err(X509Error::InvalidExtensions),
                // Other kinds of name, such as IP addresses, grant nothing.
                _ => {}
            }
        }
        Ok(Self {
            common: common.map(str::to_owned),
            hosts,
            is_tenant,
            is_token: false,
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
mod tests {
    use rcgen::{CertificateParams, DnType, DnValue, KeyPair, SanType};

    use super::*;

    fn certificate(name: DnValue, host: &str) -> Vec<u8> {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        let host = SanType::DnsName(host.try_into().unwrap());
        params.subject_alt_names.push(host);
        let signed = params.self_signed(&KeyPair::generate().unwrap());
        signed.unwrap().der().to_vec()
    }

    #[test]
    fn a_common_name_from_a_tenant_ca_is_only_an_etcd_user() {
        use crate::access::tenant_authority::{NAME, key_identifier};

        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        params.distinguished_name.push(DnType::CommonName, NAME);
        params.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(key_identifier(1, 2, 3));
        params.use_authority_key_identifier_extension = true;
        let read = ClientCertificate::read(params.self_signed(&key).unwrap().der());
        let claim = read.tenant().unwrap();
        assert_eq!(
            (claim.directory_id, claim.tenant, claim.generation),
            (1, 2, 3)
        );
        assert_eq!(read.user().unwrap(), NAME);
        assert_eq!(read.names().unwrap().common, None);
    }

    #[test]
    fn unparsable_names_are_an_error() {
        let plain = certificate("tenant".into(), "orders.localhost");
        let names = ClientNames::parse_with_tenant(&plain, &mut None).unwrap();
        assert_eq!(names.common.as_deref(), Some("tenant"));
        assert_eq!(names.hosts, ["orders.localhost"]);

        let wide = DnValue::BmpString("tenant".try_into().unwrap());
        ClientNames::parse_with_tenant(&certificate(wide, "orders.localhost"), &mut None)
            .unwrap_err();
        let mut damaged = plain;
        let host = b"orders.localhost";
        let at = damaged.windows(host.len()).position(|part| part == host);
        damaged[at.unwrap()] = 0xff; // invalid UTF-8
        ClientNames::parse_with_tenant(&damaged, &mut None).unwrap_err();
    }
}
