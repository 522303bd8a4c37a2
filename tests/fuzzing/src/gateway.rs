//! The JSON of the gateway, in both directions.

use bytes::Bytes;
use multiraft_proto::descriptor_pool;
use multiraft_server_service::transcode::{Requests, ResponseWriter};
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor};
use tonic::Code;

/// The bytes of gRPC before a message.
const PREFIX_BYTES: usize = 5;
const MESSAGE_BYTES: usize = 1 << 20;

/// The requests and responses of etcd's services.
fn messages() -> Vec<MessageDescriptor> {
    let services = descriptor_pool().services();
    let of_etcd = services.filter(|service| {
        ["etcdserverpb", "v3lockpb", "v3electionpb"].contains(&service.package_name())
    });
    let methods = of_etcd.flat_map(|service| service.methods().collect::<Vec<_>>());
    methods
        .flat_map(|method| [method.input(), method.output()])
        .collect()
}

/// The messages of a body that arrives in pieces of this size, and how it ends.
fn read(descriptor: &MessageDescriptor, json: &[u8], piece: usize) -> (Vec<Bytes>, Code) {
    let (mut requests, mut messages) =
        (Requests::new(descriptor.clone(), MESSAGE_BYTES), Vec::new());
    for piece in json.chunks(piece) {
        requests.feed(piece);
        loop {
            match requests.next_message() {
                Ok(Some(message)) => messages.push(message.slice(PREFIX_BYTES..)),
                Ok(None) => break,
                Err(refusal) => {
                    assert!(
                        refusal.message().len() < 1024,
                        "an error quotes the request"
                    );
                    return (messages, refusal.code());
                }
            }
        }
    }
    (
        messages,
        requests
            .end()
            .map_or_else(|refusal| refusal.code(), |()| Code::Ok),
    )
}

fn write(descriptor: &MessageDescriptor, message: Bytes, piece: usize) -> Option<String> {
    let (mut writer, mut json) = (
        ResponseWriter::new(descriptor.clone(), message),
        String::new(),
    );
    while !writer.is_done() {
        let bytes = json.len() + piece;
        writer.write(&mut json, bytes).ok()?;
    }
    Some(json)
}

/// The first two bytes choose a message type and a size of pieces; the others are a body.
///
/// The size of the pieces changes nothing. An accepted request is valid protobuf, and its JSON is read as the same request.
/// No bytes make the writer panic.
pub fn gateway_json(data: &[u8]) {
    let [kind, piece, body @ ..] = data else {
        return;
    };
    let all = messages();
    let (descriptor, piece) = (
        &all[usize::from(*kind) % all.len()],
        usize::from(*piece) + 1,
    );
    let whole = read(descriptor, body, usize::MAX);
    assert_eq!(read(descriptor, body, piece), whole);
    for message in whole.0 {
        let decoded = DynamicMessage::decode(descriptor.clone(), message.clone()).unwrap();
        assert_eq!(decoded.encode_to_vec(), message);
        let json =
            write(descriptor, message.clone(), piece).expect("a valid message has a JSON form");
        assert_eq!(
            read(descriptor, json.as_bytes(), usize::MAX),
            (vec![message], Code::Ok),
            "{json}"
        );
    }
    write(descriptor, Bytes::copy_from_slice(body), piece);
}

/// Inputs of [`gateway_json`] with the fields of the most used messages.
pub fn gateway_seeds() -> Vec<Vec<u8>> {
    let all = messages();
    let seeds = [
        (
            "PutRequest",
            r#"{"key":"YQ==","value":"-_8","lease":"7","prevKv":true,"x":[{"}":null}]}"#,
        ),
        (
            "RangeRequest",
            r#"{"key":"YQ","range_end":"AA==","limit":1e2,"sort_order":"DESCEND","sortTarget":3}"#,
        ),
        (
            "TxnRequest",
            r#"{"compare":[{"target":"MOD","mod_revision":"0"}],"success":[{"request_txn":{"failure":[{"requestPut":{}}]}}]}"#,
        ),
        (
            "WatchRequest",
            "{\"create_request\":{\"key\":\"YQ==\",\"filters\":[\"NOPUT\",1]}}\n{\"progress_request\":{}}",
        ),
        (
            "WatchResponse",
            r#"{"header":{"cluster_id":"18446744073709551615"},"events":[{"type":"DELETE","kv":{"key":"YQ=="}},{}]}"#,
        ),
        (
            "MemberAddRequest",
            r#"{"peerURLs":["http://a:1","\u00e4\n\""],"isLearner":true}"#,
        ),
    ];
    let seed = |(name, json): (&str, &str)| {
        let kind = all
            .iter()
            .position(|message| message.name() == name)
            .unwrap();
        [&[u8::try_from(kind).unwrap(), 6], json.as_bytes()].concat()
    };
    seeds.map(seed).into()
}
