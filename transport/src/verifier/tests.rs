#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]

use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, RevokedCertParams, SigningKey,
    date_time_ymd,
};
use tokio_rustls::rustls::client::danger::ServerCertVerifier;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::normalised::{VERSION_3, contents, normalise_if_needed, sequence};
use super::*;

const REVOKED: u64 = 13;

struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: CertificateDer<'static>,
}

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(2));
    params.serial_number = (name == "revoked").then(|| REVOKED.into());
    params
}

impl Authority {
    fn new(name: &str, parent: Option<&Self>) -> Self {
        let (params, key) = (params(name), KeyPair::generate().unwrap());
        let certificate = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer),
            None => params.self_signed(&key),
        };
        Self {
            certificate: certificate.unwrap().into(),
            issuer: Issuer::new(params, key),
        }
    }

    /// A leaf with `CA:TRUE`, and the same as version 1.
    fn leaves(&self, change: fn(&mut CertificateParams)) -> [CertificateDer<'static>; 2] {
        let mut params = params("client");
        change(&mut params);
        let flagged = params.signed_by(&KeyPair::generate().unwrap(), &self.issuer);
        let flagged = CertificateDer::from(flagged.unwrap());
        let parsed = X509Certificate::from_der(&flagged).unwrap().1;
        let (body, key) = (parsed.tbs_certificate.as_ref(), parsed.public_key().raw);
        let fields = contents(body).unwrap().strip_prefix(VERSION_3).unwrap();
        let key_at = fields.windows(key.len()).position(|part| part == key);
        let old_body = sequence(&[&fields[..key_at.unwrap()], key]);
        let rest = contents(&flagged).unwrap().strip_prefix(body).unwrap();
        let algorithm = &rest[..2 + usize::from(rest[1])];
        let signature = self.issuer.key().sign(&old_body).unwrap();
        let bits = [3, u8::try_from(signature.len() + 1).unwrap(), 0];
        let old = sequence(&[&old_body, algorithm, &bits, &signature]);
        [flagged.clone(), old.into()]
    }

    fn roots(&self) -> Authorities {
        Authorities::new(vec![self.certificate.clone()])
    }

    fn verifier(&self) -> Arc<dyn ClientCertVerifier> {
        self.verifier_of(&self.roots())
    }

    fn verifier_of(&self, trusted: &Authorities) -> Arc<dyn ClientCertVerifier> {
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![RevokedCertParams {
                serial_number: REVOKED.into(),
                revocation_time: date_time_ymd(2020, 1, 1),
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = list.signed_by(&self.issuer).unwrap();
        let [required, _] = client_verifiers(trusted, vec![list.into()]).unwrap();
        required
    }
}

#[test]
fn unusual_leaves_pass_only_if_every_other_check_does() {
    let root = Authority::new("root", None);
    let (between, forger) = (
        Authority::new("between", Some(&root)),
        Authority::new("root", None),
    );
    let (verifier, now) = (root.verifier(), UnixTime::now());
    let passes = |leaf: &CertificateDer, others: &[CertificateDer]| {
        verifier.verify_client_cert(leaf, others, now).is_ok()
    };
    assert!(passes(&root.certificate, &[]));
    assert!(!passes(&forger.certificate, &[]));
    for leaf in root.leaves(|_| {}) {
        assert!(passes(&leaf, &[]));
        assert!(
            !passes(&normalise_if_needed(&leaf), &[]),
            "nobody has signed this form"
        );
        for at in 0..leaf.len() {
            let mut changed = leaf.to_vec();
            changed[at] ^= 1;
            assert!(!passes(&changed.into(), &[]), "byte {at}");
        }
    }
    for leaf in between.leaves(|_| {}) {
        assert!(passes(&leaf, std::slice::from_ref(&between.certificate)));
        assert!(!passes(&leaf, &[]));
    }
    let [for_servers, _] =
        root.leaves(|leaf| leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]);
    assert!(!passes(&for_servers, &[]));
    for (cause, leaves) in [
        ("forged", forger.leaves(|_| {})),
        (
            "expired",
            root.leaves(|leaf| leaf.not_after = date_time_ymd(2020, 1, 1)),
        ),
        (
            "revoked",
            root.leaves(|leaf| leaf.serial_number = Some(REVOKED.into())),
        ),
    ] {
        assert!(!leaves.iter().any(|leaf| passes(leaf, &[])), "{cause}");
    }
}

#[test]
fn a_self_signed_server_needs_trust_and_its_host_name() {
    let (trusted, other) = (Authority::new("one", None), Authority::new("one", None));
    let verifier = ServerVerifier::of_hosts(trusted.roots());
    for (server, host, passes) in [
        (&trusted, "localhost", true),
        (&trusted, "elsewhere", false),
        (&other, "localhost", false),
    ] {
        let (name, now) = (host.try_into().unwrap(), UnixTime::now());
        let result = verifier.verify_server_cert(&server.certificate, &[], &name, &[], now);
        assert_eq!(result.is_ok(), passes, "{host}");
    }
}

#[test]
fn the_path_length_constraint_of_a_root_applies() {
    let root = Authority::new("root", None);
    let (clients, now) = (root.verifier(), UnixTime::now());
    let servers = [
        ServerVerifier::of_hosts(root.roots()),
        ServerVerifier::of_nodes(root.roots().roots, root.verifier()),
    ];
    // The root allows two intermediate certificates. Its own certificate in a chain does not count.
    let (mut chain, mut issuer) = (vec![root.certificate.clone()], root);
    for length in 0..=3 {
        let [flagged, old] = issuer.leaves(|_| {});
        let [plain, _] = issuer.leaves(|leaf| leaf.is_ca = IsCa::NoCa);
        for leaf in [&plain, &flagged, &old] {
            let result = clients.verify_client_cert(leaf, &chain, now);
            assert_eq!(result.is_ok(), length <= 2, "{length}: {result:?}");
        }
        for (verifier, leaf) in servers
            .iter()
            .flat_map(|one| [(one, &plain), (one, &flagged)])
        {
            let name = "localhost".try_into().unwrap();
            let result = verifier.verify_server_cert(leaf, &chain, &name, &[], now);
            assert_eq!(result.is_ok(), length <= 2, "{length}: {result:?}");
        }
        issuer = Authority::new(&format!("below {length}"), Some(&issuer));
        chain.push(issuer.certificate.clone());
    }
}

#[test]
fn a_revoked_intermediate_in_the_file_of_authorities_admits_nobody() {
    let root = Authority::new("root", None);
    let [revoked, sound] = ["revoked", "sound"].map(|name| Authority::new(name, Some(&root)));
    let below = Authority::new("below", Some(&revoked));
    let cases = [
        (&below, false),
        (&revoked, false),
        (&sound, true),
        (&root, true),
    ];
    let file = cases.map(|(one, _)| one.certificate.clone());
    let verifier = root.verifier_of(&Authorities::new(file.to_vec()));
    for (issuer, passes) in cases {
        for leaf in issuer.leaves(|leaf| leaf.is_ca = IsCa::NoCa) {
            for chain in [&file[..], &[]] {
                let result = verifier.verify_client_cert(&leaf, chain, UnixTime::now());
                assert_eq!(result.is_ok(), passes, "{result:?}");
            }
        }
    }
}
