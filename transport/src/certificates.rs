//! Certificates in files, which are read again while they are in use: certificates end, and who replaces them need not
//! start the process anew.
//!
//! ```text
//! files ─ open ─▶ in use ─ every two seconds: have they changed? ─▶ they can be used: in use from the next handshake on
//!                                                                ─▶ they cannot: logged, the old ones stay in use
//! ```
//! A new revocation list does not wait for a usable key, nor a new key for a usable list.
//! A handshake waits for no file. The owner of a connection verifies it again after a renewal ([`Renewed::subscribe`]).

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

/// A file with certificates or a key, as PEM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PemFile {
    /// What messages call it: the flag that names it.
    pub name: &'static str,
    /// Where it is.
    pub path: PathBuf,
}

/// A file that cannot be read, or has not what it should.
#[derive(Debug, thiserror::Error)]
#[error("{name} {}: {source}", path.display())]
pub struct CertificateError {
    name: &'static str,
    path: PathBuf,
    source: io::Error,
}

impl PemFile {
    /// Its bytes.
    pub fn read(&self) -> Result<Vec<u8>, CertificateError> {
        std::fs::read(&self.path).map_err(|source| self.error(source))
    }

    /// Its bytes without UTF-8 byte order marks. A mark would hide the section after it, also in concatenated files.
    pub fn read_pem(&self) -> Result<Vec<u8>, CertificateError> {
        let bytes = self.read()?;
        Ok(match str::from_utf8(&bytes) {
            Ok(text) => text.replace('\u{feff}', "").into(),
            Err(_) => bytes, // DER
        })
    }

    /// The file has not what it should.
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

    /// Its revocation lists: several as PEM, or one as DER.
    fn revocation_lists(
        &self,
        bytes: &[u8],
    ) -> Result<Vec<CertificateRevocationListDer<'static>>, CertificateError> {
        let lists: Result<Vec<_>, _> =
            CertificateRevocationListDer::pem_slice_iter(bytes).collect();
        let mut lists = lists.map_err(|error| self.unusable(error))?;
        if lists.is_empty() {
            lists.push(bytes.to_vec().into());
        }
        let mut issuers = BTreeSet::new();
        for list in &lists {
            let list = BorrowedCertRevocationList::from_der(list).map_err(|error| {
                self.unusable(format!(
                    "expected a revocation list of version 2, as PEM or DER: {error}"
                ))
            })?;
            // The verifier would read the first list only.
            if !issuers.insert(CertRevocationList::from(list).issuer().to_vec()) {
                return Err(
                    self.unusable("two revocation lists have the same issuer: keep the newer one")
                );
            }
        }
        Ok(lists)
    }

    /// A missing or older list would take revocations back.
    fn check_not_older(
        &self,
        new: &[u8],
        used: &[u8],
        authorities: &RootCertStore,
    ) -> Result<(), CertificateError> {
        let (new, used) = (self.revocation_lists(new)?, self.revocation_lists(used)?);
        let is_missing = |root| has_list_of(&used, root) && !has_list_of(&new, root);
        if authorities.roots.iter().any(is_missing) {
            return Err(self.unusable(
                "the list of an authority that is still trusted is missing: add it again",
            ));
        }
        for (_, used) in used.iter().flat_map(|list| parse_x509_crl(list)) {
            for (_, new) in new.iter().flat_map(|list| parse_x509_crl(list)) {
                if new.issuer() == used.issuer() && is_older(&new, &used) {
                    return Err(self.unusable(
                        "the list is older than the one in use: copy the newest one here",
                    ));
                }
            }
        }
        Ok(())
    }

    /// The authorities in it; there must be one.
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

    /// All its certificates; there must be one.
    fn certificates(&self, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
        let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
        match found {
            Ok(found) if found.is_empty() => Err(self.unusable("there is no certificate in it")),
            found => found.map_err(|error| self.unusable(error)),
        }
    }
}

/// A list is older by number or date, and newer by neither: an authority may begin to count anew, and a clock may be wrong.
/// But only a higher number may leave a certificate out. Else a list that was made from a lost or stale file would pass by its date.
fn is_older<'a>(new: &RevocationList<'a>, used: &RevocationList<'a>) -> bool {
    let number = new.crl_number().cmp(&used.crl_number());
    let date = new.last_update().cmp(&used.last_update());
    let serials = |list: &RevocationList<'a>| -> BTreeSet<Vec<u8>> {
        let revoked = list.iter_revoked_certificates();
        revoked.map(|one| one.raw_serial().to_vec()).collect()
    };
    (number.min(date).is_lt() && number.max(date).is_le())
        || (number.is_le() && !serials(used).is_subset(&serials(new)))
}

fn has_list_of(lists: &[CertificateRevocationListDer], authority: &TrustAnchor) -> bool {
    let mut lists = lists
        .iter()
        .flat_map(|list| BorrowedCertRevocationList::from_der(list));
    lists.any(|list| *CertRevocationList::from(list).issuer() == *authority.subject)
}

/// What one end of TLS needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The own certificate, and those between it and its authority.
    pub certificate: PemFile,
    /// Its key.
    pub key: PemFile,
    /// The authorities of the other ends, who must have a certificate then.
    pub authority: Option<PemFile>,
    /// Certificate revocation lists of those authorities, at most one of each. A list still counts after its next update is due.
    pub crl: Option<PemFile>,
}

/// What the files say.
#[derive(Clone, PartialEq, Eq)]
struct Contents {
    certificate: Vec<u8>,
    key: Vec<u8>,
    authority: Option<Vec<u8>>,
    crl: Option<Vec<u8>>,
}

/// The same, understood.
pub struct Certificates {
    /// The own certificate first.
    pub chain: Vec<CertificateDer<'static>>,
    /// Its key.
    pub key: PrivateKeyDer<'static>,
    /// The authorities of the other ends.
    pub authorities: Option<Arc<RootCertStore>>,
    /// Verifies the other ends against the authorities and their revocation lists.
    pub verifier: Option<Arc<dyn ClientCertVerifier>>,
    /// The same, but an end without a certificate passes.
    pub optional_verifier: Option<Arc<dyn ClientCertVerifier>>,
    /// The own certificate is the one in use, and no authority is new: these files can only take trust away.
    pub only_restricts: bool,
}

impl CertificateFiles {
    /// Those of a node, for which peers need certificates too.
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

    /// The same with a file of certificate revocation lists.
    #[must_use]
    pub fn with_crl(self, path: impl Into<PathBuf>) -> Self {
        let (name, path) = ("the revocation list", path.into());
        let crl = Some(PemFile { name, path });
        Self { crl, ..self }
    }

    fn read_crl(&self) -> Result<Option<Vec<u8>>, CertificateError> {
        self.crl.as_ref().map(PemFile::read_pem).transpose()
    }

    fn read_with(&self, crl: Option<Vec<u8>>) -> Result<Contents, CertificateError> {
        Ok(Contents {
            certificate: self.certificate.read_pem()?,
            key: self.key.read_pem()?,
            authority: self.authority.as_ref().map(PemFile::read_pem).transpose()?,
            crl,
        })
    }

    fn read(&self) -> Result<Contents, CertificateError> {
        self.read_with(self.read_crl()?)
    }

    /// The authorities' file, if it adds none to those in use. An end of trust waits for no other file.
    fn fewer_authorities(&self, used: &Contents) -> Option<Vec<u8>> {
        let new = self.authority.as_ref()?.read_pem().ok()?;
        self.adds_no_authority(&new, used).then_some(new)
    }

    fn adds_no_authority(&self, new: &[u8], used: &Contents) -> bool {
        let parse = |pem| self.authority.as_ref()?.certificates(pem).ok();
        let both = parse(new).zip(used.authority.as_deref().and_then(parse));
        both.is_some_and(|(new, known)| new.iter().all(|one| known.contains(one)))
    }

    fn parse(
        &self,
        contents: &Contents,
        list: CrlSource,
    ) -> Result<Certificates, CertificateError> {
        let key = PrivateKeyDer::from_pem_slice(&contents.key);
        let mut lists = Vec::new();
        if let (Some(file), Some(bytes)) = (&self.crl, &contents.crl) {
            if self.authority.is_none() {
                return Err(file.unusable("a revocation list needs its authority's certificate"));
            }
            lists = file.revocation_lists(bytes)?;
        }
        let (mut authorities, mut verifier, mut optional_verifier) = (None, None, None);
        if let (Some(file), Some(pem)) = (&self.authority, &contents.authority) {
            let trusted = file.parse_authorities(pem)?;
            let roots = authorities.insert(Arc::clone(&trusted.roots));
            // The list of another authority would take back every revocation.
            let is_ours = roots.roots.iter().any(|root| has_list_of(&lists, root));
            if let Some(crl) = self
                .crl
                .as_ref()
                .filter(|_| !is_ours && list == CrlSource::File)
            {
                return Err(crl.unusable(format!(
                    "no list in it is of an authority in {}",
                    file.path.display()
                )));
            }
            let suspect = self.crl.as_ref().unwrap_or(file);
            let built =
                client_verifiers(&trusted, lists).map_err(|error| suspect.unusable(error))?;
            [verifier, optional_verifier] = built.map(Some);
        }
        Ok(Certificates {
            chain: self.certificate.certificates(&contents.certificate)?,
            key: key.map_err(|error| self.key.unusable(error))?,
            authorities,
            verifier,
            optional_verifier,
            only_restricts: false,
        })
    }
}

/// Where a revocation list comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CrlSource {
    File,
    /// It is in use already, and may outlive its authority.
    InUse,
}

/// Makes what is used out of what the files say.
type Build<T> =
    dyn Fn(&CertificateFiles, Certificates) -> Result<T, CertificateError> + Send + Sync;

/// What is made of certificates in files: always of the newest that can be used.
pub struct Renewed<T> {
    files: CertificateFiles,
    build: Box<Build<T>>,
    state: Mutex<State<T>>,
    renewals: watch::Sender<()>,
}

struct State<T> {
    /// The files that were unusable at the last look: each is told once.
    unusable_files: BTreeSet<&'static str>,
    /// Other contents are tried at each look: a certificate may not be valid yet.
    used: Contents,
    current: T,
    /// The own certificate in `current`.
    leaf: Vec<u8>,
}

impl<T: Clone> Renewed<T> {
    /// Reads the files.
    ///
    /// # Errors
    /// At the start there are no older ones to go on with.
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
            used: contents,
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

    /// What is in use now.
    pub fn current(&self) -> T {
        self.state.lock().current.clone()
    }

    /// Changes each time that [`Self::current`] does.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.renewals.subscribe()
    }

    /// The own certificate that is in use now, as DER.
    pub fn shown(&self) -> Vec<u8> {
        self.state.lock().leaf.clone()
    }

    /// The names of the files that were unusable at the last look.
    #[doc(hidden)]
    pub fn refused_files(&self) -> Vec<&'static str> {
        self.state.lock().unusable_files.iter().copied().collect()
    }

    /// Looks at the files. Blocks for as long as their disk does.
    pub fn renew(&self) {
        let (files, mut unusable_files) = (&self.files, BTreeMap::new());
        if let Err(error) = files
            .read()
            .and_then(|contents| self.adopt(contents, CrlSource::File))
        {
            let used = || self.state.lock().used.clone();
            let list = files
                .read_crl()
                .and_then(|crl| self.adopt(Contents { crl, ..used() }, CrlSource::File));
            if let authority @ Some(_) = files.fewer_authorities(&used()) {
                drop(self.adopt(
                    Contents {
                        authority,
                        ..used()
                    },
                    CrlSource::InUse,
                ));
            }
            let Contents { authority, crl, .. } = used();
            drop(
                files
                    .read_with(crl)
                    .and_then(|own| self.adopt(Contents { authority, ..own }, CrlSource::InUse)),
            );
            unusable_files.extend(
                list.err()
                    .into_iter()
                    .chain([error])
                    .map(|error| (error.name, error)),
            );
        }
        let known = std::mem::replace(
            &mut self.state.lock().unusable_files,
            unusable_files.keys().copied().collect(),
        );
        for error in unusable_files
            .values()
            .filter(|error| !known.contains(error.name))
        {
            tracing::warn!(
                certificate = %self.files.certificate.path.display(),
                %error,
                "a changed file cannot be used: the one before stays in use until it is mended"
            );
        }
    }

    fn adopt(&self, contents: Contents, list: CrlSource) -> Result<(), CertificateError> {
        let mut state = self.state.lock();
        if contents == state.used {
            return Ok(());
        }
        let mut parsed = self.files.parse(&contents, list)?;
        let adds_none = |new: &Vec<u8>| self.files.adds_no_authority(new, &state.used);
        parsed.only_restricts = contents.certificate == state.used.certificate
            && contents.authority.iter().all(adds_none);
        if let (Some(file), Some(new), Some(used), Some(authorities)) = (
            &self.files.crl,
            &contents.crl,
            &state.used.crl,
            &parsed.authorities,
        ) {
            file.check_not_older(new, used, authorities)?;
        }
        (state.leaf, state.current, state.used) = (
            parsed.chain[0].to_vec(),
            (self.build)(&self.files, parsed)?,
            contents,
        );
        self.renewals.send_replace(());
        tracing::info!(certificate = %self.files.certificate.path.display(), "new certificates are in use");
        Ok(())
    }

    /// Looks at the files again and again, until it is dropped.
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

/// The ciphers.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::clone(&crate::p521::PROVIDER)
}
