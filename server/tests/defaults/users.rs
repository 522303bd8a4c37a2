//! A group's users protect its export, and outlast a replacement of its keys.

use super::*;
use crate::support::cli::{multiraft, until};

const ANONYMOUS: &str = "user name is empty";

/// Calls etcd's `Auth` service of the group `shop`.
fn auth(node: &Process, token: &str, path: &str, body: &str) -> String {
    let headers = format!("\r\nmultiraft-group: shop\r\nAuthorization: {token}");
    let headers = headers.trim_end_matches("\r\nAuthorization: ");
    let response = gateway(node, headers, &format!("auth/{path}"), body);
    assert!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
    response
}

/// Enables authentication with the users `root` and `ann`, whose password is `pw`.
fn enable_users(node: &Process) {
    auth(node, "", "user/add", r#"{"name":"root","password":"pw"}"#);
    auth(node, "", "user/add", r#"{"name":"ann","password":"pw"}"#);
    auth(node, "", "user/grant", r#"{"user":"root","role":"root"}"#);
    auth(node, "", "enable", "{}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_anonymous_export_needs_the_root_of_a_group_with_authentication() {
    let (mut cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let file = dir.path().join("db");
    let export = format!("group export 1 {} --force", file.display());
    run(&cluster.nodes[0], "group create 1");
    run(&cluster.nodes[0], "group rename 1 shop");
    run(&cluster.nodes[0], &format!("{export} --user root:pw"));
    std::fs::remove_file(&file).unwrap();
    enable_users(&cluster.nodes[0]);
    cluster.add_router().await;
    let (node, router) = (&cluster.nodes[0], cluster.router.as_ref().unwrap());
    for at in [node, router] {
        for flags in ["", "--allow-stale", "--user ann:pw"] {
            fails(at, &format!("{export} {flags}"), "the role root");
        }
    }
    let console = "POST /console/multiraft.admin.v1.Admin/Export HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json";
    let response = http(node, console, br#"{"groupId":1}"#);
    assert!(response.starts_with("HTTP/1.1 403"), "{response}");
    assert!(!file.exists());
    for at in [node, router] {
        run(at, &format!("{export} --user root:pw"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replacement_keeps_the_users_and_never_opens_the_keys_unasked() {
    let (mut cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let [open, protected] =
        ["open", "protected"].map(|name| dir.path().join(name).display().to_string());
    run(&cluster.nodes[0], "group create shop");
    cluster.add_router().await;
    let (node, router) = (&cluster.nodes[0], cluster.router.as_ref().unwrap());
    let replace = |at, arguments: &str| {
        run(
            at,
            &format!("group import shop {arguments} --replace --confirm shop"),
        )
    };
    run(node, "kv put k old");
    run(node, &format!("group export shop {open}"));
    enable_users(node);
    run(node, "kv put k new --user root:pw");
    run(
        node,
        &format!("group export shop {protected} --user root:pw"),
    );
    let login = auth(
        node,
        "",
        "authenticate",
        r#"{"name":"root","password":"pw"}"#,
    );
    let token = login
        .split(r#""token":""#)
        .nth(1)
        .unwrap()
        .split('"')
        .next()
        .unwrap();

    // The importing node has no replica of the live group.
    until("the router takes groups", || {
        let (_, list) = multiraft(&[router], &["node", "list", "--json"]);
        (list.matches(r#""health":"UP""#).count() == 2, list)
    })
    .await;
    replace(router, &open);
    fails(node, "kv get k --group shop", ANONYMOUS);
    assert_eq!(run(node, "kv get k --group shop --user root:pw"), "old");

    // A deleted user stays deleted, and the tokens stay valid.
    auth(node, token, "user/delete", r#"{"name":"ann"}"#);
    replace(node, &protected);
    assert!(!auth(node, token, "user/list", "{}").contains("ann"));

    replace(node, &format!("{open} --restore-users"));
    assert_eq!(run(node, "kv get k --group shop"), "old");
    let text = replace(node, &protected);
    assert!(text.contains("has the users of the backup"), "{text}");
    fails(node, "kv get k --group shop", ANONYMOUS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replacement_fails_if_the_users_change_during_the_import() {
    let (cluster, dir) = (Cluster::start(1), tempfile::tempdir().unwrap());
    let (node, file) = (&cluster.nodes[0], dir.path().join("db"));
    run(node, "cluster init");
    run(node, "group create shop --voters 1");
    run(node, &format!("group export shop {}", file.display()));
    // Zeros after the database fill each buffer on the way, so the node has read the users when they are written.
    let mut padded = std::fs::read(&file).unwrap();
    padded.truncate(padded.len() - 32);
    padded.resize(32 << 20, 0);
    let mut import = program();
    import.args(words(
        "group import shop - --replace --confirm shop --timeout 60s --endpoint",
    ));
    import.arg(format!("127.0.0.1:{}", node.api_port));
    let piped = std::process::Stdio::piped;
    let mut import = import.stdin(piped()).stderr(piped()).spawn().unwrap();
    import.stdin.as_mut().unwrap().write_all(&padded).unwrap();
    enable_users(node);
    let output = import.wait_with_output().unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(
        !output.status.success() && text.contains("have changed"),
        "{text}"
    );
    fails(node, "kv get k --group shop", ANONYMOUS);
}
