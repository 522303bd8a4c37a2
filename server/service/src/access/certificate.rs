//! Reads a client's identity from its TLS certificate. The node's access checks use the result for each request.
//!
//! A tenant is the owner of one group. The directory, which holds the cluster's metadata, gives each tenant an id and a
//! generation number that rises when the tenant's credentials are rotated.
//!
//! Three kinds of certificate restrict their client to one group:
//!
//! | Issued by | Contains | The group is selected by |
//! |---|---|---|
//! | The cluster's client CA (`certs client --host`) | The marker URI, and host names | A host name |
//! | The cluster's client CA (`group credentials`) | The marker URI, and an identity URI | The tenant in the identity URI |
//! | The tenant's own CA (`tenant_authority`) | That CA's key identifier | The tenant in the key identifier |
//!
//! The *marker URI* is the constant `TENANT_URI`, and is the same for all tenants. An *identity URI* is built by the function
//! `tenant_uri`, and names one tenant.

use std::sync::Arc;
use std::time::Duration;

use tonic::{Extensions, Status};
use x509_parser::error::X509Error;
use x509_parser::prelude::{AttributeTypeAndValue, FromDer, GeneralName, X509Certificate};

use super::tenant_authority::issuing_tenant;

/// The marker URI, which says that a certificate is restricted to one group, but not to which group.
///
/// Another name in the certificate, such as a host name or an identity URI, must select the group. The node otherwise refuses the
/// client's requests.
pub const TENANT_URI: &str = "multiraft://tenant";

/// Returns the identity URI of a tenant and a generation of its credentials: `multiraft://DIRECTORY/tenant/ID/GENERATION`.
///
/// A directory never reuses a tenant's id. Different directories assign the same ids, so the URI includes the directory's id.
pub fn tenant_uri(directory_id: u64, tenant_id: u32, generation: u32) -> String {
    format!("multiraft://{directory_id}/tenant/{tenant_id}/{generation}")
}

/// The tenant that a certificate claims, through an identity URI or through the key identifier of the tenant's own CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TenantClaim {
    pub directory_id: u64,
    pub tenant: u32,
    pub generation: u32,
}

impl TenantClaim {
    /// Parses an identity URI. Returns `None` for an unrelated URI. A malformed identity URI is an error, because ignoring it could
    /// lift the certificate's restriction.
    fn parse(uri: &str) -> Result<Option<Self>, X509Error> {
        let parts = uri
            .strip_prefix("multiraft://")
            .and_then(|rest| rest.split_once("/tenant/"));
        let Some((directory_id, rest)) = parts else {
            return Ok(None);
        };
        let claim = rest.split_once('/').and_then(|(tenant, generation)| {
            Some(Self {
                directory_id: directory_id.parse().ok()?,
                tenant: tenant.parse().ok()?,
                generation: generation.parse().ok()?,
            })
        });
        claim.map(Some).ok_or(X509Error::InvalidExtensions)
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
    /// Whether the certificate must select one group, because it has the marker [`TENANT_URI`] or a tenant's own CA issued it.
    pub is_tenant: bool,
    /// Whether the common name comes from a bearer token instead of a certificate.
    pub is_token: bool,
}

/// A client's parsed certificate. It is parsed once per connection, and added to the extensions of each request.
#[derive(Debug, Clone)]
pub struct ClientCertificate {
    /// The names, or the error that prevented their parsing.
    names: Arc<Result<ClientNames, X509Error>>,
    /// The last second of validity, in seconds since 1970. `None` for a placeholder or an unparsable certificate.
    expiry: Option<i64>,
    /// The tenant that the certificate claims, if any.
    tenant: Option<TenantInfo>,
}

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
        Self {
            names: Arc::new(names),
            expiry: expiry(certificate),
            tenant,
        }
    }

    /// Returns the tenant that the certificate claims.
    pub(crate) fn tenant(&self) -> Option<TenantClaim> {
        self.tenant.as_ref().map(|tenant| tenant.claim)
    }

    /// Returns the user name for etcd's authorization.
    pub(crate) fn user(&self) -> Option<&String> {
        let tenant_user = self
            .tenant
            .as_ref()
            .and_then(|tenant| tenant.user.as_deref());
        tenant_user.or(self.names()?.common.as_ref())
    }

    /// Returns a placeholder certificate for a client that is identified by a bearer token.
    pub fn named(name: &str) -> Self {
        let names = ClientNames {
            common: Some(name.to_owned()),
            is_token: true,
            ..ClientNames::default()
        };
        Self::placeholder(names)
    }

    /// Returns a placeholder certificate without names. The clients of a plaintext listener get it, because they cannot present
    /// a certificate.
    pub(crate) fn nameless() -> Self {
        Self::placeholder(ClientNames::default())
    }

    fn placeholder(names: ClientNames) -> Self {
        Self {
            names: Arc::new(Ok(names)),
            expiry: None,
            tenant: None,
        }
    }

    /// Returns the certificate's names, if they could be parsed.
    pub fn names(&self) -> Option<&ClientNames> {
        self.names.as_ref().as_ref().ok()
    }

    /// Returns the remaining validity, including the certificate's last second.
    ///
    /// An unparsable certificate never expires, but its requests are refused.
    pub fn valid_for(&self) -> Duration {
        let expiry_seconds = self
            .expiry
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
        let Some(ClientCertificate { names, .. }) = extensions.get() else {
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
        if let Some(claim) = issuing_tenant(&certificate)? {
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
                    if let Some(claim) = TenantClaim::parse(uri)? {
                        let earlier_tenant = tenant.replace(TenantInfo { claim, user: None });
                        // A certificate may name at most one tenant.
                        if earlier_tenant.is_some() {
                            return Err(X509Error::InvalidExtensions);
                        }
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
