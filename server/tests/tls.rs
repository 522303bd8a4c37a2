//! The API with certificates, as etcd's clients and operators come to it.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use multiraft_proto::descriptor_pool;
use multiraft_proto::etcdserverpb::MemberAddRequest;
use multiraft_proto::etcdserverpb::cluster_client::ClusterClient;
use multiraft_proto::node::WatchRequest;
use multiraft_proto::node::node_client::NodeClient;
use multiraft_server_service::access::certificate::TENANT_URI;
use multiraft_tests_harness::{Running, free_ports};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};
use tonic::{Code, Request, Status};

use crate::support::certificates::Authority;
use crate::support::judge::build_go;
use crate::support::process::program;
use crate::support::{PATIENCE, Process, wait};

/// A node with TLS, and a client of it.
struct Secure {
    process: Process,
    authority: Authority,
}

impl Secure {
    fn start() -> Self {
        let authority = Authority::new();
        let files = authority.sign("node", &["localhost", "orders.localhost"]);
        Self::start_with(authority, &files)
    }

    fn start_with(authority: Authority, (certificate, key): &(PathBuf, PathBuf)) -> Self {
        let flags =
            "--client-cert-auth --reader=reader --writer=writer --client=user --log-level=debug";
        let mut flags: Vec<_> = flags.split(' ').map(str::to_owned).collect();
        for (flag, path) in [
            ("--cert-file", certificate),
            ("--key-file", key),
            ("--trusted-ca-file", &authority.path("ca.pem")),
        ] {
            flags.push(format!("{flag}={}", path.display()));
        }
        Self {
            process: Process::spawn(1, authority.path("data"), flags),
            authority,
        }
    }

    /// An operator's certificate, as soon as the node serves.
    fn operator(&self) -> (PathBuf, PathBuf) {
        let operator = self.authority.sign("multiraft-operator", &[]);
        self.wait_for(&operator);
        operator
    }

    fn wait_for(&self, operator: &(PathBuf, PathBuf)) {
        wait::until_blocking("the operator is served", || {
            let output = self.ask(operator, &["node", "status"]);
            wait::require(output.status.success(), output)
        });
    }

    /// A verb, by whoever has this certificate.
    fn ask(&self, (certificate, key): &(PathBuf, PathBuf), arguments: &[&str]) -> Output {
        let mut verb = program();
        verb.args(arguments);
        verb.arg("--endpoint")
            .arg(format!("localhost:{}", self.process.api_port));
        verb.arg("--cacert").arg(self.authority.path("ca.pem"));
        verb.arg("--cert").arg(certificate).arg("--key").arg(key);
        verb.output().unwrap()
    }

    fn done(&self, files: &(PathBuf, PathBuf), arguments: &[&str]) -> String {
        let output = self.ask(files, arguments);
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn refused(&self, files: &(PathBuf, PathBuf), arguments: &[&str]) -> String {
        let output = self.ask(files, arguments);
        assert!(!output.status.success(), "{arguments:?}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    }
}

#[expect(deprecated, reason = "what the node has, too")]
fn provider() -> CryptoProvider {
    ring::default_provider()
}

/// What a page says to a client that knows no newer HTTP than 1.1, and the certificate that the node has shown.
fn page(node: &Secure, files: &(PathBuf, PathBuf), path: &str) -> io::Result<(String, Vec<u8>)> {
    let mut roots = RootCertStore::empty();
    let authority = CertificateDer::from_pem_file(node.authority.path("ca.pem")).unwrap();
    roots.add(authority).unwrap();
    let own = CertificateDer::from_pem_file(&files.0).unwrap();
    let key = PrivateKeyDer::from_pem_file(&files.1).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(provider()));
    let config = config.with_safe_default_protocol_versions().unwrap();
    let config = config.with_root_certificates(roots);
    let mut config = config.with_client_auth_cert(vec![own], key).unwrap();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    let host = "localhost".try_into().unwrap();
    let session = ClientConnection::new(Arc::new(config), host).unwrap();
    let socket = TcpStream::connect(("127.0.0.1", node.process.api_port))?;
    let mut stream = StreamOwned::new(session, socket);
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
    )?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer)?;
    let shown = stream.conn.peer_certificates().unwrap()[0].to_vec();
    Ok((String::from_utf8(answer).unwrap(), shown))
}

#[test]
fn new_certificates_are_shown_without_a_restart() {
    let node = Secure::start();
    let operator = node.authority.sign("multiraft-operator", &[]);
    let (version, first) =
        wait::until_blocking("the page is served", || page(&node, &operator, "/version"));
    assert!(version.starts_with("HTTP/1.1 200") && version.contains("etcdserver"));
    let (metrics, _) = page(&node, &operator, "/metrics").unwrap();
    assert!(metrics.contains("process_resident_memory_bytes"));

    // A file that is only half there changes nothing.
    let certificate = node.authority.path("node.pem");
    std::fs::write(&certificate, "-----BEGIN CERT").unwrap();
    node.process.until_logged("cannot be used");
    assert_eq!(page(&node, &operator, "/version").unwrap().1, first);
    node.authority.sign("node", &["localhost"]);
    wait::until_blocking("the certificate changes", || {
        wait::require(page(&node, &operator, "/version").unwrap().1 != first, ())
    });
    node.done(&operator, &["node", "status"]);
}

/// A connection with this certificate.
fn connect(node: &Secure, (certificate, key): &(PathBuf, PathBuf)) -> Channel {
    let read = |path: &Path| std::fs::read(path).unwrap();
    let authority = Certificate::from_pem(read(&node.authority.path("ca.pem")));
    let tls = ClientTlsConfig::new()
        .ca_certificate(authority)
        .identity(Identity::from_pem(read(certificate), read(key)));
    let address = format!("https://localhost:{}", node.process.api_port);
    let endpoint = Channel::from_shared(address).unwrap().tls_config(tls);
    endpoint.unwrap().connect_lazy()
}

/// What somebody with this certificate is told who has a member added to `orders`, as etcd's clients do it.
async fn adding(node: &Secure, files: &(PathBuf, PathBuf)) -> Result<(), Status> {
    let channel = connect(node, files);
    let mut request = Request::new(MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
        is_learner: false,
    });
    let group = "orders".parse().unwrap();
    request.metadata_mut().insert("multiraft-group", group);
    let added = ClusterClient::new(channel).member_add(request).await;
    added.map(drop)
}

fn stranger(files: &Path) -> (PathBuf, PathBuf) {
    let other = Authority::new();
    let (certificate, key) = other.sign("stranger", &[]);
    let copies = (files.join("stranger.pem"), files.join("stranger.key"));
    std::fs::copy(certificate, &copies.0).unwrap();
    std::fs::copy(key, &copies.1).unwrap();
    copies
}

#[test]
fn refused_handshakes_are_logged_with_address_and_cause_at_a_limited_rate() {
    let node = Secure::start();
    node.operator();
    let (stranger, began) = (stranger(node.authority.dir.path()), Instant::now());
    let warnings = || -> Vec<String> {
        let log = node.process.log();
        let lines = log.lines().filter(|line| line.contains("TLS handshake"));
        lines.map(str::to_owned).collect()
    };
    let mut attempts = 0;
    while attempts < 50 || warnings().is_empty() {
        assert!(began.elapsed() < PATIENCE);
        page(&node, &stranger, "/version").unwrap_err();
        attempts += 1;
    }
    let warnings = warnings();
    assert!(warnings.len() as u64 <= 1 + began.elapsed().as_secs());
    for part in ["WARN", "127.0.0.1:", "certificate"] {
        assert!(warnings[0].contains(part), "{warnings:?}");
    }
}

/// The node's alert races with the client's first request, so the calls fail in several ways.
#[test]
fn a_refused_certificate_is_named_and_is_no_timeout() {
    let node = Secure::start();
    node.operator();
    let stranger = stranger(node.authority.dir.path());
    for _ in 0..30 {
        let error = node.refused(&stranger, &["kv", "get", "key", "--timeout", "100s"]);
        assert!(!error.contains("no answer within"), "{error}");
        assert!(error.contains("certificate"), "{error}");
    }
}

#[test]
fn one_self_signed_certificate_is_authority_server_and_client() {
    let authority = Authority::new();
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let name = &mut params.distinguished_name;
    name.push(rcgen::DnType::CommonName, "multiraft-operator");
    let files = (authority.path("ca.pem"), authority.path("ca.key"));
    let certificate = params.self_signed(&key).unwrap().pem();
    for (file, pem) in [(&files.0, certificate), (&files.1, key.serialize_pem())] {
        // With a byte order mark, as some editors write it.
        std::fs::write(file, format!("\u{feff}{pem}")).unwrap();
    }
    let node = Secure::start_with(authority, &files);
    node.wait_for(&files);
    node.refused(&stranger(node.authority.dir.path()), &["node", "status"]);
}

#[test]
#[ignore = "needs openssl"]
fn a_key_on_the_curve_p521_serves_authority_server_and_client() {
    for hash in ["-sha256", "-sha512"] {
        let authority = Authority::new();
        let files = (authority.path("ca.pem"), authority.path("ca.key"));
        let mut openssl = Command::new("openssl");
        openssl.args(["req", "-x509", "-nodes", hash, "-newkey", "ec"]);
        openssl.args(["-pkeyopt", "ec_paramgen_curve:P-521"]);
        openssl.args(["-subj", "/CN=multiraft-operator"]);
        openssl.args(["-addext", "subjectAltName=DNS:localhost"]);
        openssl.arg("-out").arg(&files.0);
        let made = openssl
            .arg("-keyout")
            .arg(&files.1)
            .output()
            .expect("openssl runs");
        assert!(made.status.success(), "{made:?}");
        Secure::start_with(authority, &files).wait_for(&files);
    }
}

#[test]
fn certificates_let_in_whom_they_are_for() {
    let node = Secure::start();
    let operator = node.operator();
    for name in ["orders", "bills"] {
        node.done(&operator, &["group", "create", name]);
        node.done(&operator, &["kv", "put", "--group", name, "owner", name]);
    }

    let stranger = stranger(node.authority.dir.path());
    node.refused(&stranger, &["kv", "get", "--group", "orders", "owner"]);

    // The certificate of a tenant chooses his group, and opens no other, and not the node.
    let tenant = node.authority.sign("tenant", &["orders.localhost"]);
    let own = ["kv", "get", "--group", "orders", "owner"];
    assert_eq!(node.done(&tenant, &own), "orders");
    let other = node.refused(&tenant, &["kv", "get", "--group", "bills", "owner"]);
    assert!(other.contains("PERMISSION_DENIED"), "{other}");
    let groups = node.refused(&tenant, &["group", "list"]);
    assert!(groups.contains("PERMISSION_DENIED"), "{groups}");

    // One that is for no group in particular makes nobody an operator.
    let user = node.authority.sign("user", &[]);
    assert_eq!(node.done(&user, &own), "orders");
    let groups = node.refused(&user, &["group", "list"]);
    assert!(groups.contains("--reader"), "{groups}");

    // Nor may they place members, or have the node connect to where they like.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for who in [&tenant, &user] {
        let refused = runtime.block_on(adding(&node, who)).unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
        assert!(refused.message().contains("only operators"), "{refused}");
    }
    runtime.block_on(adding(&node, &operator)).unwrap();
}

#[test]
#[ignore = "needs Go"]
fn etcds_own_client_comes_with_a_certificate_to_its_group() {
    let program = build_go("etcd/clients").unwrap();
    let node = Secure::start();
    let operator = node.operator();
    node.done(&operator, &["group", "create", "orders"]);
    node.done(&operator, &["kv", "put", "--group", "orders", "k", "one"]);
    let etcdctl = |(certificate, key): &(PathBuf, PathBuf), arguments: &[&str]| {
        let mut etcdctl = Command::new(&program);
        etcdctl.arg("etcdctl").args(arguments);
        etcdctl.arg(format!(
            "--endpoints=https://localhost:{}",
            node.process.api_port
        ));
        etcdctl.arg("--cacert").arg(node.authority.path("ca.pem"));
        etcdctl.arg("--cert").arg(certificate).arg("--key").arg(key);
        etcdctl.output().unwrap()
    };
    let tenant = node.authority.sign("tenant", &["orders.localhost"]);
    for (arguments, want) in [
        (&["get", "k"][..], "k\none\n"),
        (&["put", "k", "two"], "OK\n"),
        (
            &["member", "list", "--write-out=fields"],
            "\"MemberID\" : 1\n",
        ),
        (
            &[
                "snapshot",
                "save",
                node.authority.path("saved").to_str().unwrap(),
            ],
            "Snapshot saved",
        ),
    ] {
        let output = etcdctl(&tenant, arguments);
        let told = String::from_utf8_lossy(&output.stdout);
        assert!(told.contains(want), "{arguments:?}: {output:?}");
    }
    let stranger = stranger(node.authority.dir.path());
    let refused = etcdctl(&stranger, &["get", "k", "--command-timeout=2s"]);
    assert!(!refused.status.success(), "{refused:?}");
}

/// Every call of the node's own services and of etcd's `Cluster`, by every kind of client.
#[tokio::test]
async fn each_role_opens_its_calls_and_no_others() {
    let node = Secure::start();
    node.done(&node.operator(), &["group", "create", "orders"]);
    let services = descriptor_pool().services();
    let services = services
        .filter(|service| ["Node", "Admin", "Cluster", "Console"].contains(&service.name()));
    let methods: Vec<_> = services
        .flat_map(|service| service.methods().collect::<Vec<_>>())
        .collect();
    let upkeep = [
        "TransferLeadership",
        "Drain",
        "MakeSnapshot",
        "CompactLog",
        "Upkeep",
    ];
    for (name, hosts, open) in [
        ("tenant", &["orders.localhost"][..], vec!["MemberList"]),
        ("reader", &["orders.localhost"], vec!["MemberList"]),
        ("former-reader", &[], vec![]),
        ("user", &[], vec!["MemberList"]),
        ("reader", &[], vec!["Watch", "Status", "Overview", "Group"]),
        (
            "writer",
            &[],
            [&["Watch", "Status", "Overview", "Group"][..], &upkeep].concat(),
        ),
        (
            "multiraft-operator",
            &[],
            methods
                .iter()
                .map(prost_reflect::MethodDescriptor::name)
                .collect(),
        ),
    ] {
        let files = node.authority.sign(name, hosts);
        let mut client = tonic::client::Grpc::new(connect(&node, &files));
        for method in &methods {
            let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
            let codec = tonic_prost::ProstCodec::<(), ()>::default();
            client.ready().await.unwrap();
            let answer = client
                .server_streaming(Request::new(()), path.parse().unwrap(), codec)
                .await;
            let is_denied = answer.is_err_and(|status| status.code() == Code::PermissionDenied);
            assert_eq!(!is_denied, open.contains(&method.name()), "{name}: {path}");
        }
        let (metrics, _) = page(&node, &files, "/metrics").unwrap();
        assert_eq!(
            metrics.contains("api_certificate_expiry_seconds"),
            open.contains(&"Status"),
            "{name}"
        );
        let (health, _) = page(&node, &files, "/health").unwrap();
        let is_refused = health.contains("certificate");
        assert_eq!(is_refused, open.is_empty(), "{name}: {health}");
        let put = node.ask(&files, &["kv", "put", "--group", "orders", "k", "v"]);
        assert_eq!(put.status.success(), open.contains(&"MemberList"), "{name}");
    }
}

#[test]
fn the_log_tells_who_has_deleted_a_group_and_nothing_of_its_data() {
    let node = Secure::start();
    let operator = node.operator();
    node.done(&operator, &["group", "create", "7"]);
    node.done(
        &operator,
        &["kv", "put", "--group", "7", "hidden-key", "hidden-value"],
    );
    node.done(&operator, &["kv", "get", "--group", "7", "hidden-key"]);
    node.done(&operator, &["group", "delete", "7", "--confirm", "7"]);
    let log = wait::until_blocking("the end of the last call is logged", || {
        let log = node.process.log();
        let is_end = |line: &str| line.contains("Leave") && line.contains("Ok");
        wait::require(log.lines().any(is_end), log)
    });
    for outcome in ["begun", "Ok"] {
        let parts = [
            "audit",
            "Leave",
            outcome,
            "multiraft-operator",
            "127.0.0.1:",
            r#"{"groupId":7}"#,
        ];
        assert!(
            log.lines()
                .any(|line| parts.iter().all(|part| line.contains(part))),
            "{log}"
        );
    }
    assert!(!log.contains("hidden-") && !log.contains("PRIVATE KEY"));
}

#[test]
fn a_tenants_certificate_outside_of_the_domains_opens_nothing() {
    let node = Secure::start();
    node.done(&node.operator(), &["group", "create", "bills"]);
    let tenant = node
        .authority
        .sign_with("tenant", &["orders.example.com"], |params| {
            params
                .subject_alt_names
                .push(rcgen::SanType::URI(TENANT_URI.try_into().unwrap()));
        });
    let refused = node.refused(&tenant, &["kv", "put", "--group", "bills", "k", "v"]);
    assert!(refused.contains("--group-domain"), "{refused}");
}

#[tokio::test]
async fn a_connection_ends_with_its_certificate() {
    let node = Secure::start();
    node.operator();
    // On a slow machine the certificate expires before the connection is made.
    for seconds in [2, 8, 32] {
        let end = SystemTime::now() + Duration::from_secs(seconds);
        let files = node
            .authority
            .sign_with("reader", &[], |params| params.not_after = end.into());
        let mut client = NodeClient::new(connect(&node, &files));
        let Ok(mut events) = client.watch(WatchRequest::default()).await else {
            continue;
        };
        let ended = tokio::time::timeout(PATIENCE, events.get_mut().message()).await;
        ended.unwrap().unwrap_err();
        assert!(SystemTime::now() >= end);
        client.watch(WatchRequest::default()).await.unwrap_err();
        return;
    }
    panic!("no connection");
}

/// All by the program's own verbs.
#[tokio::test]
async fn a_revoked_client_is_cut_off_and_a_token_stands_in_for_a_certificate() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), free_ports(2));
    let verb = |line: &str| {
        let mut verb = program();
        verb.current_dir(&dir)
            .args(line.split_whitespace())
            .env("MULTIRAFT_CACERT", "certs/ca.pem");
        verb.env("MULTIRAFT_ENDPOINT", format!("localhost:{}", ports[0]));
        verb
    };
    let run = |line: &str| {
        let output = verb(line).output().unwrap();
        (
            output.status.success(),
            String::from_utf8(output.stderr).unwrap(),
        )
    };
    for line in [
        "init",
        "node --node 1",
        "client --name shop --host g1.localhost",
        "client --name far --host shop.example",
        "revoke",
    ] {
        assert_eq!(run(&format!("certs {line}")), (true, String::new()));
    }
    let token = "0123456789abcdef0123456789";
    std::fs::write(
        dir.path().join("tokens"),
        format!("multiraft-operator {token}"),
    )
    .unwrap();
    let _node = Running::spawn(&mut verb(&format!(
        "serve --node 1 --api-port {} --raft-port {} --cert-file certs/node-1.pem --key-file certs/node-1.key \
         --trusted-ca-file certs/ca.pem --client-crl-file certs/ca.crl --token-file tokens --client * --log-level error",
        ports[0], ports[1]
    )));
    crate::support::cli::until("a group", || {
        run(&format!("group create 1 --token {token}"))
    })
    .await;
    let [shop, far] = ["shop", "far"]
        .map(|name| format!("--cert certs/client-{name}.pem --key certs/client-{name}.key"));
    assert!(run("kv put k v").1.contains("UNAUTHENTICATED"));
    assert!(
        run(&format!("kv put k v {far}"))
            .1
            .contains("--group-domain")
    );
    assert!(run(&format!("kv put k v {shop}")).0);
    let mut watch = Running::spawn(
        verb(&format!("kv watch k --rev 1 {shop}")).stdout(std::process::Stdio::piped()),
    );
    watch
        .0
        .stdout
        .as_mut()
        .unwrap()
        .read_exact(&mut [0])
        .unwrap();
    for name in ["shop", "far"] {
        assert!(run(&format!("certs revoke certs/client-{name}.pem")).0);
    }
    assert!(!watch.ended().expect("its connection ends").success());
    assert!(!run(&format!("kv get k {shop}")).0);
    assert!(run(&format!("kv get k --token {token}")).0);
    let swapped = "serve --node 2 --api-port 0 --raft-port 0 --cert-file certs/node-1.pem --key-file certs/node-1.key \
        --trusted-ca-file certs/ca.pem --client-crl-file certs/peer-ca.crl";
    assert!(
        !Running::spawn(&mut verb(swapped))
            .ended()
            .expect("the list of another authority is refused")
            .success()
    );
}

#[test]
fn a_name_that_is_listed_nowhere_learns_no_health_and_is_in_the_audit() {
    let node = Secure::start();
    node.done(&node.operator(), &["group", "create", "1"]);
    let nobody = node.authority.sign("nobody", &[]);
    let (health, _) = page(&node, &nobody, "/health").unwrap();
    assert!(health.contains("opens no group"), "{health}");
    let is_told = |line: &str| {
        ["audit", "metrics", "refused", "nobody"]
            .iter()
            .all(|part| line.contains(part))
    };
    wait::until_blocking("the refusal is logged", || {
        page(&node, &nobody, "/metrics").unwrap();
        wait::require(node.process.log().lines().any(is_told), ())
    });
}
