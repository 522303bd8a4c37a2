//! Parses certificate revocation lists (CRLs), and checks that new lists undo no revocation. An *authority* is a CA.

use std::collections::BTreeSet;

use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateRevocationListDer, TrustAnchor};
use webpki::{BorrowedCertRevocationList, CertRevocationList};
use x509_parser::parse_x509_crl;
use x509_parser::revocation_list::CertificateRevocationList as RevocationList;

use super::{CertificateError, PemFile};

impl PemFile {
    /// Parses the file's revocation lists: any number in PEM form, or one in DER form.
    pub(super) fn revocation_lists(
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
    pub(super) fn check_not_older(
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
pub(super) fn has_list_of(lists: &[CertificateRevocationListDer], authority: &TrustAnchor) -> bool {
    let mut lists = lists
        .iter()
        .flat_map(|list| BorrowedCertRevocationList::from_der(list));
    lists.any(|list| *CertRevocationList::from(list).issuer() == *authority.subject)
}
