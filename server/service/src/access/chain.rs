//! Trims a client's certificate chain to the part that verification can use. The listener does this after the TLS handshake,
//! because each call that is forwarded to another node carries the chain.

use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

/// Returns the leaf certificate, and one copy of each certificate that may be its direct or indirect issuer. An unparsable chain
/// is returned unchanged.
pub(crate) fn without_unrelated(chain: &[CertificateDer<'static>]) -> Vec<CertificateDer<'static>> {
    let parsed = chain
        .iter()
        .map(|der| Some(X509Certificate::from_der(der).ok()?.1));
    let Some(parsed) = (chain.len() > 1)
        .then(|| parsed.collect::<Option<Vec<_>>>())
        .flatten()
    else {
        return chain.to_vec();
    };
    let mut candidates: Vec<_> = chain.iter().zip(&parsed).skip(1).collect();
    let (mut kept, mut unresolved_issuers) =
        (vec![chain[0].clone()], vec![parsed[0].issuer().as_raw()]);
    // The search starts at the leaf's issuer, and follows the issuer of each certificate that it keeps.
    while let Some(issuer) = unresolved_issuers.pop() {
        for (der, parsed) in
            candidates.extract_if(.., |(_, parsed)| parsed.subject().as_raw() == issuer)
        {
            if !kept.contains(der) {
                kept.push(der.clone());
                unresolved_issuers.push(parsed.issuer().as_raw());
            }
        }
    }
    kept
}
