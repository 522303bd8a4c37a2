//! The revocation lists of both authorities: `ca.crl` and `peer-ca.crl`.

use std::error::Error;
use std::io::Write;
use std::path::Path;
use std::time::SystemTime;

use rcgen::{CertificateRevocationListParams, KeyIdMethod, RevokedCertParams, SerialNumber};
use x509_parser::parse_x509_crl;
use x509_parser::prelude::{Pem, parse_x509_pem};

use super::{AUTHORITY_DAYS, Authority, CLIENTS, DAY, PEERS, path, refused};
use crate::cli::{Failure, RevokeArgs, print_line};

pub(super) fn run(RevokeArgs { dir, certificates }: &RevokeArgs) -> Result<(), Failure> {
    let authorities = [
        (CLIENTS, Authority::open(dir, CLIENTS)?),
        (PEERS, Authority::open(dir, PEERS)?),
    ];
    let about = |file: &Path, error| refused(format!("{}: {error}", file.display()));
    let found = certificates
        .iter()
        .map(|file| identify(dir, file).map_err(|error| about(file, error)));
    let found = found.collect::<Result<Vec<_>, _>>()?;
    for (name, authority) in authorities {
        let serials = found
            .iter()
            .filter(|(issuer, _)| *issuer == name)
            .map(|(_, serial)| serial.clone());
        let file = path(dir, name, "crl");
        extend(dir, &file, &authority, serials).map_err(|error| about(&file, error))?;
    }
    print_line(&format!(
        "Copy both lists to every node. A node that was started with them reads them again by itself:\n--client-crl-file {} --peer-crl-file {}",
        path(dir, CLIENTS, "crl").display(),
        path(dir, PEERS, "crl").display()
    ))
}

fn read(file: &Path) -> Result<Pem, Box<dyn Error>> {
    Ok(parse_x509_pem(&std::fs::read(file)?)
        .map_err(|_| "this is no file of PEM")?
        .1)
}

/// The authority and the serial number of a certificate.
fn identify(dir: &Path, file: &Path) -> Result<(&'static str, SerialNumber), Box<dyn Error>> {
    let pem = read(file)?;
    let certificate = pem.parse_x509().map_err(|_| "this is no certificate")?;
    for name in [CLIENTS, PEERS] {
        let authority = read(&path(dir, name, "pem"))?;
        if certificate
            .verify_signature(Some(authority.parse_x509()?.public_key()))
            .is_ok()
        {
            return Ok((name, SerialNumber::from_slice(certificate.raw_serial())));
        }
    }
    Err(format!("no authority in {} has signed it", dir.display()).into())
}

/// Replaces a list by a longer one, at once.
fn extend(
    dir: &Path,
    file: &Path,
    authority: &Authority,
    serials: impl Iterator<Item = SerialNumber>,
) -> Result<(), Box<dyn Error>> {
    let now = SystemTime::now();
    let entry = |serial_number, revocation_time| RevokedCertParams {
        serial_number,
        revocation_time,
        reason_code: None,
        invalidity_date: None,
    };
    let mut revoked = Vec::new();
    if file.try_exists()? {
        let pem = read(file)?;
        for old in parse_x509_crl(&pem.contents)?.1.iter_revoked_certificates() {
            revoked.push(entry(
                SerialNumber::from_slice(old.raw_serial()),
                old.revocation_date.to_datetime(),
            ));
        }
    }
    for serial in serials {
        if revoked.iter().all(|old| old.serial_number != serial) {
            revoked.push(entry(serial, now.into()));
        }
    }
    let list = CertificateRevocationListParams {
        this_update: now.into(),
        next_update: (now + u32::from(AUTHORITY_DAYS) * DAY).into(),
        crl_number: (revoked.len() as u64 + 1).into(),
        issuing_distribution_point: None,
        revoked_certs: revoked,
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let mut new = tempfile::NamedTempFile::new_in(dir)?;
    new.write_all(list.signed_by(&authority.issuer)?.pem()?.as_bytes())?;
    new.as_file().sync_all()?;
    new.persist(file)?;
    Ok(std::fs::File::open(dir)?.sync_all()?)
}
