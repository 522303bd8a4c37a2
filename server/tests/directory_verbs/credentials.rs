//! `group credentials` against a node with TLS.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use yaml_rust2::{Yaml, YamlLoader};

use super::Shell;
use crate::support::cli::until;
use crate::support::{Cluster, Process};
use crate::volumes::{copy_volume, start_on_spare};

impl Shell<'_> {
    fn yaml(&self, file: &str) -> Vec<Yaml> {
        YamlLoader::load_from_str(&fs::read_to_string(self.dir.join(file)).unwrap()).unwrap()
    }

    /// Writes three PEM texts as the format `files` does.
    fn unpack(&self, dir: &str, texts: [&Yaml; 3]) {
        for (name, text) in ["ca.crt", "client.crt", "client.key"]
            .into_iter()
            .zip(texts)
        {
            fs::create_dir_all(self.dir.join(dir)).unwrap();
            fs::write(self.dir.join(dir).join(name), text.as_str().unwrap()).unwrap();
        }
    }

    #[track_caller]
    fn opens_orders(&self, dir: &str) {
        assert_eq!(self.done(&get(dir)), "of-orders", "{dir}");
    }
}

/// A read that names no group.
fn get(dir: &str) -> String {
    format!("kv get key --cacert {dir}/ca.crt --cert {dir}/client.crt --key {dir}/client.key")
}

#[tokio::test]
async fn credentials_open_their_tenant_in_every_format_until_they_are_revoked() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(1);
    let mut shell = Shell::at(dir.path(), &cluster.nodes[0]);
    shell.says("group credentials orders", 1, "certs init");
    shell.done("certs init");
    shell.says("certs node --seat 1", 0, "serve --seat 1");
    shell.done("certs client --name multiraft-operator");
    let file = |name: &str| dir.path().join("certs").join(name).display().to_string();
    let flags = [
        ("cert", "seat-1.pem"),
        ("key", "seat-1.key"),
        ("trusted-ca", "ca.pem"),
        ("peer-cert", "seat-1-peer.pem"),
        ("peer-key", "seat-1-peer.key"),
        ("peer-trusted-ca", "peer-ca.pem"),
    ];
    let flags = flags.map(|(flag, name)| format!("--{flag}-file={}", file(name)));
    cluster.nodes[0].restart_with(&flags.each_ref().map(String::as_str));
    shell.variables.extend([
        ("MULTIRAFT_CACERT", file("ca.pem")),
        ("MULTIRAFT_CERT", file("client-multiraft-operator.pem")),
        ("MULTIRAFT_KEY", file("client-multiraft-operator.key")),
    ]);
    until("the node serves", || {
        let (code, _, error) = shell.run("node status");
        (code == Some(0), error)
    })
    .await;
    shell.done("cluster init --voters 1");
    shell.done("group create orders billing");
    shell.done("kv put --group orders key of-orders");

    kubeadm(&shell);
    cluster_api(&shell);
    vcluster(&shell);
    hypershift(&shell);
    wrong_authorities(&shell);
    rotate_and_delete(&shell);
    roll_back(&shell, &mut cluster.nodes[0]).await;
}

/// The credentials of a tenant that a rollback has dropped do not open the next new tenant.
async fn roll_back(shell: &Shell<'_>, node: &mut Process) {
    let create = async |name: &str| {
        until("the group is created", || {
            let (code, _, error) = shell.run(&format!("group create {name}"));
            (code == Some(0), error)
        })
        .await;
        shell.done(&format!("kv put --group {name} key of-{name}"));
    };
    node.kill();
    copy_volume(node);
    node.start();
    create("dropped").await;
    shell.done("group credentials dropped --out dropped");
    assert_eq!(shell.done(&get("dropped")), "of-dropped");
    node.kill();
    start_on_spare(node);
    create("later").await;
    let (code, out, error) = shell.run(&get("dropped"));
    assert_eq!((code, &*out), (Some(1), ""), "{error}");
}

fn kubeadm(shell: &Shell) {
    shell.done("group credentials orders --format kubeadm");
    let external = &shell.yaml("credentials/orders/kubeadm.yaml")[0]["etcd"]["external"];
    let [ca, certificate, key] = ["caFile", "certFile", "keyFile"].map(|field| {
        external[field]
            .as_str()
            .unwrap()
            .replace("/etc/kubernetes/pki", "credentials/orders")
    });
    let mode = fs::metadata(shell.dir.join(&key))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
    let rules = shell.dir.join(&key).with_file_name(".gitignore");
    assert_eq!(fs::read_to_string(rules).unwrap(), "*.key\n");
    let url = external["endpoints"][0].as_str().unwrap();
    let get = format!("kv get key --endpoint {url} --cacert {ca} --cert {certificate} --key {key}");
    assert_eq!(shell.done(&get), "of-orders");
    shell.says(&format!("{get} --group billing"), 1, "PERMISSION_DENIED");
    shell.says("group credentials orders --format kubeadm", 1, "--force");
}

fn cluster_api(shell: &Shell) {
    let printed = shell.done("group credentials orders --format cluster-api --cluster-name shop --namespace 2026 --out -");
    let secrets = YamlLoader::load_from_str(&printed).unwrap();
    for (secret, name) in [
        (&secrets[0], "shop-etcd"),
        (&secrets[1], "shop-apiserver-etcd-client"),
    ] {
        let metadata = &secret["metadata"];
        let fields = [
            &metadata["name"],
            &metadata["namespace"],
            &metadata["labels"]["cluster.x-k8s.io/cluster-name"],
        ];
        assert_eq!(fields.map(Yaml::as_str), [name, "2026", "shop"].map(Some));
    }
    let [ca, client] = [0, 1].map(|at| &secrets[at]["stringData"]);
    assert!(ca["tls.key"].is_badvalue());
    shell.unpack(
        "capi",
        [&ca["tls.crt"], &client["tls.crt"], &client["tls.key"]],
    );
    shell.opens_orders("capi");
}

fn vcluster(shell: &Shell) {
    shell.done("group credentials orders --format vcluster --address etcd.example:2379 --out v");
    let rules = fs::read_to_string(shell.dir.join("v/.gitignore"));
    assert_eq!(rules.unwrap(), "secrets.yaml\n");
    let (secret, values) = (
        &shell.yaml("v/secrets.yaml")[0],
        &shell.yaml("v/vcluster.yaml")[0]["controlPlane"],
    );
    let (external, volumes) = (
        &values["backingStore"]["etcd"]["external"],
        &values["statefulSet"]["persistence"],
    );
    assert_eq!(external["endpoint"].as_str(), Some("etcd.example:2379"));
    assert_eq!(
        volumes["addVolumes"][0]["secret"]["secretName"],
        secret["metadata"]["name"]
    );
    let mount = format!(
        "{}/",
        volumes["addVolumeMounts"][0]["mountPath"].as_str().unwrap()
    );
    let key = |field: &str| {
        external["tls"][field]
            .as_str()
            .unwrap()
            .strip_prefix(&mount)
            .unwrap()
    };
    shell.unpack(
        "v",
        ["caFile", "certFile", "keyFile"].map(|field| &secret["stringData"][key(field)]),
    );
    shell.opens_orders("v");
}

fn hypershift(shell: &Shell) {
    shell.done("group credentials orders --format hypershift --out h");
    let (secret, etcd) = (
        &shell.yaml("h/secrets.yaml")[0],
        &shell.yaml("h/hosted-cluster.yaml")[0]["spec"]["etcd"],
    );
    assert_eq!(etcd["managementType"].as_str(), Some("Unmanaged"));
    assert_eq!(
        etcd["unmanaged"]["tls"]["clientSecret"]["name"],
        secret["metadata"]["name"]
    );
    shell.unpack(
        "h",
        ["etcd-client-ca.crt", "etcd-client.crt", "etcd-client.key"]
            .map(|key| &secret["stringData"][key]),
    );
    shell.opens_orders("h");
}

fn wrong_authorities(shell: &Shell) {
    shell.done("certs init --dir other --cluster 2");
    shell.done("certs init --dir twin");
    let replace = "group credentials orders --rotate --revoke-older";
    shell.says(
        &format!("{replace} --dir other"),
        1,
        "authority of cluster 2",
    );
    shell.says(&format!("{replace} --dir twin"), 1, "was not accepted");
    fs::copy(
        shell.dir.join("certs/ca.pem"),
        shell.dir.join("twin/ca.pem"),
    )
    .unwrap();
    shell.says(&format!("{replace} --dir twin"), 1, "is not the key");
    shell.says(&format!("{replace} --out certs/ca.pem"), 1, "certs/ca.pem");
    assert!(shell.group("orders")["policy"]["credentialGeneration"].is_null());
    shell.opens_orders("h");
}

fn rotate_and_delete(shell: &Shell) {
    assert_eq!(
        shell.json("group credentials orders --rotate --out next")["generation"],
        1
    );
    shell.opens_orders("h");
    shell.opens_orders("next");
    shell.says(
        "group credentials orders --revoke-older",
        0,
        "before generation 1",
    );
    shell.says(&get("h"), 1, "PERMISSION_DENIED");
    shell.done("group export orders orders.db");
    shell.done("kv put --group orders key damaged");
    shell.done("group import orders orders.db --replace --confirm orders");
    shell.opens_orders("next");
    shell.says(&get("h"), 1, "PERMISSION_DENIED");
    shell.done("group rename orders shop");
    shell.opens_orders("next");

    shell.done("group delete shop --confirm shop");
    shell.done("group create shop");
    shell.done("kv put --group shop key of-another");
    for line in [get("next"), format!("{} --group shop", get("next"))] {
        let (code, out, error) = shell.run(&line);
        assert_eq!((code, &*out), (Some(1), ""), "{error}");
    }
}
