//! The files of one TLS endpoint. They are first read as raw bytes (`Contents`), which a reload compares with those in use. The bytes
//! are then parsed and validated together ([`Certificates`]).
//!
//! An *authority* is a CA, and a *list* is a certificate revocation list (CRL).

use std::path::PathBuf;
use std::sync::Arc;

use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;

use super::crl::has_list_of;
use super::{CertificateError, PemFile};
use crate::verifier::client_verifiers;

/// The files that one TLS endpoint needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    /// This endpoint's certificate, followed by any intermediate certificates.
    pub certificate: PemFile,
    /// The certificate's private key.
    pub key: PemFile,
    /// The certificate authorities (CAs) of remote endpoints. If this is set, a remote endpoint must present a certificate.
    pub authority: Option<PemFile>,
    /// The CRLs, at most one for each CA. A list stays in force even when its `nextUpdate` time has passed.
    pub crl: Option<PemFile>,
}

/// The raw bytes of the files.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Contents {
    pub(super) certificate: Vec<u8>,
    pub(super) key: Vec<u8>,
    pub(super) authority: Option<Vec<u8>>,
    pub(super) crl: Option<Vec<u8>>,
}

/// The parsed contents of [`CertificateFiles`].
pub struct Certificates {
    /// This endpoint's certificate chain, beginning with the leaf.
    pub chain: Vec<CertificateDer<'static>>,
    /// The leaf's private key.
    pub key: PrivateKeyDer<'static>,
    /// The CAs of remote endpoints.
    pub authorities: Option<Arc<RootCertStore>>,
    /// Verifies remote endpoints against the CAs and their revocation lists.
    pub verifier: Option<Arc<dyn ClientCertVerifier>>,
    /// Verifies like `verifier`, but also accepts an endpoint that presents no certificate.
    pub optional_verifier: Option<Arc<dyn ClientCertVerifier>>,
    /// Whether these contents come from a reload that can only reduce trust: the endpoint's certificate is unchanged, and no CA is new.
    /// A node accepts such a reload even if it invalidates the node's own certificate.
    pub only_restricts: bool,
}

impl CertificateFiles {
    /// Returns the files of a node that uses mutual TLS with its peers.
    pub fn new(
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
        authority: impl Into<PathBuf>,
    ) -> Self {
        let file = |name, path| PemFile { name, path };
        Self {
            certificate: file("the certificate", certificate.into()),
            key: file("the key of the certificate", key.into()),
            authority: Some(file("the authority's certificate", authority.into())),
            crl: None,
        }
    }

    /// Adds a file of certificate revocation lists.
    #[must_use]
    pub fn with_crl(self, path: impl Into<PathBuf>) -> Self {
        let (name, path) = ("the revocation list", path.into());
        let crl = Some(PemFile { name, path });
        Self { crl, ..self }
    }

    pub(super) fn read_crl(&self) -> Result<Option<Vec<u8>>, CertificateError> {
        self.crl.as_ref().map(PemFile::read_pem).transpose()
    }

    /// Reads the certificate, the key and the CAs, and combines them with the given revocation lists.
    pub(super) fn read_with_crl(&self, crl: Option<Vec<u8>>) -> Result<Contents, CertificateError> {
        Ok(Contents {
            certificate: self.certificate.read_pem()?,
            key: self.key.read_pem()?,
            authority: self.authority.as_ref().map(PemFile::read_pem).transpose()?,
            crl,
        })
    }

    pub(super) fn read(&self) -> Result<Contents, CertificateError> {
        self.read_with_crl(self.read_crl()?)
    }

    /// Returns the contents of the CA file if it adds no CA to those in use. Such a file is adopted even while another file is
    /// invalid, because the removal of a CA must not wait.
    pub(super) fn read_authorities_if_none_added(&self, in_use: &Contents) -> Option<Vec<u8>> {
        let new = self.authority.as_ref()?.read_pem().ok()?;
        self.adds_no_authority(&new, in_use).then_some(new)
    }

    /// Whether each CA in the PEM data `new` is already in use. Returns false if either set of CAs cannot be parsed.
    pub(super) fn adds_no_authority(&self, new: &[u8], in_use: &Contents) -> bool {
        let parse = |pem| self.authority.as_ref()?.certificates(pem).ok();
        let parsed = parse(new).zip(in_use.authority.as_deref().and_then(parse));
        parsed.is_some_and(|(new_cas, used_cas)| new_cas.iter().all(|ca| used_cas.contains(ca)))
    }

    /// Parses and validates `contents`. `crl_source` tells where their revocation lists come from.
    pub(super) fn parse(
        &self,
        contents: &Contents,
        crl_source: CrlSource,
    ) -> Result<Certificates, CertificateError> {
        let key = PrivateKeyDer::from_pem_slice(&contents.key);
        let mut lists = Vec::new();
        if let (Some(crl), Some(bytes)) = (&self.crl, &contents.crl) {
            if self.authority.is_none() {
                return Err(crl.unusable("a revocation list needs its authority's certificate"));
            }
            lists = crl.revocation_lists(bytes)?;
        }
        let (mut authorities, mut verifier, mut optional_verifier) = (None, None, None);
        if let (Some(ca_file), Some(pem)) = (&self.authority, &contents.authority) {
            let trusted = ca_file.parse_authorities(pem)?;
            let store = authorities.insert(Arc::clone(&trusted.roots));
            // A CRL file that has only lists of untrusted CAs would undo every revocation.
            let has_trusted_list = store.roots.iter().any(|root| has_list_of(&lists, root));
            let must_reject_crl = !has_trusted_list && crl_source == CrlSource::File;
            if let Some(crl) = self.crl.as_ref().filter(|_| must_reject_crl) {
                return Err(crl.unusable(format!(
                    "no list in it is of an authority in {}",
                    ca_file.path.display()
                )));
            }
            // An error is attributed to the revocation file if there is one, and otherwise to the CA file.
            let blamed_file = self.crl.as_ref().unwrap_or(ca_file);
            let built =
                client_verifiers(&trusted, lists).map_err(|error| blamed_file.unusable(error))?;
            [verifier, optional_verifier] = built.map(Some);
        }
        Ok(Certificates {
            chain: self.certificate.certificates(&contents.certificate)?,
            key: key.map_err(|error| self.key.unusable(error))?,
            authorities,
            verifier,
            optional_verifier,
            only_restricts: false, // a reload sets this in `Renewed::adopt`
        })
    }
}

/// The origin of the revocation lists in a reload.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CrlSource {
    /// The lists were just read from their file. At least one must be from a trusted CA.
    File,
    /// The lists are those in use, because this reload skips the CRL file. They are accepted even if none is from a trusted CA any more.
    InUse,
}
