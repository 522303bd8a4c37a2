//! Parses the comparisons and requests of `kv txn`. Their words are either unquoted ("bare") or quoted as in etcdctl.
//!
//! ```text
//! comparison   TARGET(KEY) OPERATOR OPERAND        version(owner) = 0
//! request      put KEY VALUE                       put owner me
//!              get|del KEY [--prefix|--from-key]   get jobs/ --prefix
//!              get|del "KEY" END                   del "a" "z"
//! ```
//!
//! Invariants:
//! - A word with malformed quotes stays literal.
//! - Two bare words never become a range: `del a b` deletes the key `a b`.

use bytes::Bytes;
use multiraft_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use multiraft_proto::etcdserverpb::request_op::Request;
use multiraft_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp,
};

use super::kv_commands::{LOWEST_KEY, NO_UPPER_BOUND, prefix_range};
use super::quoting::split_quoted;
use crate::cli::escape;

const COMPARISON_QUOTES: &[char] = &['"', '\'', '`'];
/// The quote characters in a request. etcdctl takes a backquote there literally.
const REQUEST_QUOTES: &[char] = &['"', '\''];
/// The comparison operators. The first match wins, so `<=` must come before its prefix `<`.
const OPERATORS: [&str; 7] = ["==", "!=", "<=", ">=", "=", "<", ">"];
/// The flags of `etcdctl put`, which this parser does not support. After a quoted value, such a flag is an error.
/// After a bare value, it is part of that value.
const PUT_FLAGS: [&str; 4] = ["--lease", "--prev-kv", "--ignore-value", "--ignore-lease"];

// The error messages for malformed arguments.
const COMPARISON_FORM: &str = "write TARGET(KEY) = VALUE, as in version(owner) = 0";
const REQUEST_FORM: &str = "write put KEY VALUE, get KEY or del KEY";
const RANGE_FORM: &str =
    "after a quoted key, write only the end of a range, --prefix or --from-key";

/// A key, a value or a number.
struct Word {
    bytes: Bytes,
    is_quoted: bool,
}

impl Word {
    fn quoted(bytes: Vec<u8>) -> Self {
        Self {
            bytes: bytes.into(),
            is_quoted: true,
        }
    }

    fn literal(text: &str) -> Self {
        Self {
            bytes: Bytes::copy_from_slice(text.as_bytes()),
            is_quoted: false,
        }
    }

    /// Parses the whole text as one word: quoted if it is exactly one quoted string, and otherwise literal.
    fn whole(text: &str, quotes: &[char]) -> Self {
        match split_quoted(text.trim(), quotes) {
            Some((bytes, "")) => Self::quoted(bytes),
            Some(_) | None => Self::literal(text),
        }
    }
}

fn in_backticks(bytes: &[u8]) -> String {
    format!("`{}`", escape(bytes))
}

/// Parses a comparison such as `version(owner) = 0`.
pub(super) fn parse_compare(text: &str) -> Result<Compare, String> {
    let (target_name, rest) = text.split_once('(').ok_or(COMPARISON_FORM)?;
    let (key, rest) = split_compared_key(rest).ok_or(COMPARISON_FORM)?;
    let split_at_operator =
        |operator: &'static str| Some((operator, rest.trim_start().strip_prefix(operator)?));
    let operator_and_operand = OPERATORS.into_iter().find_map(split_at_operator);
    let (operator, operand) = operator_and_operand.ok_or(COMPARISON_FORM)?;
    let operand = Word::whole(operand.trim(), COMPARISON_QUOTES);
    let target = target_named(target_name.trim())?;
    let api_operand = read_operand(target, operator, &operand)?;
    // For `<=` and `>=`, `read_operand` has adjusted the operand.
    let result = match operator {
        "!=" => CompareResult::NotEqual,
        "<" | "<=" => CompareResult::Less,
        ">" | ">=" => CompareResult::Greater,
        _ => CompareResult::Equal,
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.bytes,
        range_end: Bytes::new(),
        target_union: Some(api_operand),
    })
}

/// Parses the key before the closing parenthesis. Returns the key, and the text after the parenthesis.
fn split_compared_key(text: &str) -> Option<(Word, &str)> {
    if let Some((key, rest)) = split_quoted(text.trim_start(), COMPARISON_QUOTES)
        && let Some(rest) = rest.trim_start().strip_prefix(')')
    {
        return Some((Word::quoted(key), rest));
    }
    let (key, rest) = text.split_once(')')?;
    Some((Word::literal(key.trim()), rest))
}

fn target_named(name: &str) -> Result<CompareTarget, String> {
    match name {
        "value" | "val" => Ok(CompareTarget::Value),
        "version" | "ver" => Ok(CompareTarget::Version),
        "create" | "c" => Ok(CompareTarget::Create),
        "mod" | "m" => Ok(CompareTarget::Mod),
        "lease" => Ok(CompareTarget::Lease),
        other => Err(format!(
            "`{other}` cannot be compared: choose among value, version, create, mod and lease"
        )),
    }
}

/// Returns the operand for etcd's API.
///
/// The API has no `<=` and `>=`, so the operand is adjusted: `<= 5` becomes `< 6`, and `>= 5` becomes `> 4`.
fn read_operand(
    target: CompareTarget,
    operator: &str,
    operand: &Word,
) -> Result<TargetUnion, String> {
    let to_api_operand: fn(i64) -> TargetUnion = match target {
        CompareTarget::Value => return read_value_operand(operator, &operand.bytes),
        CompareTarget::Version => TargetUnion::Version,
        CompareTarget::Create => TargetUnion::CreateRevision,
        CompareTarget::Mod => TargetUnion::ModRevision,
        CompareTarget::Lease => TargetUnion::Lease,
    };
    // A quoted lease id is hexadecimal, as in etcdctl. A bare one is decimal if possible.
    let given_number = match target {
        CompareTarget::Lease if operand.is_quoted => parse_number(operand, 16),
        CompareTarget::Lease => parse_number(operand, 10).or_else(|| parse_number(operand, 16)),
        _ => parse_number(operand, 10),
    };
    let given_number =
        given_number.ok_or_else(|| format!("{} is no number", in_backticks(&operand.bytes)))?;
    let bound = match operator {
        "<=" => given_number.checked_add(1),
        ">=" => given_number.checked_sub(1),
        _ => Some(given_number),
    };
    let bound = bound.ok_or_else(|| format!("every number is {operator} {given_number}"))?;
    Ok(to_api_operand(bound))
}

fn read_value_operand(operator: &str, value: &Bytes) -> Result<TargetUnion, String> {
    let bound = match operator {
        // Appending a zero byte gives the next higher value.
        "<=" => [&value[..], &[0]].concat().into(),
        // In general there is no next lower value.
        ">=" => {
            return Err(
                "etcd's API has no >= for values: write >, and quote a value that begins with ="
                    .to_owned(),
            );
        }
        _ => value.clone(),
    };
    Ok(TargetUnion::Value(bound))
}

fn parse_number(word: &Word, radix: u32) -> Option<i64> {
    i64::from_str_radix(std::str::from_utf8(&word.bytes).ok()?, radix).ok()
}

/// Parses a request such as `put owner me`.
pub(super) fn parse_request(text: &str) -> Result<RequestOp, String> {
    let split = text.trim_start().split_once(char::is_whitespace);
    let request = match split.ok_or(REQUEST_FORM)? {
        ("put", rest) => read_put(rest.trim_start()),
        ("get", rest) => read_range(rest.trim(), |key, range_end| {
            Request::RequestRange(RangeRequest {
                key,
                range_end,
                ..RangeRequest::default()
            })
        }),
        ("del", rest) => read_range(rest.trim(), |key, range_end| {
            Request::RequestDeleteRange(DeleteRangeRequest {
                key,
                range_end,
                prev_kv: false,
            })
        }),
        _ => Err(REQUEST_FORM.to_owned()),
    }?;
    Ok(RequestOp {
        request: Some(request),
    })
}

/// Parses the quoted word at the start of a request's text. Returns the word, and the text after the space that follows it.
fn split_quoted_word(text: &str) -> Option<(Word, &str)> {
    let (bytes, rest) = split_quoted(text, REQUEST_QUOTES)?;
    let rest = rest.strip_prefix(char::is_whitespace)?;
    Some((Word::quoted(bytes), rest))
}

/// Parses the text after `put`: a key, and then a value that takes the rest.
fn read_put(text: &str) -> Result<Request, String> {
    let split_bare_key = || {
        let (key, rest) = text.split_once(' ')?;
        Some((Word::literal(key), rest))
    };
    // A quoted key without a value is an error. `split_bare_key` would otherwise split it at a space inside the quotes.
    let is_only_key = matches!(split_quoted(text, REQUEST_QUOTES), Some((_, "")));
    let key_and_rest = split_quoted_word(text).or_else(split_bare_key);
    let (key, rest) = key_and_rest.filter(|_| !is_only_key).ok_or(REQUEST_FORM)?;
    let is_flag = |word: &str| PUT_FLAGS.iter().any(|flag| word.starts_with(flag));
    if split_quoted_word(rest.trim_start()).is_some_and(|(_, after)| is_flag(after.trim_start())) {
        return Err("a put in a transaction takes no flags".to_owned());
    }
    Ok(Request::RequestPut(PutRequest {
        key: key.bytes,
        value: Word::whole(rest, REQUEST_QUOTES).bytes,
        ..PutRequest::default()
    }))
}

/// Parses the text after `get` or `del`. `build_request` takes the first key and the range end.
fn read_range(text: &str, build_request: fn(Bytes, Bytes) -> Request) -> Result<Request, String> {
    let is_range_flag = |word: &str| matches!(word, "--prefix" | "--from-key");
    // `flag_or_end` determines the range:
    // - `--prefix a` or `a --prefix`: it is the flag, which may be the first or the last word.
    // - `"a" z`: it is the text after the quoted key.
    // - Otherwise it is empty, and the whole text is the key.
    let (key, flag_or_end) = match (text.split_once(' '), text.rsplit_once(' ')) {
        (Some((flag, key)), _) | (_, Some((key, flag))) if is_range_flag(flag) => {
            (Word::whole(key.trim(), REQUEST_QUOTES), flag)
        }
        _ => split_quoted_word(text).unwrap_or_else(|| (Word::whole(text, REQUEST_QUOTES), "")),
    };
    let (key, end) = match flag_or_end.trim_start() {
        "" => (key.bytes, Bytes::new()),
        "--prefix" => prefix_range(key.bytes),
        "--from-key" if key.bytes.is_empty() => (LOWEST_KEY.into(), NO_UPPER_BOUND.into()),
        "--from-key" => (key.bytes, NO_UPPER_BOUND.into()),
        // Any other text after a quoted key must be one word, which is the end of the range.
        end_text => {
            let end = Word::whole(end_text, REQUEST_QUOTES);
            let is_bare_word = !end_text.starts_with('-')
                && !end_text.starts_with(REQUEST_QUOTES)
                && !end_text.contains(char::is_whitespace);
            if !end.is_quoted && !is_bare_word {
                return Err(RANGE_FORM.to_owned());
            }
            (key.bytes, end.bytes)
        }
    };
    Ok(build_request(key, end))
}

#[cfg(test)]
mod tests;
