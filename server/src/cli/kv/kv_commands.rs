//! Runs `kv put`, `get`, `del`, `watch` and `compact`, which call etcd's API on one group.
//!
//! `args.keys` holds the flags that all these subcommands share: the group, the user and the connection.

use std::ffi::OsString;
use std::io::{self, IsTerminal, Read};

use bytes::Bytes;
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::watch_request::RequestUnion;
use multiraft_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse,
    WatchCreateRequest, WatchRequest,
};
use multiraft_proto::mvccpb::KeyValue;
use multiraft_proto::mvccpb::event::EventType;
use tokio_stream::StreamExt;

use crate::cli::output::{json_line, print_response, print_value};
use crate::cli::{
    DelArgs, Failure, GetArgs, KeyArgs, KeyCompactArgs, KeyWatchArgs, PutArgs, escape, print_line,
};
use crate::key_client::{KeyClient, revision_request};

/// Upper bound for a value from standard input. The bound is above every node's request limit, so that a value that is too long
/// normally gets the node's own error.
const MAX_INPUT_BYTES: u64 = 64 << 20;
/// In etcd's API, this range end means "no upper bound".
pub(super) const NO_UPPER_BOUND: &[u8] = b"\0";
/// The lowest possible key, because etcd's API has no empty key. The range from here to `NO_UPPER_BOUND` has all keys.
pub(super) const LOWEST_KEY: &[u8] = b"\0";

fn bytes_of(text: OsString) -> Bytes {
    Bytes::from(text.into_encoded_bytes())
}

/// Returns the exclusive end of the range of keys with this prefix.
///
/// That is the prefix without its trailing 0xff bytes, and with its last remaining byte incremented.
fn prefix_end(prefix: &[u8]) -> Bytes {
    let Some(last) = prefix.iter().rposition(|byte| *byte != u8::MAX) else {
        return Bytes::from_static(NO_UPPER_BOUND);
    };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end.into()
}

/// Returns the key and the range end that select a prefix. The empty prefix selects all keys.
pub(super) fn prefix_range(prefix: Bytes) -> (Bytes, Bytes) {
    let end = prefix_end(&prefix);
    let first_key = if prefix.is_empty() {
        Bytes::from_static(LOWEST_KEY)
    } else {
        prefix
    };
    (first_key, end)
}

/// Reads a value from standard input, up to its end.
fn read_value() -> Result<Bytes, Failure> {
    let input = io::stdin().lock();
    if input.is_terminal() {
        let message = "put: there is no value: write it behind the key, or pipe it in";
        return Err(Failure::usage(message));
    }
    let mut value = Vec::new();
    let read = input.take(MAX_INPUT_BYTES + 1).read_to_end(&mut value);
    read.map_err(|source| Failure::file("standard input".as_ref(), source))?;
    if value.len() as u64 > MAX_INPUT_BYTES {
        return Err(Failure::usage("put: the value is longer than 64 MiB"));
    }
    // Empty input most likely means that a script has omitted the value by mistake.
    if value.is_empty() {
        let message = "put: standard input is empty: write \"\" behind the key for an empty value";
        return Err(Failure::usage(message));
    }
    Ok(value.into())
}

pub(super) async fn put(args: PutArgs) -> Result<(), Failure> {
    let key = bytes_of(args.key);
    let value = match args.value {
        Some(value) => bytes_of(value),
        None => read_value()?,
    };
    let mut client = connect(&args.keys).await?;
    let request = PutRequest {
        key,
        value,
        ..PutRequest::default()
    };
    let response = client.write("put", request, KvClient::put).await?;
    let revision = response.header.map_or(0, |header| header.revision);
    let text = format!("OK, revision {revision}");
    print_response("put", args.keys.connection.json, &response, &text)
}

pub(super) async fn get(args: GetArgs) -> Result<(), Failure> {
    let request = range_request(&args);
    let (key, is_single_key) = (request.key.clone(), request.range_end.is_empty());
    let response = connect(&args.keys).await?.read("get", request).await?;
    if !is_single_key || args.keys.connection.json || args.count_only || args.keys_only {
        print_range(&args, &response)?;
    } else if let Some(kv) = response.kvs.first() {
        print_value(&kv.value)?;
    }
    // A single key that does not exist is a failure, unless the whole output is the count 0.
    let prints_only_count = args.count_only && !args.keys.connection.json;
    if is_single_key && response.count == 0 && !prints_only_count {
        return Err(Failure::NoSuchKey {
            key: escape(&key),
            group: args.keys.group,
        });
    }
    Ok(())
}

fn range_request(args: &GetArgs) -> RangeRequest {
    let (key, range_end) = optional_key_range(args.key.clone(), args.end.clone(), args.prefix);
    RangeRequest {
        key,
        range_end,
        limit: args.limit,
        revision: args.rev,
        serializable: args.serializable,
        keys_only: args.keys_only,
        count_only: args.count_only,
        ..RangeRequest::default()
    }
}

fn print_range(args: &GetArgs, response: &RangeResponse) -> Result<(), Failure> {
    if args.keys.connection.json {
        print_line(&json_line("get", response)?)
    } else if args.count_only {
        print_line(&response.count.to_string())
    } else if args.keys_only {
        print_lines(response.kvs.iter().map(|kv| escape(&kv.key)))
    } else {
        print_lines(response.kvs.iter().map(key_and_value))
    }
}

pub(super) async fn del(args: DelArgs) -> Result<(), Failure> {
    let (key, range_end) = key_range(bytes_of(args.key), args.end.map(bytes_of), args.prefix);
    let mut client = connect(&args.keys).await?;
    let request = DeleteRangeRequest {
        key,
        range_end,
        prev_kv: false,
    };
    let response = client.write("del", request, KvClient::delete_range).await?;
    let text = format!("deleted {}", response.deleted);
    print_response("del", args.keys.connection.json, &response, &text)
}

/// Returns the key and the range end for `get` and `watch`. An absent or empty key starts a range at the lowest key.
fn optional_key_range(
    key: Option<OsString>,
    end: Option<OsString>,
    is_prefix: bool,
) -> (Bytes, Bytes) {
    match key {
        Some(key) if !key.is_empty() || is_prefix => {
            key_range(bytes_of(key), end.map(bytes_of), is_prefix)
        }
        Some(_) | None => {
            let end = end.map_or(Bytes::from_static(NO_UPPER_BOUND), bytes_of);
            (Bytes::from_static(LOWEST_KEY), end)
        }
    }
}

/// Returns the key and the range end for etcd's API. An empty range end selects a single key.
fn key_range(key: Bytes, end: Option<Bytes>, is_prefix: bool) -> (Bytes, Bytes) {
    if is_prefix {
        prefix_range(key)
    } else {
        (key, end.unwrap_or_default())
    }
}

pub(super) fn key_and_value(kv: &KeyValue) -> String {
    format!("{}\t{}", escape(&kv.key), escape(&kv.value))
}

fn print_lines(lines: impl Iterator<Item = String>) -> Result<(), Failure> {
    let lines: Vec<String> = lines.collect();
    if lines.is_empty() {
        return Ok(());
    }
    print_line(&lines.join("\n"))
}

/// Prints changes until the node ends the stream. Fails if the watch is cancelled, as when its start revision is compacted.
pub(super) async fn watch(args: KeyWatchArgs) -> Result<(), Failure> {
    let (key, range_end) = optional_key_range(args.key, args.end, args.prefix);
    let mut key_client = connect(&args.keys).await?;
    let create = WatchCreateRequest {
        key,
        range_end,
        start_revision: args.rev,
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    // `pending` keeps the request stream open, because the node ends a watch when the client closes that stream.
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    key_client.find_serving_endpoint("watch").await?;
    let (client, mut request) = (&key_client.client, key_client.request(requests));
    request.metadata_mut().remove("grpc-timeout"); // a watch has no deadline
    let mut watch = client.watch();
    // `answer` applies the client's timeout to the start of the call only.
    let mut changes = client.answer("watch", watch.watch(request)).await?;
    while let Some(response) =
        (changes.message().await).map_err(|status| client.failure("watch", status))?
    {
        if args.keys.connection.json {
            print_line(&json_line("watch", &response)?)?;
        } else {
            let events = response.events.iter().filter_map(|event| {
                let kv = event.kv.as_ref()?;
                Some(match event.r#type() {
                    EventType::Put => format!("{} put {}", kv.mod_revision, key_and_value(kv)),
                    EventType::Delete => format!("{} del {}", kv.mod_revision, escape(&kv.key)),
                })
            });
            print_lines(events)?;
        }
        if response.canceled {
            // `compact_revision` is the oldest revision that can still be watched, or 0 if compaction is not the cause.
            let oldest_revision = response.compact_revision;
            let message = if oldest_revision == 0 || !response.cancel_reason.is_empty() {
                response.cancel_reason
            } else {
                format!(
                    "the history before revision {oldest_revision} is gone: watch from there with --rev {oldest_revision}"
                )
            };
            return Err(Failure::Refused {
                what: "watch",
                message,
            });
        }
    }
    Ok(())
}

/// Discards the history before a revision. The default is the current revision, which leaves only the current values.
pub(super) async fn compact(args: KeyCompactArgs) -> Result<(), Failure> {
    let mut client = connect(&args.keys).await?;
    let revision = if let Some(revision) = args.revision {
        revision
    } else {
        let response = client.read("compact", revision_request()).await?;
        response.header.map_or(0, |header| header.revision)
    };
    let request = CompactionRequest {
        revision,
        physical: false,
    };
    let response = client.write("compact", request, KvClient::compact).await?;
    let text = format!("the history begins with revision {revision}");
    print_response("compact", args.keys.connection.json, &response, &text)
}

/// Connects to the group that the shared flags select.
pub(super) async fn connect(keys: &KeyArgs) -> Result<KeyClient<'_>, Failure> {
    Ok(KeyClient::connect(&keys.group, keys.user.as_ref(), &keys.connection.options()).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_is_the_range_up_to_its_successor() {
        for (prefix, want) in [
            (&b"user/"[..], (&b"user/"[..], &b"user0"[..])),
            (b"a\xff\xff", (b"a\xff\xff", b"b")),
            (b"\xff", (b"\xff", b"\0")), // a prefix of only 0xff bytes has no upper bound
            (b"", (b"\0", b"\0")),       // all keys
        ] {
            let (key, end) = prefix_range(Bytes::from_static(prefix));
            assert_eq!((&key[..], &end[..]), want, "{prefix:?}");
        }
    }

    #[test]
    fn a_range_without_an_end_selects_one_key() {
        let key = Bytes::from_static(b"a");
        assert_eq!(
            key_range(key.clone(), None, false),
            (key.clone(), Bytes::new())
        );
        let end = Bytes::from_static(b"b");
        assert_eq!(key_range(key.clone(), Some(end.clone()), false), (key, end));
    }
}
