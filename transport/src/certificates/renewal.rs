//! Reloads the certificate files of a running endpoint. [`Renewed::renew`] runs one reload, which the code calls a *renewal*.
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
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::files::{Contents, CrlSource};
use super::{CertificateError, CertificateFiles, Certificates};

/// How often the files are read.
const RENEWAL_PERIOD: Duration = Duration::from_secs(2);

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

    /// Reloads only the CRLs.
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
    ///
    /// `crl_source` says whether the CRLs in `contents` were just read, or are those in use. Only CRLs that were just read must
    /// include one from a trusted CA.
    fn adopt(&self, contents: Contents, crl_source: CrlSource) -> Result<(), CertificateError> {
        let mut state = self.state.lock();
        if contents == state.in_use {
            return Ok(());
        }
        let mut parsed = self.files.parse(&contents, crl_source)?;
        let adds_no_ca = |new: &Vec<u8>| self.files.adds_no_authority(new, &state.in_use);
        // A reload that keeps the certificate and adds no CA can only reduce trust. A node accepts such a reload even if it
        // invalidates the node's own certificate.
        parsed.only_restricts = contents.certificate == state.in_use.certificate
            && contents.authority.iter().all(adds_no_ca);
        // New CRLs must not undo a revocation. The pattern matches whenever the endpoint has a CRL file.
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
