//! Every call that a tenant can make, with requests drawn from its schema. A panic would end the node for all tenants.
//!
//! The long run: `SEEDS=0..2000 cargo test --release --test server hostile::random:: -- --ignored`.

use std::time::Duration;

use multiraft_proto::descriptor_pool;
use prost::Message;
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, Value};
use rand::prelude::*;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::{Deaf, request, start};
use crate::support::{all, put};

const CALLS: usize = 400;
/// Few values, so that calls meet each other's keys, leases and users.
const NUMBERS: [i64; 12] = [
    1,
    1,
    1,
    2,
    2,
    3,
    9,
    -1,
    1 << 32,
    9_000_000_000,
    i64::MIN,
    i64::MAX,
];
const WORDS: [&str; 8] = ["a", "a", "b", "a/1", "root", "\0", "\u{10ffff}", "z"];

fn draw(rng: &mut StdRng, schema: &MessageDescriptor, depth: u32) -> DynamicMessage {
    let mut message = DynamicMessage::new(schema.clone());
    for field in schema.fields() {
        let is_rare = matches!(field.kind(), Kind::Bool | Kind::Int64);
        if depth > 6 || rng.random_bool(if is_rare { 0.6 } else { 0.25 }) {
            continue;
        }
        let count = rng.random_range(0..3);
        let mut one = || {
            let (number, word) = (*NUMBERS.choose(rng).unwrap(), *WORDS.choose(rng).unwrap());
            match field.kind() {
                Kind::Bool => Value::Bool(true),
                Kind::Int64 => Value::I64(number),
                Kind::Uint64 => Value::U64(number.cast_unsigned()),
                Kind::Enum(_) => Value::EnumNumber(rng.random_range(-1..6)),
                Kind::String => Value::String(word.into()),
                Kind::Bytes => Value::Bytes(word.into()),
                Kind::Message(inner) => Value::Message(draw(rng, &inner, depth + 1)),
                other => panic!("no value is drawn for {other:?}"),
            }
        };
        let value = if field.is_list() {
            Value::List((0..count).map(|_| one()).collect())
        } else {
            one()
        };
        message.set_field(&field, value);
    }
    message
}

#[tokio::test]
#[ignore = "takes long"]
async fn random_requests_of_a_tenant_harm_neither_the_node_nor_another_group() {
    let seeds = multiraft_tests_seeds::chosen(0..6);
    let services = descriptor_pool().services().filter(|service| {
        !service.full_name().contains("multiraft") && service.name() != "Cluster"
    });
    let methods: Vec<_> = services
        .flat_map(|service| service.methods().collect::<Vec<_>>())
        .collect();
    let cluster = start(&[]).await;
    let node = &cluster.nodes[0];
    let (before, mut served) = (all(node.channel().await, 1).await.unwrap(), 0);
    for (group, seed) in (3..).zip(seeds.clone()) {
        println!("seed {seed} in group {group}");
        cluster.bootstrap(group).await;
        put(node.channel().await, group, "a", "v").await.unwrap();
        let (mut rng, mut client) = (StdRng::seed_from_u64(seed), Deaf::connect(node).await);
        let mut open = Vec::new();
        for _ in 0..CALLS {
            // Passwords are slow to hash.
            let method = methods
                .choose_weighted(&mut rng, |method| {
                    if method.parent_service().name() == "Auth" {
                        1
                    } else {
                        8
                    }
                })
                .unwrap();
            let mut bytes = draw(&mut rng, &method.input(), 0).encode_to_vec();
            if rng.random_bool(0.05)
                && let Some(byte) = bytes.choose_mut(&mut rng)
            {
                *byte = rng.random();
            }
            let mut head = request("");
            *head.uri_mut() = format!(
                "http://g{group}.localhost/{}/{}",
                method.parent_service().full_name(),
                method.name()
            )
            .parse()
            .unwrap();
            // A call may wait for a lock.
            if let Ok(answer) = timeout(
                Duration::from_millis(10),
                client.send(head, 0, &bytes).await,
            )
            .await
            {
                let answer = answer.unwrap_or_else(|error| {
                    panic!(
                        "group {group}, {} {bytes:?}: {error}\n{}",
                        method.name(),
                        node.log()
                    )
                });
                let code = Status::from_header_map(answer.headers())
                    .map_or(Code::Ok, |status| status.code());
                served += usize::from(code == Code::Ok);
                open.push(answer);
            }
        }
        // The tenant may have raised an alarm or locked itself out, but its group answers.
        if let Err(refusal) = put(node.channel().await, group, "a", "v").await {
            assert!(
                refusal.message().starts_with("etcdserver") && refusal.code() != Code::Unavailable,
                "group {group}: {refusal}"
            );
        }
        let log = node.log();
        assert!(!log.contains("panicked"), "group {group}: {log}");
    }
    println!("{served} of {} calls were served", seeds.count() * CALLS);
    assert!(served > 0 && before == all(node.channel().await, 1).await.unwrap());
}
