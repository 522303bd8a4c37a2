//! Implements `multiraft certs`, a minimal certificate authority (CA) for getting started. The command creates a cluster's two CAs, and
//! the certificates that they sign.
//!
//! ```text
//! ca.pem        ca.key           signs  node-1.pem        a node's server certificate for its clients
//!                                       client-alice.pem  a client certificate
//! peer-ca.pem   peer-ca.key      signs  node-1-peer.pem   a node's certificate for connections between nodes
//! ```
//! The CAs are separate, so that the key that signs client certificates cannot admit a node to the cluster. Each certificate
//! is stored beside its private key, as `STEM.pem` and `STEM.key`. An existing key or certificate is never overwritten, and only the
//! owner can read the files.

pub(crate) mod credentials;
pub(crate) mod ignore;
mod revoke;
pub(crate) mod tenant;

use std::fs::{DirBuilder, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use multiraft_engine::types::NodeId;
use multiraft_server_service::access::certificate::TENANT_URI;
use multiraft_server_service::config::OPERATOR;
use multiraft_transport::CertificateFiles;
use multiraft_transport::credentials::{node_uri, seat_uri};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType,
};
use x509_parser::prelude::{GeneralName, Pem};

use crate::cli::{
    CertsSubcommand, ClientCertArgs, Failure, InitCertsArgs, NodeCertArgs, print_line,
    print_message,
};

/// The file stem of the CA that signs client certificates and the nodes' server certificates.
const CLIENT_CA: &str = "ca";
/// The file stem of the CA that signs the certificates for connections between nodes.
const PEER_CA: &str = "peer-ca";
/// The validity period of a CA, in days.
pub(crate) const AUTHORITY_DAYS: u16 = 3650;
/// A certificate is backdated by this time, because the clocks of hosts can differ.
const CLOCK_SKEW: Duration = Duration::from_hours(1);
const DAY: Duration = Duration::from_hours(24);

impl CertsSubcommand {
    pub(crate) fn run(&self) -> Result<(), Failure> {
        match self {
            Self::Init(args) => init(args),
            Self::Node(args) => node(args),
            Self::Client(args) => client(args),
            Self::Revoke(args) => revoke::run(args),
        }
    }
}

/// Runs `certs init`.
fn init(InitCertsArgs { dir, cluster }: &InitCertsArgs) -> Result<(), Failure> {
    make_authorities(dir, *cluster)?;
    let dir_text = dir.display();
    print_message(&format!(
        "{dir_text} has the authorities of cluster {cluster}. Now make certificates for each node and for the \
         operator:\n  \
         multiraft certs node --dir {dir_text} --node 1 --host NAME-OR-ADDRESS\n  \
         multiraft certs client --dir {dir_text} --name {OPERATOR}"
    ))
}

/// Creates both CAs of a cluster in `dir`: one for clients and one for peers.
pub(crate) fn make_authorities(dir: &Path, cluster: u64) -> Result<(), Failure> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(|source| Failure::file(dir, source))?;
    let mut authorities = Vec::new();
    for (stem, holders) in [(CLIENT_CA, "clients"), (PEER_CA, "nodes")] {
        // The common name has a random part. When a new CA replaces an old one, revocation lists tell the two apart by that name.
        let mut params = authority_params(
            &format!("multiraft {holders} {:08x}", rand::random::<u32>()),
            AUTHORITY_DAYS,
        )?;
        let uri = cluster_uri(cluster).try_into().map_err(library_error)?;
        params.subject_alt_names.push(SanType::URI(uri));
        let key = new_key()?;
        let certificate = params.self_signed(&key).map_err(library_error)?;
        authorities.push(IssuedCertificate {
            stem: stem.to_owned(),
            certificate,
            key,
        });
    }
    save(dir, &authorities)
}

/// The owner of a node certificate: one node id, or a range of seats.
#[derive(Clone, Copy)]
enum Holder {
    Node(u32),
    /// An inclusive range of seats. A seat is a number that a machine keeps, whereas its node id changes whenever its disk is
    /// replaced. A seat's certificate is valid for all of those ids.
    Seats((u32, u32)),
}

impl Holder {
    /// Returns the name for messages, such as `node 1`.
    fn title(self) -> String {
        match self {
            Self::Node(node) => format!("node {node}"),
            Self::Seats((first, last)) if first == last => format!("seat {first}"),
            Self::Seats((first, last)) => format!("seat {first}-{last}"),
        }
    }

    /// Returns the file stems of the server certificate and of the peer certificate.
    fn file_stems(self) -> [String; 2] {
        let server_stem = self.title().replace(' ', "-");
        [server_stem.clone(), format!("{server_stem}-peer")]
    }

    /// Returns the URIs that name the holder in its peer certificate.
    fn uris(self, cluster: u64) -> Result<Vec<String>, Failure> {
        match self {
            Self::Node(node) => NodeId::new(node)
                .map(|id| vec![node_uri(cluster, id)])
                .ok_or_else(|| refused("nodes are counted from 1".to_owned())),
            Self::Seats((first, last)) => {
                Ok((first..=last).map(|seat| seat_uri(cluster, seat)).collect())
            }
        }
    }
}

/// Runs `certs node`, for a node id or for a range of seats.
fn node(args: &NodeCertArgs) -> Result<(), Failure> {
    let (dir, seat) = (&args.dir, args.seat);
    let holder = seat.map(Holder::Seats).or(args.node.map(Holder::Node));
    let holder = holder.expect("clap requires a seat or a node");
    let cluster = issue_node_certificates(holder, dir, &args.host, args.days)?;
    let title = holder.title();
    // The text follows `--` in the printed command: `--node 1`, or `--seat 1 --join RAFT_ADDRESS`.
    let identity_flags = seat.map_or(title.clone(), |(first, _)| {
        format!("seat {first} --join RAFT_ADDRESS")
    });
    let file = |stem: &str, extension| path(dir, stem, extension).display().to_string();
    let [server_stem, peer_stem] = holder.file_stems();
    let (ca, peer_ca) = (file(CLIENT_CA, "pem"), file(PEER_CA, "pem"));
    print_message(&format!(
        "{title} needs its four files, {ca} and {peer_ca}, and is started with:"
    ))?;
    print_line(&format!(
        "multiraft serve --{identity_flags} --cluster-id {cluster} \\\n  \
         --peer-cert-file {} --peer-key-file {} --peer-trusted-ca-file {peer_ca} \\\n  \
         --cert-file {} --key-file {} --trusted-ca-file {ca}",
        file(&peer_stem, "pem"),
        file(&peer_stem, "key"),
        file(&server_stem, "pem"),
        file(&server_stem, "key"),
    ))
}

/// Issues a node's server certificate and peer certificate. Returns the cluster id that is stored in the CA.
pub(crate) fn make_node(
    dir: &Path,
    node: u32,
    hosts: &[String],
    days: u16,
) -> Result<u64, Failure> {
    issue_node_certificates(Holder::Node(node), dir, hosts, days)
}

/// Issues the holder's server certificate and peer certificate. Returns the cluster id that is stored in the CA.
fn issue_node_certificates(
    holder: Holder,
    dir: &Path,
    hosts: &[String],
    days: u16,
) -> Result<u64, Failure> {
    let (client_ca, peer_ca) = (
        Authority::open(dir, CLIENT_CA)?,
        Authority::open(dir, PEER_CA)?,
    );
    let common_name = format!("multiraft {}", holder.title());
    let mut server_params = params(&common_name, days)?;
    let local_hosts = ["localhost", "*.localhost", "127.0.0.1"].map(str::to_owned);
    server_params.subject_alt_names = alt_names(&[&local_hosts, hosts].concat())?;
    server_params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];

    let mut peer_params = params(&common_name, days)?;
    for uri in holder.uris(peer_ca.cluster)? {
        let uri = uri.try_into().map_err(library_error)?;
        peer_params.subject_alt_names.push(SanType::URI(uri));
    }
    peer_params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    let [server_stem, peer_stem] = holder.file_stems();
    let server_certificate = client_ca.sign(server_stem, &server_params)?;
    let peer_certificate = peer_ca.sign(peer_stem, &peer_params)?;
    save(dir, &[server_certificate, peer_certificate])?;
    Ok(peer_ca.cluster)
}

/// Returns the paths of the peer certificate, key and CA for a node whose certificates [`make_node`] has issued.
pub(crate) fn peer_files(dir: &Path, node: u32) -> CertificateFiles {
    let [_, peer_stem] = Holder::Node(node).file_stems();
    let file = |extension| path(dir, &peer_stem, extension);
    CertificateFiles::new(file("pem"), file("key"), path(dir, PEER_CA, "pem"))
}

/// Runs `certs client`.
fn client(args: &ClientCertArgs) -> Result<(), Failure> {
    let (dir, stem) = (&args.dir, format!("client-{}", args.name));
    let client_ca = Authority::open(dir, CLIENT_CA)?;
    let mut params = params(&args.name, args.days)?;
    params.subject_alt_names = alt_names(&args.host)?;
    // A host name can select a Raft group: `orders.localhost` selects the group `orders`. A certificate with `--host` gives access
    // only to the groups that its host names select. The alternative name `TENANT_URI` tells the nodes to enforce that restriction.
    if !args.host.is_empty() {
        params
            .subject_alt_names
            .push(SanType::URI(TENANT_URI.try_into().map_err(library_error)?));
    }
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    save(dir, &[client_ca.sign(stem.clone(), &params)?])?;
    print_line(&format!(
        "client subcommands use it with:\n--cacert {} --cert {} --key {}",
        path(dir, CLIENT_CA, "pem").display(),
        path(dir, &stem, "pem").display(),
        path(dir, &stem, "key").display(),
    ))
}

/// A CA that was loaded from its certificate file and key file.
struct Authority {
    issuer: Issuer<'static, KeyPair>,
    cluster: u64,
}

impl Authority {
    fn open(dir: &Path, stem: &str) -> Result<Self, Failure> {
        let read = |extension| {
            let path = path(dir, stem, extension);
            std::fs::read_to_string(&path).map_err(|source| match source.kind() {
                ErrorKind::NotFound => refused(format!(
                    "{} is not there: make the authorities first, with `multiraft certs init --dir {}`",
                    path.display(),
                    dir.display()
                )),
                _ => Failure::file(&path, source),
            })
        };
        let (certificate, key) = (read("pem")?, read("key")?);
        let cluster = cluster_id_in(&certificate).ok_or_else(|| {
            refused(format!(
                "{} is not of `multiraft certs init`: sign with the tools of its authority",
                path(dir, stem, "pem").display()
            ))
        })?;
        let key = KeyPair::from_pem(&key).map_err(library_error)?;
        let issuer = Issuer::from_ca_cert_pem(&certificate, key).map_err(library_error)?;
        Ok(Self { issuer, cluster })
    }

    /// Generates a key, and signs a certificate for it. Both are later saved under the file stem `stem`.
    fn sign(&self, stem: String, params: &CertificateParams) -> Result<IssuedCertificate, Failure> {
        let key = new_key()?;
        let certificate = params
            .signed_by(&key, &self.issuer)
            .map_err(library_error)?;
        Ok(IssuedCertificate {
            stem,
            certificate,
            key,
        })
    }
}

/// A certificate and its private key, which are not saved yet.
struct IssuedCertificate {
    /// The name of both files, without the extension.
    stem: String,
    certificate: Certificate,
    key: KeyPair,
}

/// Returns the URI with which a CA's certificate stores the cluster id, as a subject alternative name.
fn cluster_uri(cluster: u64) -> String {
    format!("multiraft://{cluster}")
}

/// Reads the cluster id from a CA's certificate, which is given as PEM.
fn cluster_id_in(authority: &str) -> Option<u64> {
    let pem = Pem::iter_from_buffer(authority.as_bytes()).next()?.ok()?;
    let certificate = pem.parse_x509().ok()?;
    let alt_names = certificate.subject_alternative_name().ok()??;
    alt_names
        .value
        .general_names
        .iter()
        .find_map(|name| match name {
            GeneralName::URI(uri) => uri.strip_prefix("multiraft://")?.parse().ok(),
            _ => None,
        })
}

/// Returns the parameters that all certificates share: the common name and the validity period.
fn params(common_name: &str, days: u16) -> Result<CertificateParams, Failure> {
    let mut params = CertificateParams::new(Vec::new()).map_err(library_error)?;
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    let now = SystemTime::now();
    params.not_before = (now - CLOCK_SKEW).into();
    params.not_after = (now + u32::from(days) * DAY).into();
    Ok(params)
}

/// Returns the parameters of a CA that can sign certificates and revocation lists, but no intermediate CA.
fn authority_params(common_name: &str, days: u16) -> Result<CertificateParams, Failure> {
    let mut params = params(common_name, days)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// Writes a self-signed certificate to `file`, and its private key beside it.
pub(crate) fn self_sign(file: &Path, hosts: &[String], days: u16) -> Result<(), Failure> {
    let (dir, stem) = (
        file.parent().unwrap_or(file),
        file.file_stem().unwrap_or_default(),
    );
    let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(|source| Failure::file(dir, source))?;
    let mut params = params("multiraft", days)?;
    params.subject_alt_names = alt_names(hosts)?;
    let key = new_key()?;
    let certificate = params.self_signed(&key).map_err(library_error)?;
    let issued = IssuedCertificate {
        stem: stem.to_string_lossy().into_owned(),
        certificate,
        key,
    };
    save(dir, &[issued])
}

/// Converts host names and IP addresses into subject alternative names.
fn alt_names(hosts: &[String]) -> Result<Vec<SanType>, Failure> {
    let params = CertificateParams::new(hosts).map_err(library_error)?;
    Ok(params.subject_alt_names)
}

fn path(dir: &Path, stem: &str, extension: &str) -> PathBuf {
    dir.join(format!("{stem}.{extension}"))
}

/// Writes the certificates and their keys. If a write fails, the files that were already written are removed.
fn save(dir: &Path, issued: &[IssuedCertificate]) -> Result<(), Failure> {
    let files = issued.iter().flat_map(|it| {
        [
            (path(dir, &it.stem, "key"), it.key.serialize_pem()),
            (path(dir, &it.stem, "pem"), it.certificate.pem()),
        ]
    });
    let files: Vec<_> = files.collect();
    if let Some((existing, _)) = files.iter().find(|(path, _)| path.exists()) {
        return Err(refused(format!(
            "{} is there already, and is not written over: move it and its key away to have new ones",
            existing.display()
        )));
    }
    for (written_count, (path, text)) in files.iter().enumerate() {
        // Private keys get a `.gitignore` rule before they are written.
        ignore::ignore_if_secret(path);
        if let Err(source) = write_new(path, text) {
            for (path, _) in &files[..written_count] {
                std::fs::remove_file(path).ok(); // best effort; the write error is reported below
            }
            return Err(Failure::file(path, source));
        }
    }
    let synced = std::fs::File::open(dir).and_then(|dir| dir.sync_all());
    synced.map_err(|source| Failure::file(dir, source))
}

fn write_new(path: &Path, text: &str) -> std::io::Result<()> {
    let mut options = OpenOptions::new();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(text.as_bytes())
        .and_then(|()| file.sync_all())
        .inspect_err(|_| {
            std::fs::remove_file(path).ok(); // a partial file would block the next attempt
        })
}

/// Returns the error for a request that the command refuses.
fn refused(message: String) -> Failure {
    let what = "certs";
    Failure::Refused { what, message }
}

/// Generates a P-256 key. The library's default curve is P-384, whose handshakes take many times the CPU time.
fn new_key() -> Result<KeyPair, Failure> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(library_error)
}

/// Converts an error of the certificate library, `rcgen`.
fn library_error(error: rcgen::Error) -> Failure {
    Failure::node("certs", error)
}
