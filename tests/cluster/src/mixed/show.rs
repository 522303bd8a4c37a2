//! Requests, answers and events in few words, for explanations.

use std::fmt;

use multiraft_kv::Response;
use multiraft_kv::command::Request;
use multiraft_proto::etcdserverpb::compare::{CompareResult, TargetUnion};
use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::response_op::Response as OpAnswer;
use multiraft_proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest,
};
use multiraft_proto::mvccpb::event::EventType;
use multiraft_proto::mvccpb::{Event, KeyValue};

use super::record::{Answer, Ask, Asked, Ending, Stretch};

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// `[one, two]`.
fn list<T>(items: &[T], show: impl Fn(&T) -> String) -> String {
    let items: Vec<String> = items.iter().map(show).collect();
    format!("[{}]", items.join(", "))
}

fn key_value(kv: &KeyValue) -> String {
    let lease = match kv.lease {
        0 => String::new(),
        lease => format!(", lease {lease}"),
    };
    let KeyValue {
        mod_revision,
        create_revision,
        version,
        ..
    } = kv;
    let (key, value) = (text(&kv.key), text(&kv.value));
    format!(
        "{key}={value} (at {mod_revision}, created at {create_revision}, version {version}{lease})"
    )
}

fn before(kv: Option<&KeyValue>) -> String {
    kv.map_or(String::new(), |kv| format!(", before: {}", key_value(kv)))
}

/// What a watcher is told.
pub fn event(event: &Event) -> String {
    let kv = event.kv.clone().unwrap_or_default();
    let what = if event.r#type == EventType::Delete as i32 {
        format!("{} deleted at {}", text(&kv.key), kv.mod_revision)
    } else {
        key_value(&kv)
    };
    what + &before(event.prev_kv.as_ref())
}

fn span(key: &[u8], end: &[u8]) -> String {
    match end {
        [] => text(key),
        end => format!("{}..{}", text(key), text(end)),
    }
}

fn range(request: &RangeRequest) -> String {
    let mut words = vec![format!("range {}", span(&request.key, &request.range_end))];
    let numbers = [
        ("at", request.revision),
        ("limit", request.limit),
        ("changed since", request.min_mod_revision),
    ];
    let numbers = numbers.iter().filter(|(_, number)| *number != 0);
    words.extend(numbers.map(|(name, number)| format!("{name} {number}")));
    let flags = [
        ("counted", request.count_only),
        ("serializable", request.serializable),
    ];
    let flags = flags.iter().filter(|(_, is_set)| *is_set);
    words.extend(flags.map(|(name, _)| (*name).to_owned()));
    words.join(" ")
}

fn put(request: &PutRequest) -> String {
    let lease = match request.lease {
        0 => String::new(),
        lease => format!(" lease {lease}"),
    };
    format!("put {}={}{lease}", text(&request.key), text(&request.value))
}

fn compare(compare: &Compare) -> String {
    let sign = match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => "=",
        Ok(CompareResult::NotEqual) => "!=",
        Ok(CompareResult::Greater) => ">",
        Ok(CompareResult::Less) => "<",
        Err(_) => "?",
    };
    let (target, wanted) = match &compare.target_union {
        Some(TargetUnion::Version(wanted)) => ("version", wanted.to_string()),
        Some(TargetUnion::CreateRevision(wanted)) => ("created at", wanted.to_string()),
        Some(TargetUnion::ModRevision(wanted)) => ("changed at", wanted.to_string()),
        Some(TargetUnion::Value(wanted)) => ("value", text(wanted)),
        Some(TargetUnion::Lease(wanted)) => ("lease", wanted.to_string()),
        None => ("nothing", String::new()),
    };
    let span = span(&compare.key, &compare.range_end);
    format!("{span} {target} {sign} {wanted}")
}

fn op(op: &RequestOp) -> String {
    match &op.request {
        Some(Op::RequestRange(request)) => range(request),
        Some(Op::RequestPut(request)) => put(request),
        Some(Op::RequestDeleteRange(request)) => {
            format!("delete {}", span(&request.key, &request.range_end))
        }
        Some(Op::RequestTxn(request)) => txn(request),
        None => "nothing".to_owned(),
    }
}

fn txn(request: &TxnRequest) -> String {
    let (compares, success) = (list(&request.compare, compare), list(&request.success, op));
    format!(
        "if {compares} {success} else {}",
        list(&request.failure, op)
    )
}

impl fmt::Display for Ask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Self::Range(request) => range(request),
            Self::Change(Request::Put(request)) => put(request),
            Self::Change(Request::Txn(request)) => txn(request),
            Self::Change(Request::Compact(request)) => format!("compact {}", request.revision),
            Self::Change(Request::LeaseGrant(request)) => {
                format!("grant lease {} for {} s", request.id, request.ttl)
            }
            Self::Change(Request::LeaseRevoke(request)) => format!("revoke lease {}", request.id),
            Self::Change(Request::LeaseRenew(request)) => format!("renew lease {}", request.id),
            Self::Change(other) => format!("{other:?}"), // nothing that these clients ask for
        };
        f.write_str(&text)
    }
}

fn keys(answer: &RangeResponse) -> String {
    let more = if answer.more { " and more" } else { "" };
    format!("{}{more} of {}", list(&answer.kvs, key_value), answer.count)
}

fn op_answer(answer: &ResponseOp) -> String {
    match &answer.response {
        Some(OpAnswer::ResponseRange(answer)) => keys(answer),
        Some(OpAnswer::ResponsePut(answer)) => format!("put{}", before(answer.prev_kv.as_ref())),
        Some(OpAnswer::ResponseDeleteRange(answer)) => {
            format!(
                "{} deleted {}",
                answer.deleted,
                list(&answer.prev_kvs, key_value)
            )
        }
        Some(OpAnswer::ResponseTxn(answer)) => list(&answer.responses, op_answer),
        None => "nothing".to_owned(),
    }
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Range(answer) => f.write_str(&keys(answer)),
            Self::Change(Response::Put(answer)) => {
                write!(f, "done{}", before(answer.prev_kv.as_ref()))
            }
            Self::Change(Response::Txn(answer)) => {
                let branch = if answer.succeeded { "yes" } else { "no" };
                write!(f, "{branch}: {}", list(&answer.responses, op_answer))
            }
            Self::Change(Response::LeaseRenew(answer)) => write!(f, "{} s", answer.ttl),
            Self::Change(_) => f.write_str("done"),
            Self::Refused(why) => write!(f, "refused: {why}"),
            Self::Unknown(why) => write!(f, "unknown: {why}"),
        }
    }
}

impl fmt::Display for Asked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (start, end) = (self.start.as_secs_f64(), self.end.as_secs_f64());
        let Self {
            client,
            node,
            ask,
            answer,
            ..
        } = self;
        write!(
            f,
            "{start:10.6} to {end:10.6} s  client {client} node {node}  {ask} -> "
        )?;
        if self.is_answered() {
            write!(f, "revision {}: ", self.revision)?;
        }
        write!(f, "{answer}")
    }
}

impl fmt::Display for Stretch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            watcher,
            node,
            from,
            end,
            ..
        } = self;
        write!(
            f,
            "watcher {watcher} on node {node}, revisions from {from} to before {end}"
        )?;
        match &self.ending {
            Ending::Left => Ok(()),
            Ending::Compacted(at) => write!(f, ", told that history begins at {at}"),
            Ending::Canceled(why) => write!(f, ", canceled: {why}"),
        }
    }
}
