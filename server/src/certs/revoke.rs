//! Runs `certs revoke`, which maintains the certificate revocation lists (CRLs) of a cluster's two CAs.
//!
//! `ca.crl` belongs to the CA for clients, and `peer-ca.crl` to the CA for connections between nodes. A CA's files are `STEM.pem`,
//! `STEM.key` and `STEM.crl`, all in one directory.
//!
//! While a new CA replaces an old one, `STEM.pem` holds the certificates of both, and `STEM.crl` holds the lists of both. The first
//! certificate is that of the *signing CA*, whose key is `STEM.key`. Only the list of the signing CA can be changed.

use std::error::Error;
use std::io::Write;
use std::path::Path;
use std::time::SystemTime;

use rcgen::{CertificateRevocationListParams, KeyIdMethod, RevokedCertParams, SerialNumber};
use x509_parser::parse_x509_crl;
use x509_parser::prelude::{Pem, parse_x509_pem};

use super::{AUTHORITY_DAYS, Authority, CLIENT_CA, DAY, PEER_CA, path, refused};
use crate::cli::{Failure, RevokeArgs, print_line, print_message};

/// Adds each certificate to the CRL of the CA that signed it. Both CRL files are rewritten, even if no certificate is given.
pub(super) fn run(RevokeArgs { dir, certificates }: &RevokeArgs) -> Result<(), Failure> {
    let authorities = [
        (CLIENT_CA, Authority::open(dir, CLIENT_CA)?),
        (PEER_CA, Authority::open(dir, PEER_CA)?),
    ];
    let file_failure = |file: &Path, error| refused(format!("{}: {error}", file.display()));
    let issuers_and_serials = certificates
        .iter()
        .map(|file| issuer_and_serial(dir, file).map_err(|error| file_failure(file, error)));
    let issuers_and_serials = issuers_and_serials.collect::<Result<Vec<_>, _>>()?;
    for (stem, authority) in authorities {
        let serials = issuers_and_serials
            .iter()
            .filter(|(issuer, _)| *issuer == stem)
            .map(|(_, serial)| serial.clone());
        let file = path(dir, stem, "crl");
        add_to_crl(dir, stem, &authority, serials).map_err(|error| file_failure(&file, error))?;
    }
    print_message(
        "Copy both lists to every node. A node that was started with them reads them again by itself:",
    )?;
    print_line(&format!(
        "--client-crl-file {} --peer-crl-file {}",
        path(dir, CLIENT_CA, "crl").display(),
        path(dir, PEER_CA, "crl").display()
    ))
}

fn read_first_pem(file: &Path) -> Result<Pem, Box<dyn Error>> {
    let bytes = std::fs::read(file)?;
    let (_, pem) = parse_x509_pem(&bytes).map_err(|_| "this is no file of PEM")?;
    Ok(pem)
}

/// Returns the file stem of the CA that signed a certificate, and the certificate's serial number.
fn issuer_and_serial(
    dir: &Path,
    file: &Path,
) -> Result<(&'static str, SerialNumber), Box<dyn Error>> {
    let pem = read_first_pem(file)?;
    let certificate = pem.parse_x509().map_err(|_| "this is no certificate")?;
    for stem in [CLIENT_CA, PEER_CA] {
        let authority = read_first_pem(&path(dir, stem, "pem"))?;
        if certificate
            .verify_signature(Some(authority.parse_x509()?.public_key()))
            .is_ok()
        {
            return Ok((stem, SerialNumber::from_slice(certificate.raw_serial())));
        }
    }
    Err(format!("no authority in {} has signed it", dir.display()).into())
}

/// A parsed PEM block, and its original text.
type PemBlock = (Pem, String);

fn read_pem_blocks(file: &Path) -> Result<Vec<PemBlock>, Box<dyn Error>> {
    let text = std::fs::read_to_string(file)?;
    let (mut rest, mut blocks) = (text.as_str(), Vec::new());
    while !rest.trim().is_empty() {
        let (after, pem) = parse_x509_pem(rest.as_bytes()).map_err(|_| "this is no file of PEM")?;
        let block;
        (block, rest) = rest.split_at(rest.len() - after.len());
        blocks.push((pem, format!("{}\n", block.trim())));
    }
    Ok(blocks)
}

/// Returns one item for each CA in `STEM.pem`, in the order of that file: the CA's newest CRL, or `None` if it has none.
///
/// The function fails if `STEM.crl` exists but lacks the signing CA's list, because a new list would lose the earlier revocations.
fn newest_crls(dir: &Path, stem: &str) -> Result<Vec<Option<PemBlock>>, Box<dyn Error>> {
    let file = path(dir, stem, "crl");
    let exists = file.try_exists()?;
    let crl_blocks = if exists {
        read_pem_blocks(&file)?
    } else {
        Vec::new()
    };
    let mut newest = Vec::new();
    for (authority, _) in read_pem_blocks(&path(dir, stem, "pem"))? {
        let (authority, mut signed_by_authority) = (authority.parse_x509()?, Vec::new());
        for block in &crl_blocks {
            let (pem, _) = block;
            let (_, list) = parse_x509_crl(&pem.contents)?;
            if list.verify_signature(authority.public_key()).is_ok() {
                signed_by_authority.push((list.crl_number().cloned(), block));
            }
        }
        let highest = signed_by_authority
            .into_iter()
            .max_by(|(number, _), (other_number, _)| number.cmp(other_number));
        newest.push(highest.map(|(_, block)| block.clone()));
    }
    let has_list_of_signing_ca = newest.first().is_some_and(Option::is_some);
    if exists && !has_list_of_signing_ca {
        let advice = "fetch the file back from a node, or remove it to begin an empty list";
        return Err(format!("it has no list of the authority that signs here: {advice}").into());
    }
    Ok(newest)
}

/// Adds serial numbers to a CA's CRL, and replaces the file atomically. The CRLs of the other trusted CAs stay in the file.
fn add_to_crl(
    dir: &Path,
    stem: &str,
    authority: &Authority,
    serials: impl Iterator<Item = SerialNumber>,
) -> Result<(), Box<dyn Error>> {
    let now = SystemTime::now();
    let revocation = |serial_number, revocation_time| RevokedCertParams {
        serial_number,
        revocation_time,
        reason_code: None,
        invalidity_date: None,
    };
    let (mut revoked, mut crls) = (Vec::new(), newest_crls(dir, stem)?.into_iter());
    // The first CRL is that of the signing CA. Its revocations are copied into the new list.
    if let Some((pem, _)) = crls.next().flatten() {
        let (_, old_list) = parse_x509_crl(&pem.contents)?;
        for old in old_list.iter_revoked_certificates() {
            revoked.push(revocation(
                SerialNumber::from_slice(old.raw_serial()),
                old.revocation_date.to_datetime(),
            ));
        }
    }
    for serial in serials {
        if revoked.iter().all(|old| old.serial_number != serial) {
            revoked.push(revocation(serial, now.into()));
        }
    }
    let list = CertificateRevocationListParams {
        this_update: now.into(),
        next_update: (now + u32::from(AUTHORITY_DAYS) * DAY).into(),
        // The number must rise with each change. The list only grows, so its length serves as the number.
        crl_number: (revoked.len() as u64 + 1).into(),
        issuing_distribution_point: None,
        revoked_certs: revoked,
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let mut temp_file = tempfile::NamedTempFile::new_in(dir)?;
    temp_file.write_all(list.signed_by(&authority.issuer)?.pem()?.as_bytes())?;
    for (_, other_crl) in crls.flatten() {
        temp_file.write_all(other_crl.as_bytes())?;
    }
    temp_file.as_file().sync_all()?;
    temp_file.persist(path(dir, stem, "crl"))?;
    Ok(std::fs::File::open(dir)?.sync_all()?)
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;
    use crate::cli::{CertsSubcommand, tree};

    /// Follows the steps of a CA rotation in `docs/operations/recovery.md`.
    #[test]
    fn no_revocation_is_lost_while_the_authorities_are_rotated() -> Result<(), Box<dyn Error>> {
        let dirs = [tempfile::tempdir()?, tempfile::tempdir()?];
        let [old, new] = [dirs[0].path(), dirs[1].path()];
        let certs = |dir: &Path, line: String| {
            let line = format!("multiraft certs {line} --dir {}", dir.display());
            let matches = tree::command().get_matches_from(line.split(' '));
            let matches = matches.subcommand_matches("certs").expect("it is given");
            let subcommand = CertsSubcommand::from_arg_matches(matches).expect("it is parsed");
            assert!(subcommand.run().is_ok(), "{line}");
        };
        let revoke = |dir: &Path, name: &str| {
            certs(dir, format!("client --name {name}"));
            certs(dir, format!("revoke {}/client-{name}.pem", dir.display()));
        };
        let append = |file: &str| {
            let both = [
                std::fs::read(new.join(file))?,
                std::fs::read(old.join(file))?,
            ];
            std::fs::write(new.join(file), both.concat())
        };
        let revocation_counts = || -> Result<Vec<usize>, Box<dyn Error>> {
            let crls = read_pem_blocks(&new.join("ca.crl"))?.into_iter();
            let count = |(pem, _): PemBlock| {
                Ok(parse_x509_crl(&pem.contents)?
                    .1
                    .iter_revoked_certificates()
                    .count())
            };
            crls.map(count).collect()
        };
        for dir in [old, new] {
            certs(dir, "init".to_owned());
            revoke(dir, "first");
        }
        let only_new_ca = std::fs::read(new.join("ca.pem"))?;
        append("ca.pem")?;
        append("ca.crl")?;
        revoke(new, "second");
        assert_eq!(revocation_counts()?, [2, 1]);
        revoke(old, "second");
        append("ca.crl")?;
        revoke(new, "third");
        assert_eq!(revocation_counts()?, [3, 2]);
        std::fs::write(new.join("ca.pem"), only_new_ca)?;
        certs(new, "revoke".to_owned());
        assert_eq!(revocation_counts()?, [3]);
        for damaged in [Vec::new(), std::fs::read(old.join("ca.crl"))?] {
            std::fs::write(new.join("ca.crl"), damaged)?;
            assert!(
                newest_crls(new, CLIENT_CA).is_err(),
                "it passes as a first run"
            );
        }
        Ok(())
    }
}
