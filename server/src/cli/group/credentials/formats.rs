//! Renders client credentials as the files, Kubernetes Secrets and settings that kubeadm, Cluster API and similar tools expect.
//!
//! `group credentials` calls this module. A tenant is the set of clients of one group, here usually a Kubernetes control plane.
//! vCluster, `HyperShift` and Kamaji are programs that host such control planes.

use std::path::Path;

use clap::ValueEnum;
use serde_json::{Value, json};
use yaml_rust2::{Yaml, YamlEmitter};

use crate::certs::tenant::KeyAndCertificate;

/// The directory in which kubeadm keeps certificates. Cluster API writes the certificates from its Secrets there too.
const PKI: &str = "/etc/kubernetes/pki";
/// The paths of the CA, the client certificate and its key, relative to [`PKI`].
const PKI_FILES: [&str; 3] = [
    "etcd/ca.crt",
    "apiserver-etcd-client.crt",
    "apiserver-etcd-client.key",
];
/// The directory at which the control plane of a vCluster mounts its Secret.
const VCLUSTER_MOUNT: &str = "/etc/multiraft";
/// The default namespace of Kamaji's Secret. A `DataStore` has no namespace itself, so it must name the namespace of its Secret.
const KAMAJI_NAMESPACE: &str = "kamaji-system";

/// The program that will use the credentials.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    /// PEM files for any etcd client.
    #[default]
    Files,
    /// The files for /etc/kubernetes/pki, and a cluster configuration with an external etcd.
    Kubeadm,
    /// The two Secrets of an external etcd, and the settings of a kubeadm control plane.
    ClusterApi,
    /// A Secret, and the Helm values of a new virtual cluster.
    Vcluster,
    /// A Secret, and the settings of a hosted cluster with an unmanaged etcd.
    Hypershift,
    /// A Secret with the key of the tenant's own authority, and a data store for one control plane.
    Kamaji,
}

/// The credentials and addresses for one tenant, independent of the format.
pub(super) struct Bundle {
    /// The CAs that verify the nodes, as PEM.
    pub nodes_ca: String,
    pub client: KeyAndCertificate,
    /// The tenant's own CA, with its key. It is passed on only to a program that signs certificates itself.
    pub own_authority: Option<KeyAndCertificate>,
    /// The URLs at which the tenant reaches the cluster. The list is never empty.
    pub urls: Vec<String>,
    /// The name of the tenant's Kubernetes cluster.
    pub name: String,
    pub namespace: Option<String>,
}

/// A [`Bundle`] rendered in one format.
#[derive(Default)]
pub(super) struct Rendered {
    /// The relative path and the content of each PEM file.
    pub files: Vec<(&'static str, String)>,
    /// The Secrets, and the resources that are applied with them.
    pub secrets: Vec<Value>,
    /// The file name and the content of the settings that refer to the credentials.
    pub settings: Option<(&'static str, Value)>,
    /// The text that tells the user how to install the credentials.
    pub instructions: String,
}

impl Format {
    /// Whether the format consists of Kubernetes Secrets instead of PEM files.
    pub fn has_secrets(self) -> bool {
        !matches!(self, Self::Files | Self::Kubeadm)
    }

    /// Whether the program's settings have room for only one endpoint.
    pub fn has_one_address(self) -> bool {
        matches!(self, Self::Vcluster | Self::Hypershift)
    }

    /// Renders the credentials. `out` is the output directory, which only appears in the instructions for the user.
    pub fn render(self, bundle: &Bundle, out: &Path) -> Rendered {
        match self {
            Self::Files => files(bundle, out),
            Self::Kubeadm => kubeadm(bundle),
            Self::ClusterApi => cluster_api(bundle),
            Self::Vcluster => vcluster(bundle),
            Self::Hypershift => hypershift(bundle),
            Self::Kamaji => kamaji(bundle),
        }
    }
}

impl Bundle {
    /// Returns the name and the content of three files or Secret entries: the nodes' CA, the client certificate and its key.
    fn pem_entries(&self, names: [&'static str; 3]) -> Vec<(&'static str, String)> {
        let texts = [&self.nodes_ca, &self.client.certificate, &self.client.key];
        names.into_iter().zip(texts.map(String::clone)).collect()
    }

    /// Builds a Kubernetes Secret of the type `kind`.
    fn secret(&self, name: &str, kind: &str, entries: &[(&str, String)]) -> Value {
        let entries: Value = entries.iter().cloned().collect();
        let mut secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "type": kind, "stringData": entries});
        if let Some(namespace) = &self.namespace {
            secret["metadata"]["namespace"] = json!(namespace);
        }
        secret
    }

    /// Returns the section `etcd` of kubeadm's cluster configuration.
    fn external_etcd(&self) -> Value {
        let [ca, certificate, key] = PKI_FILES.map(|file| format!("{PKI}/{file}"));
        json!({"external": {"endpoints": self.urls, "caFile": ca, "certFile": certificate, "keyFile": key}})
    }
}

fn files(bundle: &Bundle, out: &Path) -> Rendered {
    let names = ["ca.crt", "client.crt", "client.key"];
    let [ca, certificate, key] = names.map(|name| out.join(name).display().to_string());
    let urls = bundle.urls.join(",");
    Rendered {
        files: bundle.pem_entries(names),
        instructions: format!(
            "Clients use them with:\n  \
             etcdctl --endpoints {urls} --cacert {ca} --cert {certificate} --key {key}\n  \
             kube-apiserver --etcd-servers {urls} --etcd-cafile {ca} --etcd-certfile {certificate} --etcd-keyfile {key}"
        ),
        ..Rendered::default()
    }
}

fn kubeadm(bundle: &Bundle) -> Rendered {
    let configuration = json!({"apiVersion": "kubeadm.k8s.io/v1beta4", "kind": "ClusterConfiguration", "etcd": bundle.external_etcd()});
    Rendered {
        files: bundle.pem_entries(PKI_FILES),
        settings: Some(("kubeadm.yaml", configuration)),
        instructions: format!(
            "Copy the certificates and the key to {PKI} under the same names. Then run `kubeadm init --config kubeadm.yaml`."
        ),
        ..Rendered::default()
    }
}

/// Renders the Secrets for Cluster API, which finds them by name and label. Cluster API does not need the CA's private key.
fn cluster_api(bundle: &Bundle) -> Rendered {
    // The first Secret holds the CA, and the second the client's key pair. Both name their certificate `tls.crt`.
    let entries = bundle.pem_entries(["tls.crt", "tls.crt", "tls.key"]);
    let (ca_entry, client_entries) = entries.split_at(1);
    let secrets = [
        ("etcd", ca_entry),
        ("apiserver-etcd-client", client_entries),
    ]
    .map(|(suffix, entries)| {
        let mut secret = bundle.secret(
            &format!("{}-{suffix}", bundle.name),
            "cluster.x-k8s.io/secret",
            entries,
        );
        secret["metadata"]["labels"] = json!({"cluster.x-k8s.io/cluster-name": bundle.name});
        secret
    });
    let settings = json!({"spec": {"kubeadmConfigSpec": {"clusterConfiguration": {"etcd": bundle.external_etcd()}}}});
    Rendered {
        secrets: secrets.into(),
        settings: Some(("control-plane.yaml", settings)),
        instructions: format!(
            "Apply the Secrets before you create the Cluster {}. Merge the settings into its KubeadmControlPlane.",
            bundle.name
        ),
        ..Rendered::default()
    }
}

/// Renders the Secret and the Helm values for vCluster. vCluster expects file paths, so the values also mount the Secret.
fn vcluster(bundle: &Bundle) -> Rendered {
    let (name, entry_names) = (
        format!("{}-etcd-client", bundle.name),
        ["ca.crt", "tls.crt", "tls.key"],
    );
    let [ca, certificate, key] = entry_names.map(|entry| format!("{VCLUSTER_MOUNT}/{entry}"));
    let values = json!({"controlPlane": {
        "backingStore": {"etcd": {"external": {
            "enabled": true,
            "endpoint": bundle.urls[0].trim_start_matches("https://"),
            "tls": {"caFile": ca, "certFile": certificate, "keyFile": key},
        }}},
        "statefulSet": {"persistence": {
            "addVolumes": [{"name": "etcd-client", "secret": {"secretName": name}}],
            "addVolumeMounts": [{"name": "etcd-client", "mountPath": VCLUSTER_MOUNT, "readOnly": true}],
        }},
    }});
    Rendered {
        secrets: vec![bundle.secret(&name, "kubernetes.io/tls", &bundle.pem_entries(entry_names))],
        settings: Some(("vcluster.yaml", values)),
        instructions: "Apply the Secret in the namespace of the new virtual cluster. Create that cluster with the settings as its values.".to_owned(),
        ..Rendered::default()
    }
}

fn hypershift(bundle: &Bundle) -> Rendered {
    let name = format!("{}-etcd-client", bundle.name);
    let entries = bundle.pem_entries(["etcd-client-ca.crt", "etcd-client.crt", "etcd-client.key"]);
    let unmanaged = json!({"endpoint": bundle.urls[0], "tls": {"clientSecret": {"name": name}}});
    Rendered {
        secrets: vec![bundle.secret(&name, "Opaque", &entries)],
        settings: Some(("hosted-cluster.yaml", json!({"spec": {"etcd": {"managementType": "Unmanaged", "unmanaged": unmanaged}}}))),
        instructions: "Apply the Secret in the namespace of the new HostedCluster. Merge the settings into that resource.".to_owned(),
        ..Rendered::default()
    }
}

/// Renders the Secret and the `DataStore` for Kamaji.
///
/// Kamaji signs its client certificates with the first CA in `ca.crt`, and verifies the nodes with all CAs in that file.
fn kamaji(bundle: &Bundle) -> Rendered {
    let authority = bundle
        .own_authority
        .as_ref()
        .expect("the format implies --own-authority");
    let name = format!("{}-datastore", bundle.name);
    let namespace = bundle.namespace.as_deref().unwrap_or(KAMAJI_NAMESPACE);
    let mut entries = bundle.pem_entries(["ca.crt", "tls.crt", "tls.key"]);
    // The tenant's own CA goes before the nodes' CA in `ca.crt`.
    let (_, ca_crt) = &mut entries[0];
    ca_crt.insert_str(0, &authority.certificate);
    entries.push(("ca.key", authority.key.clone()));
    let mut secret = bundle.secret(&name, "Opaque", &entries);
    secret["metadata"]["namespace"] = json!(namespace);
    let reference_to = |entry: &str| json!({"secretReference": {"name": name, "namespace": namespace, "keyPath": entry}});
    let endpoints: Vec<_> = bundle
        .urls
        .iter()
        .map(|url| url.trim_start_matches("https://"))
        .collect();
    let store = json!({"apiVersion": "kamaji.clastix.io/v1alpha1", "kind": "DataStore", "metadata": {"name": bundle.name}, "spec": {
        "driver": "etcd",
        "endpoints": endpoints,
        "tlsConfig": {
            "certificateAuthority": {"certificate": reference_to("ca.crt"), "privateKey": reference_to("ca.key")},
            "clientCertificate": {"certificate": reference_to("tls.crt"), "privateKey": reference_to("tls.key")},
        },
    }});
    Rendered {
        secrets: vec![secret, store],
        settings: Some((
            "control-plane.yaml",
            json!({"spec": {"dataStore": bundle.name}}),
        )),
        instructions:
            "Apply the Secret and the DataStore. Merge the settings into one TenantControlPlane."
                .to_owned(),
        ..Rendered::default()
    }
}

/// Formats the values as YAML documents, each ending with a newline.
pub(super) fn yaml(documents: &[Value]) -> String {
    let mut text = String::new();
    for document in documents {
        YamlEmitter::new(&mut text)
            .dump(&to_yaml(document))
            .expect("a String takes all");
        text.push('\n');
    }
    text
}

fn to_yaml(value: &Value) -> Yaml {
    match value {
        Value::Null => Yaml::Null,
        Value::Bool(value) => Yaml::Boolean(*value),
        Value::Number(number) => Yaml::Real(number.to_string()),
        Value::String(text) => Yaml::String(text.clone()),
        Value::Array(items) => Yaml::Array(items.iter().map(to_yaml).collect()),
        Value::Object(fields) => Yaml::Hash(
            fields
                .iter()
                .map(|(key, value)| (Yaml::String(key.clone()), to_yaml(value)))
                .collect(),
        ),
    }
}
