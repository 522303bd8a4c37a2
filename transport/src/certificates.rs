//! Loads TLS certificates from files and reloads them, so that an expiring certificate can be replaced without a restart.
//!
//! The files are read every two seconds. Changed files that are valid are used from the next handshake on. Invalid files are
//! logged, and the previous contents stay in use. The code calls such a reload a *renewal*.
//!
//! An endpoint has up to four files: its certificate, its key, the certificate authorities (CAs) that it trusts, and their certificate
//! revocation lists (CRLs). The code calls a CA an *authority*, and a CRL a *list*.
//!
//! [`Renewed`] is the entry point, and its method `renew` runs one reload.
//!
//! A reload first tries all files together. If that fails, it reloads three parts separately, so that an invalid key file, for example,
//! does not block a new CRL:
//!
//! 1. The CRLs.
//! 2. The CA file, provided that it adds no CA.
//! 3. The certificate and its key.
//!
//! A handshake never reads a file. The task that owns a connection verifies its peer again after each renewal
//! ([`Renewed::subscribe`]).

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, TrustAnchor,
};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use webpki::{BorrowedCertRevocationList, CertRevocationList};
use x509_parser::parse_x509_crl;
use x509_parser::revocation_list::CertificateRevocationList as RevocationList;

use crate::verifier::{Authorities, client_verifiers};

/// How often the files are read.
const RENEWAL_PERIOD: Duration = Duration::from_secs(2);

/// A PEM file with certificates or a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PemFile {
    /// The file's name in error messages, usually the command-line flag that sets it.
    pub name: &'static str,
    /// The file's path.
    pub path: PathBuf,
}

/// The error for a file that cannot be read or has invalid contents.
#[derive(Debug, thiserror::Error)]
#[error("{name} {}: {source}", path.display())]
pub struct CertificateError {
    name: &'static str,
    path: PathBuf,
    source: io::Error,
}

impl PemFile {
    /// Reads the whole file.
    pub fn read(&self) -> Result<Vec<u8>, CertificateError> {
        std::fs::read(&self.path).map_err(|source| self.error(source))
    }

    /// Reads the file and removes all UTF-8 byte order marks. A mark would hide the PEM section that follows it. Concatenated files
    /// can have marks in the middle.
    pub fn read_pem(&self) -> Result<Vec<u8>, CertificateError> {
        let bytes = self.read()?;
        Ok(match str::from_utf8(&bytes) {
            Ok(text) => text.replace('\u{feff}', "").into(),
            Err(_) => bytes, // not text, for example a CRL in DER form
        })
    }

    /// Returns an error that reports invalid contents of this file.
    pub fn unusable(&self, reason: impl Into<Box<dyn Error + Send + Sync>>) -> CertificateError {
        self.error(io::Error::new(ErrorKind::InvalidData, reason))
    }

    fn error(&self, source: io::Error) -> CertificateError {
        CertificateError {
            name: self.name,
            path: self.path.clone(),
            source,
        }
    }

    /// Parses the file's revocation lists: any number in PEM form, or one in DER form.
    fn revocation_lists(
        &self,
        bytes: &[u8],
    ) -> Result<Vec<CertificateRevocationListDer<'static>>, CertificateError> {
        let lists: Result<Vec<_>, _> =
            CertificateRevocationListDer::pem_slice_iter(bytes).collect();
        let mut lists = lists.map_err(|error| self.unusable(error))?;
        if lists.is_empty() {
            lists.push(bytes.to_vec().into()); // no PEM section: the whole file is one list in DER form
        }
        let mut issuers = BTreeSet::new();
        for list in &lists {
            let list = BorrowedCertRevocationList::from_der(list).map_err(|error| {
                self.unusable(format!(
                    "expected a revocation list of version 2, as PEM or DER: {error}"
                ))
            })?;
            // The verifier would ignore all but the first list of an issuer.
            if !issuers.insert(CertRevocationList::from(list).issuer().to_vec()) {
                return Err(
                    self.unusable("two revocation lists have the same issuer: keep the newer one")
                );
            }
        }
        Ok(lists)
    }

    /// Compares the `new` contents of this CRL file with those in use. Fails if they omit the list of a CA that is still in
    /// `authorities`, or have an older version of a list. Either would undo revocations.
    fn check_not_older(
        &self,
        new: &[u8],
        in_use: &[u8],
        authorities: &RootCertStore,
    ) -> Result<(), CertificateError> {
        let (new, in_use) = (self.revocation_lists(new)?, self.revocation_lists(in_use)?);
        let loses_its_list = |root| has_list_of(&in_use, root) && !has_list_of(&new, root);
        if authorities.roots.iter().any(loses_its_list) {
            return Err(self.unusable(
                "the list of an authority that is still trusted is missing: add it again",
            ));
        }
        for (_, used_list) in in_use.iter().flat_map(|list| parse_x509_crl(list)) {
            for (_, new_list) in new.iter().flat_map(|list| parse_x509_crl(list)) {
                if new_list.issuer() == used_list.issuer() && is_older(&new_list, &used_list) {
                    return Err(self.unusable(
                        "the list is older than the one in use: copy the newest one here",
                    ));
                }
            }
        }
        Ok(())
    }

    /// Reads the CAs in the file. Fails if there is none.
    pub fn authorities(&self) -> Result<Authorities, CertificateError> {
        self.parse_authorities(&self.read_pem()?)
    }

    fn parse_authorities(&self, pem: &[u8]) -> Result<Authorities, CertificateError> {
        let authorities = Authorities::new(self.certificates(pem)?);
        if authorities.roots.is_empty() {
            return Err(self.unusable("there is no authority's certificate in it"));
        }
        Ok(authorities)
    }

    /// Parses all certificates in `pem`. Fails if there is none.
    fn certificates(&self, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
        match found {
            Ok(found) if found.is_empty() => Err(self.unusable("there is no certificate in it")),
            found => found.map_err(|error| self.unusable(error)),
        }
    }
}

/// Whether the revocation list `new` is older than `in_use`. That holds in two cases:
///
/// - `new` has a lower CRL number or an earlier date, and the other of the two values is not higher. If the number and the date
///   disagree, they prove nothing: a CA may restart its numbering, and a clock may be wrong.
/// - `new` omits a certificate that `in_use` revokes, and has no higher CRL number. Without this rule, a list that a CA has generated
///   from outdated records would be accepted because of its recent date.
fn is_older<'a>(new: &RevocationList<'a>, in_use: &RevocationList<'a>) -> bool {
    let number_order = new.crl_number().cmp(&in_use.crl_number());
    let date_order = new.last_update().cmp(&in_use.last_update());
    let serials = |list: &RevocationList<'a>| -> BTreeSet<Vec<u8>> {
        let revoked = list.iter_revoked_certificates();
        revoked.map(|one| one.raw_serial().to_vec()).collect()
    };
    let is_either_lower = number_order.is_lt() || date_order.is_lt();
    let is_neither_higher = number_order.is_le() && date_order.is_le();
    let omits_revocation = || !serials(in_use).is_subset(&serials(new));
    (is_either_lower && is_neither_higher) || (number_order.is_le() && omits_revocation())
}

/// Whether `authority` has issued one of the revocation lists.
fn has_list_of(lists: &[CertificateRevocationListDer], authority: &TrustAnchor) -> bool {
    let mut lists = lists
        .iter()
        .flat_map(|list| BorrowedCertRevocationList::from_der(list));
    lists.any(|list| *CertRevocationList::from(list).issuer() == *authority.subject)
}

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
struct Contents {
    certificate: Vec<u8>,
    key: Vec<u8>,
    authority: Option<Vec<u8>>,
    crl: Option<Vec<u8>>,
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

    fn read_crl(&self) -> Result<Option<Vec<u8>>, CertificateError> {
        self.crl.as_ref().map(PemFile::read_pem).transpose()
    }

    /// Reads the certificate, the key and the CAs, and combines them with the given revocation lists.
    fn read_with_crl(&self, crl: Option<Vec<u8>>) -> Result<Contents, CertificateError> {
        Ok(Contents {
            certificate: self.certificate.read_pem()?,
            key: self.key.read_pem()?,
            authority: self.authority.as_ref().map(PemFile::read_pem).transpose()?,
            crl,
        })
    }

    fn read(&self) -> Result<Contents, CertificateError> {
        self.read_with_crl(self.read_crl()?)
    }

    /// Returns the contents of the CA file if it adds no CA to those in use. Such a file is adopted even while another file is
    /// invalid, because the removal of a CA must not wait.
    fn read_authorities_if_none_added(&self, in_use: &Contents) -> Option<Vec<u8>> {
        let new = self.authority.as_ref()?.read_pem().ok()?;
        self.adds_no_authority(&new, in_use).then_some(new)
    }

    /// Whether each CA in the PEM data `new` is already in use. Returns false if either set of CAs cannot be parsed.
    fn adds_no_authority(&self, new: &[u8], in_use: &Contents) -> bool {
        let parse = |pem| self.authority.as_ref()?.certificates(pem).ok();
        let parsed = parse(new).zip(in_use.authority.as_deref().and_then(parse));
        parsed.is_some_and(|(new_cas, used_cas)| new_cas.iter().all(|ca| used_cas.contains(ca)))
    }

    /// Parses and validates `contents`. `crl_source` tells where their revocation lists come from.
    fn parse(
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
enum CrlSource {
    /// The lists were just read from their file. At least one must be from a trusted CA.
    File,
    /// The lists are those in use, because only other files are reloaded. They are accepted even if none is from a trusted CA any more.
    InUse,
}

/// Builds a value, such as a TLS configuration, from the parsed files.
type Build<T> =
    dyn Fn(&CertificateFiles, Certificates) -> Result<T, CertificateError> + Send + Sync;

/// A value that is built from certificate files, and rebuilt ("renewed") whenever they change to valid contents.
pub struct Renewed<T> {
    files: CertificateFiles,
    build: Box<Build<T>>,
    state: Mutex<State<T>>,
    renewals: watch::Sender<()>,
}

struct State<T> {
    /// The names of the files that were unusable at the last reload. Each failure is logged once.
    unusable_files: BTreeSet<&'static str>,
    /// The contents in use. Rejected contents are not remembered. They are tried again at each reload, because a certificate may have
    /// been rejected only for not being valid yet.
    in_use: Contents,
    /// The value that was built from `in_use`.
    current: T,
    /// The leaf certificate in `current`, as DER.
    leaf: Vec<u8>,
}

impl<T: Clone> Renewed<T> {
    /// Reads the files and builds the first value.
    ///
    /// # Errors
    /// A file is unusable. At the start there are no earlier contents to fall back on.
    pub fn open(
        files: CertificateFiles,
        build: impl Fn(&CertificateFiles, Certificates) -> Result<T, CertificateError>
        + Send
        + Sync
        + 'static,
    ) -> Result<Arc<Self>, CertificateError> {
        let contents = files.read()?;
        let parsed = files.parse(&contents, CrlSource::File)?;
        let state = State {
            leaf: parsed.chain[0].to_vec(),
            in_use: contents,
            current: build(&files, parsed)?,
            unusable_files: BTreeSet::new(),
        };
        Ok(Arc::new(Self {
            files,
            build: Box::new(build),
            state: Mutex::new(state),
            renewals: watch::Sender::new(()),
        }))
    }

    /// Returns the value in use.
    pub fn current(&self) -> T {
        self.state.lock().current.clone()
    }

    /// Returns a channel that signals each change of [`Self::current`].
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.renewals.subscribe()
    }

    /// Returns the leaf certificate that this endpoint presents, as DER.
    pub fn shown(&self) -> Vec<u8> {
        self.state.lock().leaf.clone()
    }

    /// Returns the names of the files that were unusable at the last reload.
    #[doc(hidden)]
    pub fn refused_files(&self) -> Vec<&'static str> {
        self.state.lock().unusable_files.iter().copied().collect()
    }

    /// Reloads the files. Blocks on disk I/O.
    ///
    /// If the files are not valid together, their valid parts are still adopted. An unusable file is logged when it first fails.
    pub fn renew(&self) {
        let mut unusable_files = BTreeMap::new();
        let contents = self.files.read();
        if let Err(error) = contents.and_then(|contents| self.adopt(contents, CrlSource::File)) {
            if let Err(crl_error) = self.renew_crl() {
                unusable_files.insert(crl_error.name, crl_error);
            }
            // The errors of the other two parts are ignored, because `error` is logged.
            drop(self.renew_removed_authorities());
            drop(self.renew_certificate_and_key());
            unusable_files.insert(error.name, error);
        }
        let already_logged = std::mem::replace(
            &mut self.state.lock().unusable_files,
            unusable_files.keys().copied().collect(),
        );
        for error in unusable_files
            .values()
            .filter(|error| !already_logged.contains(error.name))
        {
            tracing::warn!(
                certificate = %self.files.certificate.path.display(),
                %error,
                "a changed file cannot be used: the one before stays in use until it is mended"
            );
        }
    }

    fn contents_in_use(&self) -> Contents {
        self.state.lock().in_use.clone()
    }

    /// Reloads only the revocation lists.
    fn renew_crl(&self) -> Result<(), CertificateError> {
        let crl = self.files.read_crl()?;
        let in_use = self.contents_in_use();
        self.adopt(Contents { crl, ..in_use }, CrlSource::File)
    }

    /// Reloads only the CA file, provided that it adds no CA.
    fn renew_removed_authorities(&self) -> Result<(), CertificateError> {
        let files = &self.files;
        let Some(pem) = files.read_authorities_if_none_added(&self.contents_in_use()) else {
            return Ok(());
        };
        let mut contents = self.contents_in_use();
        contents.authority = Some(pem);
        self.adopt(contents, CrlSource::InUse)
    }

    /// Reloads only the certificate and its key.
    fn renew_certificate_and_key(&self) -> Result<(), CertificateError> {
        let Contents { authority, crl, .. } = self.contents_in_use();
        // `read_with_crl` also reads the CA file. Those CAs are discarded below, in favour of the ones in use.
        let read = self.files.read_with_crl(crl)?;
        self.adopt(Contents { authority, ..read }, CrlSource::InUse)
    }

    /// Validates changed contents, builds a new value from them, and notifies the subscribers. An error changes nothing.
    fn adopt(&self, contents: Contents, crl_source: CrlSource) -> Result<(), CertificateError> {
        let mut state = self.state.lock();
        if contents == state.in_use {
            return Ok(());
        }
        let mut parsed = self.files.parse(&contents, crl_source)?;
        let adds_no_ca = |new: &Vec<u8>| self.files.adds_no_authority(new, &state.in_use);
        parsed.only_restricts = contents.certificate == state.in_use.certificate
            && contents.authority.iter().all(adds_no_ca);
        // New lists must not undo a revocation. The pattern matches whenever the endpoint has a CRL file.
        if let (Some(crl_file), Some(new_crl), Some(used_crl), Some(authorities)) = (
            &self.files.crl,
            &contents.crl,
            &state.in_use.crl,
            &parsed.authorities,
        ) {
            crl_file.check_not_older(new_crl, used_crl, authorities)?;
        }
        let leaf = parsed.chain[0].to_vec();
        state.current = (self.build)(&self.files, parsed)?;
        state.leaf = leaf;
        state.in_use = contents;
        self.renewals.send_replace(());
        tracing::info!(certificate = %self.files.certificate.path.display(), "new certificates are in use");
        Ok(())
    }

    /// Reloads the files periodically, until the future is dropped.
    pub async fn renew_forever(self: Arc<Self>)
    where
        T: Send + 'static,
    {
        loop {
            tokio::time::sleep(RENEWAL_PERIOD).await;
            let renewed = Arc::clone(&self);
            let renewing = tokio::task::spawn_blocking(move || renewed.renew());
            if let Err(error) = renewing.await {
                tracing::warn!(%error, "the certificates were not looked at");
            }
        }
    }
}

/// Returns the cryptography provider for all TLS connections.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::clone(&crate::p521::PROVIDER)
}
