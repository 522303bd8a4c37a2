//! Who a client is by its certificate, where the API asks for one.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tonic::{Extensions, Status};
use x509_parser::error::X509Error;
use x509_parser::prelude::{AttributeTypeAndValue, FromDer, GeneralName, X509Certificate};

/// A certificate with this URI among its names is for one group. A node that finds no group in its host names refuses it.
pub const TENANT_URI: &str = "multiraft://tenant";

/// When a certificate (DER) expires, in seconds since 1970.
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
    /// Whether [`TENANT_URI`] is among them.
    pub is_tenant: bool,
    /// The name is that of a token.
    pub is_token: bool,
}

/// The certificate of a connection, read once: each of its requests has it in its extensions.
#[derive(Debug, Clone)]
pub struct ClientCertificate(Arc<Result<ClientNames, X509Error>>, Option<i64>);

impl ClientCertificate {
    /// From its bytes, as DER.
    pub fn read(certificate: &[u8]) -> Self {
        Self(
            Arc::new(ClientNames::read(certificate)),
            expiry(certificate),
        )
    }

    /// What stands for a certificate where a token has given the name.
    pub fn named(name: &str) -> Self {
        let names = ClientNames {
            common: Some(name.to_owned()),
            is_token: true,
            ..ClientNames::default()
        };
        Self(Arc::new(Ok(names)), None)
    }

    /// What stands for a certificate on an address that asks for none, beside others that do.
    pub(crate) fn nameless() -> Self {
        Self(Arc::new(Ok(ClientNames::default())), None)
    }

    /// Its names, if they can be read.
    pub fn names(&self) -> Option<&ClientNames> {
        self.0.as_ref().as_ref().ok()
    }

    /// How long it is valid from now on; its last second counts. One that cannot be read has its requests refused.
    pub fn valid_for(&self) -> Duration {
        let end = self.1.map_or(u64::MAX, |last| last.unsigned_abs() + 1);
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        Duration::from_secs(end).saturating_sub(now)
    }
}

impl ClientNames {
    /// Those of whoever sent a request; `None`: it came without a certificate.
    ///
    /// A certificate whose names cannot be read is refused. It may be for one group, and without that name it would open
    /// all of them.
    pub fn of(extensions: &Extensions) -> Result<Option<&Self>, Status> {
        let Some(ClientCertificate(names, _)) = extensions.get() else {
            return Ok(None);
        };
        let names = names.as_ref().as_ref().map_err(|error| {
            Status::permission_denied(format!(
                "the names in the client's certificate cannot be read: {error}"
            ))
        })?;
        Ok(Some(names))
    }

    fn read(certificate: &[u8]) -> Result<Self, X509Error> {
        let (_, certificate) = X509Certificate::from_der(certificate)?;
        let common = certificate.subject().iter_common_name().last(); // as in Go, and so in etcd
        let common = common.map(AttributeTypeAndValue::as_str).transpose()?;
        let alternatives = certificate.subject_alternative_name()?;
        let alternatives = alternatives
            .iter()
            .flat_map(|names| &names.value.general_names);
        let (mut hosts, mut is_tenant) = (Vec::new(), false);
        for name in alternatives {
            match name {
                GeneralName::DNSName(name) => hosts.push((*name).to_owned()),
                GeneralName::URI(TENANT_URI) => is_tenant = true,
                GeneralName::Invalid(..) => return Err(X509Error::InvalidExtensions),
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
    fn names_that_cannot_be_read_are_no_absence_of_names() {
        let plain = certificate("tenant".into(), "orders.localhost");
        let names = ClientNames::read(&plain).unwrap();
        assert_eq!(names.common.as_deref(), Some("tenant"));
        assert_eq!(names.hosts, ["orders.localhost"]);

        let wide = DnValue::BmpString("tenant".try_into().unwrap());
        ClientNames::read(&certificate(wide, "orders.localhost")).unwrap_err();
        let mut damaged = plain;
        let host = b"orders.localhost";
        let at = damaged.windows(host.len()).position(|part| part == host);
        damaged[at.unwrap()] = 0xff; // no text
        ClientNames::read(&damaged).unwrap_err();
    }
}
