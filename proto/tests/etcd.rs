//! The etcd API of `proto/` beside etcd's own: names, numbers, types, streams.
//!
//! `etcd_api.txt` has one fact a line; the program in `etcd_api/` writes it from the descriptors in
//! etcd's public Go modules.

use std::collections::BTreeSet;
use std::fmt::Write;

use multiraft_proto::descriptor_pool;
use prost_reflect::{FieldDescriptor, MethodDescriptor};

const PACKAGES: [&str; 5] = [
    "authpb",
    "etcdserverpb",
    "mvccpb",
    "v3electionpb",
    "v3lockpb",
];

#[test]
fn the_api_is_that_of_etcd() {
    let etcd: BTreeSet<_> = include_str!("etcd_api.txt")
        .lines()
        .map(str::to_owned)
        .collect();
    let ours = our_facts();
    let mut difference = String::new();
    for fact in etcd.symmetric_difference(&ours) {
        let side = if ours.contains(fact) { "ours" } else { "etcd" };
        writeln!(difference, "only {side}: {fact}").expect("a string takes all");
    }
    assert!(difference.is_empty(), "\n{difference}");
}

/// The lines that `etcd_api/main.go` would write for our files.
fn our_facts() -> BTreeSet<String> {
    let pool = descriptor_pool();
    let mut facts = BTreeSet::new();
    for service in pool.services() {
        if PACKAGES.contains(&service.package_name()) {
            facts.insert(format!("service {}", service.full_name()));
            facts.extend(service.methods().map(|method| method_fact(&method)));
        }
    }
    for message in pool.all_messages() {
        if PACKAGES.contains(&message.package_name()) {
            facts.insert(format!("message {}", message.full_name()));
            facts.extend(message.fields().map(|field| field_fact(&field)));
        }
    }
    for described in pool.all_enums() {
        if PACKAGES.contains(&described.package_name()) {
            let name = described.full_name();
            facts.insert(format!("enum {name}"));
            facts.extend(
                described
                    .values()
                    .map(|value| format!("value {name}.{} = {}", value.name(), value.number())),
            );
        }
    }
    facts
}

fn method_fact(method: &MethodDescriptor) -> String {
    let stream = |is| if is { "stream " } else { "" };
    format!(
        "method {}({}{}) returns ({}{})",
        method.full_name(),
        stream(method.is_client_streaming()),
        method.input().full_name(),
        stream(method.is_server_streaming()),
        method.output().full_name(),
    )
}

fn field_fact(field: &FieldDescriptor) -> String {
    let repeated = if field.is_list() { "repeated " } else { "" };
    let oneof = field
        .containing_oneof()
        .map_or_else(String::new, |oneof| format!(" in {}", oneof.name()));
    format!(
        "field {} = {}: {repeated}{:?}{oneof}",
        field.full_name(),
        field.number(),
        field.kind(), // its Debug is the type's name in a .proto file
    )
}
