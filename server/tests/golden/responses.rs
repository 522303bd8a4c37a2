//! A node's responses in the form of a set's `answers.json`.

use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tonic::Code;

use super::client::{Client, decode, encode};
use crate::support::Process;

fn hex(bytes: &[u8]) -> String {
    format!("{:x}", bytes::Bytes::copy_from_slice(bytes))
}

fn text(field: &Value) -> String {
    String::from_utf8(decode(field)).unwrap()
}

fn number(field: &Value) -> i64 {
    field.as_str().unwrap().parse().unwrap()
}

/// The hash of the text that Python's `json.dumps` gives. No string contains a separator.
fn digest(mut value: Value) -> String {
    value.sort_all_objects();
    hex(&Sha256::digest(
        value.to_string().replace(',', ", ").replace(':', ": "),
    ))
}

/// The pairs of a response, with the field names of the command line.
fn pairs(response: &Value) -> Vec<Value> {
    serde_json::from_str(&response["kvs"].to_string().replace("_revision", "Revision")).unwrap()
}

pub fn of_orders(node: &Process) -> Value {
    let anybody = Client::new(node, Some("orders"));
    let (root, reader) = (
        anybody.login("root", "first"),
        anybody.login("reader", "second"),
    );
    let lease = root.call("lease/timetolive", &json!({"ID": 7, "keys": true}));
    let mut leased: Vec<_> = lease["keys"].as_array().unwrap().iter().map(text).collect();
    leased.sort();
    let now = root.list("key", 0);
    let bulk = [("bulk", 0), ("bulk", 10), ("bulk/long", 410)];
    let bulk = bulk
        .map(|(folder, revision)| pairs(&root.list(folder, revision)))
        .concat();
    let changed = encode("key/changed");
    root.expect(
        Code::OutOfRange,
        "kv/range",
        &json!({"key": changed, "revision": 2}),
    );
    reader.expect(
        Code::PermissionDenied,
        "kv/range",
        &json!({"key": encode("key/log")}),
    );
    json!({
        "revision": now["header"]["revision"],
        "keys": pairs(&now),
        "history": pairs(&root.list("key", 4)),
        "bulk": [bulk.len(), digest(bulk.into())],
        "lease": [number(&lease["grantedTTL"]), leased],
        "permitted": pairs(&reader.call("kv/range", &json!({"key": changed}))),
        // The two refusals that `expect` has seen.
        "compacted": "OUT_OF_RANGE",
        "forbidden": "PERMISSION_DENIED",
    })
}

pub fn of_first_release(node: &Process) -> Value {
    let row = |pair: &Value| {
        let [created, changed, version] =
            ["create_revision", "mod_revision", "version"].map(|name| number(&pair[name]));
        json!([
            text(&pair["key"]),
            created,
            changed,
            version,
            hex(&decode(&pair["value"]))
        ])
    };
    let of_group = |group| {
        let client = Client::new(node, Some(group));
        let rows = |folder: &str, revision| -> Value {
            client.list(folder, revision)["kvs"]
                .as_array()
                .into_iter()
                .flatten()
                .map(row)
                .collect()
        };
        let revision = number(&client.list("key", 0)["header"]["revision"]);
        let keys = (1..8)
            .chain(revision - 8..revision)
            .map(|at| rows("key", at));
        let bulk = (0..4)
            .flat_map(|folder| [0, revision / 2].map(|at| rows(&format!("bulk/{folder}"), at)));
        let older = digest(keys.chain(bulk).collect());
        json!({"revision": revision, "keys": rows("key", 0), "history": rows("key", 3), "older": older})
    };
    json!({"1": of_group("1"), "7": of_group("7")})
}
