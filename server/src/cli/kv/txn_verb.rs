//! `kv txn`: comparisons and requests as words of the command line.

use bytes::Bytes;
use multiraft_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::request_op::Request;
use multiraft_proto::etcdserverpb::response_op::Response;
use multiraft_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseOp, TxnRequest,
};

use super::kv_verbs::{connect, key_and_value};
use crate::cli::output::print_data;
use crate::cli::{Failure, TxnArgs};

/// Reads a comparison such as `version(owner) = 0`.
pub(super) fn parse_compare(text: &str) -> Result<Compare, String> {
    let wrong = || "write TARGET(KEY) = VALUE, as in version(owner) = 0".to_owned();
    let (target, rest) = text.split_once('(').ok_or_else(wrong)?;
    let (key, rest) = rest.split_once(')').ok_or_else(wrong)?;
    let rest = rest.trim_start();
    let results = [
        ("=", CompareResult::Equal),
        ("!=", CompareResult::NotEqual),
        ("<", CompareResult::Less),
        (">", CompareResult::Greater),
    ];
    let found = results
        .iter()
        .find_map(|(sign, result)| Some((rest.strip_prefix(sign)?, *result)));
    let (value, result) = found.ok_or_else(wrong)?;
    let value = value.trim();
    let number = || {
        let number = value.parse::<i64>();
        number.map_err(|_| format!("`{value}` is no number: {}", target.trim()))
    };
    let (target, union) = match target.trim() {
        "value" => {
            let value = Bytes::copy_from_slice(value.as_bytes());
            (CompareTarget::Value, TargetUnion::Value(value))
        }
        "version" => (CompareTarget::Version, TargetUnion::Version(number()?)),
        "create" => (
            CompareTarget::Create,
            TargetUnion::CreateRevision(number()?),
        ),
        "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number()?)),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number()?)),
        other => {
            return Err(format!(
                "`{other}` cannot be compared: choose among value, version, create, mod and lease"
            ));
        }
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: Bytes::copy_from_slice(key.as_bytes()),
        range_end: Bytes::new(),
        target_union: Some(union),
    })
}

/// Reads a request such as `put owner me`.
pub(super) fn parse_request(text: &str) -> Result<RequestOp, String> {
    let wrong = || "write put KEY VALUE, get KEY or del KEY".to_owned();
    let (verb, rest) = text.trim_start().split_once(' ').ok_or_else(wrong)?;
    let key = Bytes::copy_from_slice(rest.trim().as_bytes());
    let request = match verb {
        "put" => {
            let (key, value) = rest.trim_start().split_once(' ').ok_or_else(wrong)?;
            Request::RequestPut(PutRequest {
                key: Bytes::copy_from_slice(key.as_bytes()),
                value: Bytes::copy_from_slice(value.as_bytes()),
                ..PutRequest::default()
            })
        }
        "get" => Request::RequestRange(RangeRequest {
            key,
            ..RangeRequest::default()
        }),
        "del" => Request::RequestDeleteRange(DeleteRangeRequest {
            key,
            ..DeleteRangeRequest::default()
        }),
        _ => return Err(wrong()),
    };
    Ok(RequestOp {
        request: Some(request),
    })
}

pub(super) async fn txn(args: TxnArgs) -> Result<(), Failure> {
    let mut keys = connect(&args.keys).await?;
    let request = TxnRequest {
        compare: args.compares,
        success: args.success,
        failure: args.failure,
    };
    let answer = keys.write("txn", request, KvClient::txn).await?;
    let held = if answer.succeeded { "then" } else { "else" };
    let revision = answer.header.map_or(0, |header| header.revision);
    let mut text = vec![format!("{held}, revision {revision}")];
    text.extend(answer.responses.iter().flat_map(lines));
    print_data("txn", args.keys.connection.json, &answer, &text.join("\n"))
}

/// What became of one request.
fn lines(response: &ResponseOp) -> Vec<String> {
    match &response.response {
        Some(Response::ResponseRange(range)) => range.kvs.iter().map(key_and_value).collect(),
        Some(Response::ResponseDeleteRange(deletion)) => {
            vec![format!("deleted {}", deletion.deleted)]
        }
        Some(Response::ResponsePut(_)) => vec!["OK".to_owned()],
        Some(Response::ResponseTxn(_)) | None => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparisons_are_read() {
        let compare = parse_compare("version(a b) != 3").unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(compare.key, "a b");
        assert_eq!(compare.result(), CompareResult::NotEqual);
        assert_eq!(compare.target_union, Some(TargetUnion::Version(3)));
        let compare = parse_compare("value(k)=x = y").unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(
            compare.target_union,
            Some(TargetUnion::Value("x = y".into()))
        );
        for (text, needle) in [
            ("version a = 0", "TARGET(KEY)"),
            ("version(a) ~ 0", "TARGET(KEY)"),
            ("mod(a) = new", "no number"),
            ("size(a) = 1", "cannot be compared"),
        ] {
            let error = parse_compare(text).err().unwrap_or_default();
            assert!(error.contains(needle), "{text}: {error}");
        }
    }

    #[test]
    fn requests_are_read() {
        let put = parse_request("put k  two words").map(|op| op.request);
        let Ok(Some(Request::RequestPut(put))) = put else {
            panic!("{put:?}")
        };
        assert_eq!(
            (&put.key[..], &put.value[..]),
            (&b"k"[..], &b" two words"[..])
        );
        for text in ["put k", "get", "move a b", ""] {
            assert!(parse_request(text).is_err(), "{text}");
        }
    }
}
