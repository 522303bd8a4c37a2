#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]

use bytes::Bytes;
use multiraft_proto::descriptor_pool;
use prost::Message;
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, SerializeOptions, Value};
use tonic::{Code, Status};

use super::{Requests, ResponseWriter};
use crate::methods::{self, PREFIX_BYTES};

fn txn() -> MessageDescriptor {
    let found = descriptor_pool().get_message_by_name("etcdserverpb.TxnRequest");
    found.unwrap()
}

/// The messages in a body that arrives in pieces of this size.
fn read(input: MessageDescriptor, json: &str, piece: usize) -> Result<Vec<Bytes>, Status> {
    let (mut requests, mut messages) = (Requests::new(input, 1 << 20), Vec::new());
    for piece in json.as_bytes().chunks(piece) {
        requests.feed(piece);
        while let Some(message) = requests.next_message()? {
            messages.push(message.slice(PREFIX_BYTES..));
        }
    }
    requests.end().map(|()| messages)
}

/// A message with each of its fields set, and two items in each list.
fn filled(descriptor: &MessageDescriptor, depth: usize) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    for field in descriptor.fields() {
        let value = match field.kind() {
            Kind::Message(_) if depth == 0 => continue,
            Kind::Message(inner) => Value::Message(filled(&inner, depth - 1)),
            Kind::Int64 => Value::I64(i64::MIN),
            Kind::Uint64 => Value::U64(u64::MAX),
            Kind::Int32 => Value::I32(-1),
            Kind::Uint32 => Value::U32(u32::MAX),
            Kind::Bool => Value::Bool(true),
            Kind::String => Value::String("a \"}\\\n\u{e4}".to_owned()),
            Kind::Bytes => Value::Bytes(vec![0, 0xff, 0xfe, 7].into()),
            Kind::Enum(_) => Value::EnumNumber(if depth.is_multiple_of(2) { 1 } else { -77 }),
            other => panic!("{} is {other:?}", field.full_name()),
        };
        let list = field.is_list().then(|| Value::List(vec![value.clone(); 2]));
        message.set_field(&field, list.unwrap_or(value));
    }
    message
}

#[test]
fn each_message_of_the_gateway_has_the_librarys_json_and_is_read_again() {
    let methods = methods::gateway_paths().map(|(_, path)| methods::descriptor(path).unwrap());
    for descriptor in methods.flat_map(|method| [method.input(), method.output()]) {
        for depth in 0..5 {
            let message = filled(&descriptor, depth);
            let encoded = Bytes::from(message.encode_to_vec());
            let (mut writer, mut json) = (
                ResponseWriter::new(descriptor.clone(), encoded.clone()),
                String::new(),
            );
            while !writer.is_done() {
                let bytes = json.len() + 1;
                writer.write(&mut json, bytes).unwrap();
            }
            let options = SerializeOptions::new().use_proto_field_name(true);
            let want = message.serialize_with_options(serde_json::value::Serializer, &options);
            let got: serde_json::Value = serde_json::from_str(&json).unwrap();
            assert_eq!(got, want.unwrap(), "{}", descriptor.full_name());
            let twice = read(descriptor.clone(), &format!(" {json}\n{json}"), 7);
            assert_eq!(twice.unwrap(), [encoded.clone(), encoded]);
        }
    }
}

#[test]
fn a_request_may_be_spelt_in_several_ways() {
    let plain = r#"{"compare":[{"target":"MOD","mod_revision":"5","key":"+/8="}]}"#;
    let other =
        r#"{"x":[{"}":1}],"success":null,"compare":[{"target":2,"modRevision":5,"key":"-_8"}]}"#;
    assert_eq!(
        read(txn(), other, 1).unwrap(),
        read(txn(), plain, 99).unwrap()
    );
}

#[test]
fn malformed_and_expensive_requests_are_refused_with_their_cause() {
    for (json, cause) in [
        ("[]".to_owned(), "begin with {"),
        ("{} x".to_owned(), "begin with {"),
        (r#"{"compare":["#.to_owned(), "ends before"),
        ("{]".to_owned(), "line 1 column 2"),
        (
            r#"{"compare":[{"key":"not base64!"}]}"#.to_owned(),
            "base64",
        ),
        (r#"{"x":"#.repeat(101), "nested"),
        (
            format!(r#"{{"success":[{}"#, "{},".repeat(40_000)),
            "values",
        ),
    ] {
        let refusal = read(txn(), &json, 1000).unwrap_err();
        assert_eq!(refusal.code(), Code::InvalidArgument);
        assert!(refusal.message().contains(cause), "{refusal}");
    }
    let long = format!(r#"{{"x":"{}"#, "a".repeat(2 << 20));
    assert_eq!(
        read(txn(), &long, 1000).unwrap_err().code(),
        Code::ResourceExhausted
    );
}
