//! Kubernetes' own programs run two clusters whose data is in a group each. An API server has a certificate that leads it
//! there, and takes the nodes for an etcd.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::support::Cluster;
use crate::support::certificates::Authority;
use crate::support::load::LOOK;
use multiraft_tests_harness::{Running, free_ports};
use rcgen::KeyPair;

/// Long beyond anything that works: five programs of Kubernetes begin on what processors there are.
const PATIENCE: Duration = Duration::from_secs(300);
/// Who may do anything in a cluster.
const TOKEN: &str = "a-secret";

/// Three nodes that ask for certificates.
struct Nodes {
    cluster: Cluster,
    authority: Authority,
    operator: (PathBuf, PathBuf),
}

impl Nodes {
    fn start() -> Self {
        let authority = Authority::new();
        let operator = authority.sign("multiraft-operator", &[]);
        let (certificate, key) = authority.sign("node", &["127.0.0.1", "localhost"]);
        let mut cluster = Cluster::start(3);
        for node in &mut cluster.nodes {
            node.kill();
            node.arguments = vec!["--client-cert-auth".to_owned()];
            for (flag, path) in [
                ("--cert-file", &certificate),
                ("--key-file", &key),
                ("--trusted-ca-file", &authority.path("ca.pem")),
            ] {
                node.arguments
                    .extend([flag.to_owned(), path.display().to_string()]);
            }
            node.start();
        }
        Self {
            cluster,
            authority,
            operator,
        }
    }

    /// Their addresses, each behind `scheme`.
    fn endpoints(&self, scheme: &str) -> String {
        let nodes = self.cluster.nodes.iter();
        let all = nodes.map(|node| format!("{scheme}127.0.0.1:{}", node.api_port));
        all.collect::<Vec<_>>().join(",")
    }

    fn ask(&self, verb: &[&str]) -> Result<String, String> {
        let mut asked = Command::new(env!("CARGO_BIN_EXE_multiraft"));
        asked.args(verb).args(["--endpoint", &self.endpoints("")]);
        asked.arg("--cacert").arg(self.authority.path("ca.pem"));
        asked.arg("--cert").arg(&self.operator.0);
        asked.arg("--key").arg(&self.operator.1);
        said(&mut asked)
    }

    /// The position of the node that leads a group.
    fn leader(&self, group: &str) -> usize {
        let status = until(|| self.ask(&["group", "status", group, "--json"]));
        let lines = status.lines();
        let all = lines.map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
        let leaders = all.filter_map(|told| told["groups"][0]["leaderId"].as_u64());
        let leader = leaders.max().unwrap();
        usize::try_from(leader).unwrap() - 1
    }
}

/// What a program says, or what it says is wrong.
fn said(program: &mut Command) -> Result<String, String> {
    let output = program.output().unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    if output.status.success() {
        Ok(text(output.stdout))
    } else {
        Err(text(output.stderr))
    }
}

/// Tries until it works.
fn until<T>(mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let began = Instant::now();
    loop {
        match attempt() {
            Ok(done) => return done,
            Err(reason) => assert!(began.elapsed() < PATIENCE, "{reason}"),
        }
        std::thread::sleep(LOOK);
    }
}

/// An API server, and what its clients need.
struct Kubernetes {
    dir: PathBuf,
    programs: Vec<Running>,
}

impl Kubernetes {
    /// A cluster whose data is in the group of this name.
    fn start(nodes: &Nodes, group: &str) -> Self {
        let authority = &nodes.authority;
        let dir = authority.path(group);
        std::fs::create_dir(&dir).unwrap();
        let (certificate, key) = authority.sign(group, &[&format!("{group}.localhost")]);
        let accounts = KeyPair::generate().unwrap();
        std::fs::write(dir.join("accounts.key"), accounts.serialize_pem()).unwrap();
        std::fs::write(dir.join("accounts.pub"), accounts.public_key_pem()).unwrap();
        let admin = format!("{TOKEN},admin,admin,system:masters");
        std::fs::write(dir.join("tokens"), admin).unwrap();
        let port = free_ports(1)[0];
        let config = format!(
            "{{apiVersion: v1, kind: Config, current-context: it,
               clusters: [{{name: it, cluster: {{server: 'https://127.0.0.1:{port}', insecure-skip-tls-verify: true}}}}],
               users: [{{name: admin, user: {{token: {TOKEN}}}}}],
               contexts: [{{name: it, context: {{cluster: it, user: admin}}}}]}}"
        );
        std::fs::write(dir.join("config"), config).unwrap();
        let mut server = program("kube-apiserver", &dir);
        for (flag, value) in [
            ("etcd-servers", nodes.endpoints("https://")),
            (
                "etcd-cafile",
                authority.path("ca.pem").display().to_string(),
            ),
            ("etcd-certfile", certificate.display().to_string()),
            ("etcd-keyfile", key.display().to_string()),
            ("secure-port", port.to_string()),
            ("bind-address", "127.0.0.1".to_owned()),
            ("cert-dir", "certificates".to_owned()),
            ("token-auth-file", "tokens".to_owned()),
            ("authorization-mode", "RBAC".to_owned()),
            ("service-account-issuer", "https://it".to_owned()),
            ("service-account-key-file", "accounts.pub".to_owned()),
            (
                "service-account-signing-key-file",
                "accounts.key".to_owned(),
            ),
            ("service-cluster-ip-range", "10.0.0.0/24".to_owned()),
        ] {
            server.arg(format!("--{flag}={value}"));
        }
        let mut controllers = program("kube-controller-manager", &dir);
        controllers.args(["--kubeconfig=config", "--secure-port=0"]);
        controllers.args([
            "--service-account-private-key-file=accounts.key",
            "--use-service-account-credentials",
        ]);
        // The controllers exit after an outage of 10 s by default, and no kubelet restarts them here.
        controllers.args([
            "--leader-elect-renew-deadline=300s",
            "--leader-elect-lease-duration=600s",
        ]);
        let server = Running::spawn(&mut server);
        let mut started = Self {
            dir,
            programs: vec![server],
        };
        until(|| started.ask(&["get", "--raw=/readyz"]));
        started.programs.push(Running::spawn(&mut controllers));
        started
    }

    fn ask(&self, arguments: &[&str]) -> Result<String, String> {
        let mut kubectl = Command::new("kubectl");
        kubectl.current_dir(&self.dir).arg("--kubeconfig=config");
        said(kubectl.args(arguments))
    }

    fn done(&self, arguments: &str) -> String {
        until(|| self.ask(&arguments.split(' ').collect::<Vec<_>>()))
    }

    /// Waits until there are so many pods of a deployment.
    fn wait_for_pods(&self, count: usize) {
        until(|| {
            let pods = self.ask(&["get", "pods", "--namespace=shop", "--output=name"])?;
            let found = pods.lines().count();
            (found == count)
                .then_some(())
                .ok_or(format!("{found} pods"))
        });
    }
}

fn program(name: &str, dir: &Path) -> Command {
    let mut program = Command::new(name);
    program.current_dir(dir).stdout(Stdio::null());
    program.stderr(File::create(dir.join(format!("{name}.log"))).unwrap());
    program
}

#[test]
#[ignore = "needs the programs of Kubernetes"]
fn kubernetes_clusters_keep_their_data_in_groups() {
    const PROGRAMS: [&str; 3] = ["kube-apiserver", "kube-controller-manager", "kubectl"];
    let is_missing = |name: &&&str| Command::new(**name).arg("--help").output().is_err();
    assert_eq!(
        PROGRAMS.iter().find(is_missing),
        None,
        "a program is missing"
    );
    let mut nodes = Nodes::start();
    for group in ["orders", "bills"] {
        until(|| nodes.ask(&["group", "create", group]));
    }
    let [orders, bills] = ["orders", "bills"].map(|group| Kubernetes::start(&nodes, group));

    orders.done("create namespace shop");
    orders.done("create deployment web --image=web --replicas=20 --namespace=shop");
    orders.wait_for_pods(20);
    let others = bills.done("get namespaces --output=name");
    assert!(
        !others.contains("shop") && others.contains("default"),
        "{others}"
    );

    // The group's leader dies while Kubernetes works.
    let leader = nodes.leader("orders");
    orders.done("scale deployment web --replicas=60 --namespace=shop");
    nodes.cluster.nodes[leader].kill();
    orders.wait_for_pods(60);
    nodes.cluster.nodes[leader].start();
    orders.done("scale deployment web --replicas=5 --namespace=shop");
    orders.wait_for_pods(5);

    // All nodes die at once.
    let before = orders.done("get pods --namespace=shop --output=name");
    for node in &mut nodes.cluster.nodes {
        node.kill();
    }
    for node in &mut nodes.cluster.nodes {
        node.start();
    }
    let after = orders.done("get pods --namespace=shop --output=name");
    assert_eq!(before, after);

    // The controllers delete what is in a namespace, and then it.
    orders.done("delete namespace shop --wait=false");
    until(|| {
        let left = orders.ask(&["get", "namespaces", "--output=name"])?;
        (!left.contains("shop")).then_some(()).ok_or_else(|| {
            let log = orders.dir.join("kube-controller-manager.log");
            left + &std::fs::read_to_string(log).unwrap()
        })
    });
}
