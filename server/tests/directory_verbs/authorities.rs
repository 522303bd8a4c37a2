//! Whatever a tenant's own authority signs is that tenant, and nothing else.

use std::fs;
use std::process::Stdio;

use multiraft_server_service::access::certificate::tenant_uri;
use multiraft_server_service::access::tenant_authority::NAME;
use multiraft_tests_harness::Running;
use pkcs8::der::Encode;
use pkcs8::der::asn1::OctetStringRef;
use pkcs8::{AlgorithmIdentifierRef, PrivateKeyInfoRef};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyIdMethod, KeyPair, SanType,
    date_time_ymd,
};
use serde_json::Value;

use super::seats::{all_ready, blank_seats, start_waiting};
use super::{Shell, api};
use crate::support::lines::Lines;

const EC_PUBLIC_KEY: &str = "1.2.840.10045.2.1";
const OPERATOR: &str = "multiraft-operator";

/// The entries of a tenant's Secret.
fn secret(shell: &Shell, group: &str) -> Value {
    shell.json(&format!(
        "group credentials {group} --format kamaji --out -"
    ))["items"][0]["stringData"]
        .clone()
}

/// Reads the authority's key as Kamaji does: in SEC 1, with its curve.
fn key_of(secret: &Value) -> KeyPair {
    let block = pem::parse(secret["ca.key"].as_str().unwrap()).unwrap();
    assert_eq!(block.tag(), "EC PRIVATE KEY");
    let key = sec1::EcPrivateKey::try_from(block.contents()).unwrap();
    let curve = key.parameters.unwrap().named_curve().unwrap();
    let algorithm = AlgorithmIdentifierRef {
        oid: EC_PUBLIC_KEY.parse().unwrap(),
        parameters: Some((&curve).into()),
    };
    let wrapped = PrivateKeyInfoRef::new(algorithm, OctetStringRef::new(block.contents()).unwrap());
    KeyPair::try_from(wrapped.to_der().unwrap()).unwrap()
}

/// The subject and key identifier of one Secret's authority, with the key of another.
fn issuer(named: &Value, signing: &Value) -> Issuer<'static, KeyPair> {
    issuer_with(named, key_of(signing))
}

fn issuer_with(named: &Value, key: KeyPair) -> Issuer<'static, KeyPair> {
    Issuer::from_ca_cert_pem(named["ca.crt"].as_str().unwrap(), key).unwrap()
}

fn named(name: &str, change: impl FnOnce(&mut CertificateParams)) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.use_authority_key_identifier_extension = true;
    change(&mut params);
    params
}

/// Returns the flags that present the certificate, followed by `chain`.
fn sign(
    shell: &Shell,
    params: &CertificateParams,
    issuer: &Issuer<KeyPair>,
    chain: &str,
) -> String {
    let (key, file) = (
        KeyPair::generate().unwrap(),
        rand::random::<u64>().to_string(),
    );
    let certificate = params.signed_by(&key, issuer).unwrap().pem();
    fs::write(
        shell.dir.join(&file),
        certificate + chain + &key.serialize_pem(),
    )
    .unwrap();
    format!("--cert {file} --key {file}")
}

#[tokio::test]
async fn a_tenants_authority_opens_nothing_else_directly_or_forwarded() {
    let dir = tempfile::tempdir().unwrap();
    let (mut seats, shell) = blank_seats(dir.path(), 2);
    for seat in &mut seats {
        start_waiting(seat).await;
    }
    shell.done("cluster init --waiting-seat --data-dir 1 --voters 1");
    all_ready(&seats).await;
    fs::remove_file(dir.path().join("certs/ca.key")).unwrap();
    for group in ["orders", "billing"] {
        shell.done(&format!("group create {group}"));
        shell.done(&format!("kv put --group {group} key of-{group}"));
    }
    shell.says("group credentials orders", 1, "--own-authority");
    shell.says(
        "group credentials billing --format kamaji",
        0,
        "--retention 5m",
    );
    // Each group has one voter, so one of the nodes forwards.
    let nodes = [0, 1].map(|at| format!("--endpoint {}", api(&seats[at])));
    let (orders, billing) = (secret(&shell, "orders"), secret(&shell, "billing"));
    let own = issuer(&orders, &orders);
    for node in &nodes {
        names_give_no_rights(&shell, node, &own);
        other_issuers_are_refused(&shell, node, &orders, &billing);
    }
    rotate_and_replace(
        &shell,
        &nodes,
        &sign(&shell, &named("old", |_| {}), &own, ""),
    );
}

fn names_give_no_rights(shell: &Shell, node: &str, own: &Issuer<KeyPair>) {
    let directory = shell.json("node list")["cluster"]["directoryId"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    let billing = shell.group("billing")["groupId"]
        .to_string()
        .parse()
        .unwrap();
    let uri = SanType::URI(tenant_uri(directory, billing, 1).try_into().unwrap());
    let host = SanType::DnsName("billing.localhost".try_into().unwrap());
    for params in [
        named(OPERATOR, |_| {}),
        named("billing.localhost", |it| it.subject_alt_names.push(host)),
        named("root", |it| it.subject_alt_names.push(uri)),
    ] {
        let client = format!("{} {node}", sign(shell, &params, own, ""));
        assert_eq!(shell.done(&format!("kv get key {client}")), "of-orders");
        for verb in [
            "kv get key --group billing",
            "node list",
            "node drain --node 2",
        ] {
            shell.says(&format!("{verb} {client}"), 1, "PERMISSION_DENIED");
        }
    }
}

#[track_caller]
fn is_shut_out(shell: &Shell, client: &str) {
    let (code, out, error) = shell.run(&format!("kv get key {client}"));
    assert!(
        code != Some(0) && code != Some(2) && out.is_empty(),
        "{code:?} {out}{error}"
    );
    // A client that is let in without a tenant would be told that it selects no group.
    assert!(
        !error.contains("NOT_FOUND") && !error.contains("selects no group"),
        "{error}"
    );
}

fn other_issuers_are_refused(shell: &Shell, node: &str, orders: &Value, billing: &Value) {
    let (own, operator) = (issuer(orders, orders), named(OPERATOR, |_| {}));
    let mut clients = vec![
        sign(shell, &operator, &issuer(billing, orders), ""),
        sign(
            shell,
            &named(OPERATOR, |it| {
                it.use_authority_key_identifier_extension = false;
            }),
            &own,
            "",
        ),
        sign(
            shell,
            &named("expired", |it| it.not_after = date_time_ymd(2001, 1, 1)),
            &own,
            "",
        ),
    ];
    for name in [NAME, "intermediate"] {
        let params = named(name, |it| {
            it.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            it.key_identifier_method = KeyIdMethod::PreSpecified(vec![0; 17]);
        });
        let key = KeyPair::generate().unwrap();
        let twin = issuer_with(orders, KeyPair::try_from(key.serialize_der()).unwrap());
        let chain = params.signed_by(twin.key(), &own).unwrap().pem();
        clients.push(sign(shell, &operator, &twin, &chain));
        clients.push(sign(
            shell,
            &operator,
            &issuer_with(&serde_json::json!({"ca.crt": chain}), key),
            &chain,
        ));
    }
    for client in clients {
        is_shut_out(shell, &format!("{client} {node}"));
    }
}

fn rotate_and_replace(shell: &Shell, nodes: &[String; 2], old: &str) {
    let issued = shell.json("group credentials orders --own-authority --out new");
    assert_eq!(
        (
            issued["generation"].as_u64(),
            issued["files"].as_array().map(Vec::len)
        ),
        (Some(2), Some(3))
    );
    let new = "--cacert new/ca.crt --cert new/client.crt --key new/client.key";
    let watches = nodes.each_ref().map(|node| {
        let mut watch = Running::spawn(
            shell
                .command(&format!("kv watch key --rev 1 {old} {node}"))
                .stdout(Stdio::piped()),
        );
        let mut lines = Lines::of(watch.0.stdout.take().unwrap());
        assert!(lines.any(|line| line.contains("of-orders")));
        (watch, lines)
    });
    shell.done("group credentials orders --revoke-older");
    for (watch, _lines) in watches {
        assert!(!watch.ended().unwrap().success());
    }
    shell.done("group export orders orders.db");
    shell.done("group import orders orders.db --replace --confirm orders");
    for node in nodes {
        assert_eq!(shell.done(&format!("kv get key {new} {node}")), "of-orders");
        is_shut_out(shell, &format!("{old} {node}"));
    }
    shell.done("group delete orders --confirm orders");
    shell.done("group create orders");
    is_shut_out(shell, new);
}
