//! Issues client certificates for `multiraft group credentials`. Each belongs to a *tenant*: the set of clients of one group.
//!
//! A certificate identifies its tenant by three numbers:
//! - The random id of the cluster's *directory*, the Raft group that holds its metadata. All clusters number their groups from the
//!   same first id, so a tenant id alone could also match a tenant of another cluster.
//! - The tenant id, which is the id of the tenant's first group. It stays the same when a restore replaces that group with a new one.
//! - The generation, which is the version number of the tenant's credentials.

use std::error::Error;
use std::path::{Path, PathBuf};

use multiraft_server_service::access::certificate::{TENANT_URI, tenant_uri};
use multiraft_server_service::access::tenant_authority::{NAME, key_identifier};
use pem::{EncodeConfig, LineEnding, Pem};
use pkcs8::PrivateKeyInfoRef;
use rcgen::{Certificate, ExtendedKeyUsagePurpose, Issuer, KeyIdMethod, KeyPair, SanType};
use sec1::der::Encode;
use sec1::{EcParameters, EcPrivateKey};
use x509_parser::prelude::parse_x509_pem;

use super::{
    AUTHORITY_DAYS, Authority, CLIENT_CA, authority_params, library_error, new_key, params, path,
    refused,
};
use crate::cli::Failure;

/// A certificate and its key, as PEM.
pub(crate) struct KeyAndCertificate {
    pub certificate: String,
    pub key: String,
}

impl KeyAndCertificate {
    fn of(certificate: &Certificate, key: &KeyPair) -> Self {
        Self {
            certificate: certificate.pem(),
            key: key.serialize_pem(),
        }
    }
}

/// A tenant's own CA, for one generation of its credentials. The nodes trust this CA once the directory has its public key in the
/// group's record.
pub(crate) struct OwnAuthority {
    /// The CA's own certificate and private key.
    pub files: KeyAndCertificate,
    issuer: Issuer<'static, KeyPair>,
}

impl OwnAuthority {
    /// Generates a self-signed CA. Its key identifier encodes the three numbers that identify the tenant.
    pub fn generate(
        (directory_id, tenant_id): (u64, u32),
        generation: u32,
    ) -> Result<Self, Failure> {
        let (mut params, key) = (authority_params(NAME, AUTHORITY_DAYS)?, new_key()?);
        params.key_identifier_method =
            KeyIdMethod::PreSpecified(key_identifier(directory_id, tenant_id, generation));
        Ok(Self {
            files: KeyAndCertificate {
                certificate: params.self_signed(&key).map_err(library_error)?.pem(),
                key: sec1_pem(&key).map_err(|error| Failure::node("certs", error))?,
            },
            issuer: Issuer::new(params, key),
        })
    }

    pub fn public_key(&self) -> Vec<u8> {
        self.issuer.key().public_key_raw().to_vec()
    }

    /// Issues a client certificate with this common name.
    pub fn sign(&self, name: &str, days: u16) -> Result<KeyAndCertificate, Failure> {
        let (mut params, key) = (params(name, days)?, new_key()?);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = params
            .signed_by(&key, &self.issuer)
            .map_err(library_error)?;
        Ok(KeyAndCertificate::of(&certificate, &key))
    }
}

/// Encodes a key as `EC PRIVATE KEY` (SEC 1). Most releases of Kamaji, a manager of Kubernetes control planes, cannot sign with a
/// key in PKCS #8.
fn sec1_pem(key: &KeyPair) -> Result<String, Box<dyn Error + Send + Sync>> {
    let pkcs8_key = PrivateKeyInfoRef::try_from(key.serialized_der())?;
    let mut sec1_key = EcPrivateKey::try_from(pkcs8_key.private_key.as_bytes())?;
    // PKCS #8 stores the curve outside the key structure, and SEC 1 needs it inside.
    sec1_key.parameters = Some(EcParameters::NamedCurve(
        pkcs8_key.algorithm.parameters_oid()?,
    ));
    let block = Pem::new("EC PRIVATE KEY", sec1_key.to_der()?);
    let line_format = EncodeConfig::new().set_line_ending(LineEnding::LF);
    Ok(pem::encode_config(&block, line_format))
}

/// The cluster's CA for client certificates.
pub(crate) struct ClusterAuthority {
    authority: Authority,
    /// The folder with the CA's files.
    pub dir: PathBuf,
}

impl ClusterAuthority {
    /// Loads the CA from `dir`. Fails if the key does not match the CA's certificate, because no node would accept its
    /// signatures.
    pub fn open(dir: &Path) -> Result<Self, Failure> {
        let authority = Authority::open(dir, CLIENT_CA)?;
        let [key, certificate] = ["key", "pem"].map(|extension| path(dir, CLIENT_CA, extension));
        if public_key_in(&certificate).as_deref() != Some(authority.issuer.key().public_key_raw()) {
            return Err(refused(format!(
                "{} is not the key of the first certificate in {}",
                key.display(),
                certificate.display()
            )));
        }
        let dir = dir.to_owned();
        Ok(Self { authority, dir })
    }

    pub fn certificate_file(&self) -> PathBuf {
        path(&self.dir, CLIENT_CA, "pem")
    }

    /// Fails if the CA belongs to another cluster.
    pub fn check_cluster(&self, cluster: u64) -> Result<(), Failure> {
        if self.authority.cluster == cluster {
            return Ok(());
        }
        Err(refused(format!(
            "{} has the authority of cluster {}, and the nodes belong to cluster {cluster}: name their authority with --dir",
            self.dir.display(),
            self.authority.cluster
        )))
    }

    /// Issues a tenant's client certificate, which has no host name.
    ///
    /// The certificate includes [`TENANT_URI`], which restricts it to one group. A node that is not enrolled (registered) in the
    /// cluster's directory cannot look up the tenant, and therefore rejects the certificate.
    pub fn sign(
        &self,
        name: &str,
        (directory_id, tenant_id): (u64, u32),
        generation: u32,
        days: u16,
    ) -> Result<KeyAndCertificate, Failure> {
        let mut params = params(name, days)?;
        for uri in [
            TENANT_URI.to_owned(),
            tenant_uri(directory_id, tenant_id, generation),
        ] {
            params
                .subject_alt_names
                .push(SanType::URI(uri.try_into().map_err(library_error)?));
        }
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let issued = self.authority.sign(name.to_owned(), &params)?;
        Ok(KeyAndCertificate::of(&issued.certificate, &issued.key))
    }
}

/// Returns the public key of the first certificate in a PEM file, or `None` if that certificate cannot be read.
fn public_key_in(file: &Path) -> Option<Vec<u8>> {
    let (_, pem) = parse_x509_pem(&std::fs::read(file).ok()?).ok()?;
    Some(
        pem.parse_x509()
            .ok()?
            .public_key()
            .subject_public_key
            .data
            .to_vec(),
    )
}
