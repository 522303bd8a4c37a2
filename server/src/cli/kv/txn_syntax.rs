//! Parses the comparisons and requests of `kv txn`. Their words are either unquoted ("bare") or quoted as in etcdctl.
//!
//! ```text
//! comparison   TARGET(KEY) OPERATOR OPERAND        version(owner) = 0
//! request      put KEY VALUE                       put owner me
//!              get|del KEY [--prefix|--from-key]   get jobs/ --prefix
//!              get|del "KEY" END                   del "a" "z"
//! ```
//!
//! The *old syntax* (multiraft up to 0.3.0) took every character literally. For example, `put "a" b` wrote the key `"a"` with its
//! quotes, whereas this parser writes the key `a`. An argument is *ambiguous* if both of these hold:
//! - The old syntax accepted it, so existing scripts may contain it.
//! - This parser or etcdctl gives it another meaning than the old syntax did.
//!
//! For an ambiguous argument, `parse_compare` and `parse_request` print a note on standard error that states the chosen meaning.
//! The `read_*` functions do the parsing, and print nothing.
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
use crate::cli::{escape, print_note};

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

/// Parses a comparison such as `version(owner) = 0`, and prints a note if it is ambiguous.
pub(super) fn parse_compare(text: &str) -> Result<Compare, String> {
    read_compare(text).map(|parsed| parsed.print_note_and_take(text))
}

/// Parses a request such as `put owner me`, and prints a note if it is ambiguous.
pub(super) fn parse_request(text: &str) -> Result<RequestOp, String> {
    let request = Some(read_request(text)?.print_note_and_take(text));
    Ok(RequestOp { request })
}

/// A parsed argument.
#[derive(Debug)]
struct Parsed<T> {
    meaning: T,
    /// A description of the chosen meaning, if the argument is ambiguous.
    note: Option<String>,
}

impl<T> Parsed<T> {
    /// Prints the note about the argument `text`, if there is one, and returns the meaning.
    fn print_note_and_take(self, text: &str) -> T {
        if let Some(note) = self.note {
            print_note(&format!("note: `{text}` {note}"));
        }
        self.meaning
    }
}

/// A key, a value or a number.
struct Word {
    bytes: Bytes,
    is_quoted: bool,
    /// Whether the word has quotes or surrounding spaces, which the user may have meant literally.
    is_ambiguous: bool,
}

impl Word {
    fn quoted(bytes: Vec<u8>) -> Self {
        Self {
            bytes: bytes.into(),
            is_quoted: true,
            is_ambiguous: true,
        }
    }

    fn literal(text: &str, quotes: &[char]) -> Self {
        Self {
            bytes: Bytes::copy_from_slice(text.as_bytes()),
            is_quoted: false,
            is_ambiguous: text.starts_with(quotes) || text.trim() != text,
        }
    }

    /// Parses the whole text as one word: quoted if it is exactly one quoted string, and otherwise literal.
    fn whole(text: &str, quotes: &[char]) -> Self {
        match split_quoted(text.trim(), quotes) {
            Some((bytes, "")) => Self::quoted(bytes),
            Some(_) | None => Self::literal(text, quotes),
        }
    }
}

fn in_backticks(bytes: &[u8]) -> String {
    format!("`{}`", escape(bytes))
}

fn read_compare(text: &str) -> Result<Parsed<Compare>, String> {
    let (target_name, rest) = text.split_once('(').ok_or(COMPARISON_FORM)?;
    let (key, rest) = split_compared_key(rest).ok_or(COMPARISON_FORM)?;
    let split_at_operator =
        |operator: &'static str| Some((operator, rest.trim_start().strip_prefix(operator)?));
    let operator_and_operand = OPERATORS.into_iter().find_map(split_at_operator);
    let (operator, operand) = operator_and_operand.ok_or(COMPARISON_FORM)?;
    let (target_name, operand) = (
        target_name.trim(),
        Word::whole(operand.trim(), COMPARISON_QUOTES),
    );
    let target = target_named(target_name)?;
    let (api_operand, operand_text) = read_operand(target, operator, &operand)?;

    // The old syntax lacked these operators: it read `value(k) <= 5` as the operator `<` with the operand `= 5`.
    let is_new_operator = matches!(operator, "==" | "<=" | ">=");
    let is_ambiguous = if target == CompareTarget::Value {
        key.is_ambiguous || operand.is_ambiguous || is_new_operator
    } else {
        // The target is numeric. The old syntax then required a bare decimal number, so only such an operand can be ambiguous.
        let has_old_form = !operand.is_quoted && !is_new_operator;
        let old_operand = parse_number(&operand, 10).filter(|_| has_old_form);
        // etcdctl prints lease ids in hexadecimal, so the user may have meant that base. A single digit is the same in both bases.
        let may_be_hexadecimal =
            |number: i64| target == CompareTarget::Lease && number.unsigned_abs() > 9;
        old_operand.is_some_and(|number| key.is_ambiguous || may_be_hexadecimal(number))
    };
    // The old syntax rejected these abbreviations, so an argument that uses one is never ambiguous.
    let is_short_name = matches!(target_name, "val" | "ver" | "c" | "m");
    let note = format!(
        "compares the key {} by `{operator}` with {operand_text}",
        in_backticks(&key.bytes)
    );
    // For `<=` and `>=`, `read_operand` has adjusted the operand.
    let result = match operator {
        "!=" => CompareResult::NotEqual,
        "<" | "<=" => CompareResult::Less,
        ">" | ">=" => CompareResult::Greater,
        _ => CompareResult::Equal,
    };
    Ok(Parsed {
        meaning: Compare {
            result: result.into(),
            target: target.into(),
            key: key.bytes,
            range_end: Bytes::new(),
            target_union: Some(api_operand),
        },
        note: (is_ambiguous && !is_short_name).then_some(note),
    })
}

/// Parses the key before the closing parenthesis. Returns the key, and the text after the parenthesis.
fn split_compared_key(text: &str) -> Option<(Word, &str)> {
    if let Some((key, rest)) = split_quoted(text.trim_start(), COMPARISON_QUOTES)
        && let Some(rest) = rest.trim_start().strip_prefix(')')
    {
        return Some((Word::quoted(key), rest));
    }
    let (untrimmed, rest) = text.split_once(')')?;
    let mut key = Word::literal(untrimmed.trim(), COMPARISON_QUOTES);
    key.is_ambiguous |= untrimmed.trim() != untrimmed;
    Some((key, rest))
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

/// Returns the operand for etcd's API, and its description for the note.
///
/// The API has no `<=` and `>=`, so the operand is adjusted: `<= 5` becomes `< 6`, and `>= 5` becomes `> 4`.
fn read_operand(
    target: CompareTarget,
    operator: &str,
    operand: &Word,
) -> Result<(TargetUnion, String), String> {
    let to_api_operand: fn(i64) -> TargetUnion = match target {
        CompareTarget::Value => return read_value_operand(operator, &operand.bytes),
        CompareTarget::Version => TargetUnion::Version,
        CompareTarget::Create => TargetUnion::CreateRevision,
        CompareTarget::Mod => TargetUnion::ModRevision,
        CompareTarget::Lease => TargetUnion::Lease,
    };
    // A quoted lease id is hexadecimal, as in etcdctl. A bare one is decimal if possible, as in the old syntax.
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
    let text = match target {
        CompareTarget::Lease => {
            format!("the decimal id {given_number}; a quoted id is hexadecimal")
        }
        _ => given_number.to_string(),
    };
    Ok((to_api_operand(bound), text))
}

fn read_value_operand(operator: &str, value: &Bytes) -> Result<(TargetUnion, String), String> {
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
    Ok((TargetUnion::Value(bound), in_backticks(value)))
}

fn parse_number(word: &Word, radix: u32) -> Option<i64> {
    i64::from_str_radix(std::str::from_utf8(&word.bytes).ok()?, radix).ok()
}

fn read_request(text: &str) -> Result<Parsed<Request>, String> {
    let split = text.trim_start().split_once(char::is_whitespace);
    match split.ok_or(REQUEST_FORM)? {
        ("put", rest) => read_put(rest.trim_start()),
        ("get", rest) => read_range(rest.trim(), "reads", |key, range_end| {
            Request::RequestRange(RangeRequest {
                key,
                range_end,
                ..RangeRequest::default()
            })
        }),
        ("del", rest) => read_range(rest.trim(), "deletes", |key, range_end| {
            Request::RequestDeleteRange(DeleteRangeRequest {
                key,
                range_end,
                prev_kv: false,
            })
        }),
        _ => Err(REQUEST_FORM.to_owned()),
    }
}

/// Parses the quoted word at the start of a request's text. Returns the word, and the text after the space that follows it.
fn split_quoted_word(text: &str) -> Option<(Word, &str)> {
    let (bytes, rest) = split_quoted(text, REQUEST_QUOTES)?;
    let rest = rest.strip_prefix(char::is_whitespace)?;
    Some((Word::quoted(bytes), rest))
}

/// Parses the text after `put`: a key, and then a value that takes the rest.
fn read_put(text: &str) -> Result<Parsed<Request>, String> {
    let split_bare_key = || {
        let (key, rest) = text.split_once(' ')?;
        Some((Word::literal(key, REQUEST_QUOTES), rest))
    };
    // A quoted key without a value is an error. `split_bare_key` would otherwise split it at a space inside the quotes.
    let is_only_key = matches!(split_quoted(text, REQUEST_QUOTES), Some((_, "")));
    let key_and_rest = split_quoted_word(text).or_else(split_bare_key);
    let (key, rest) = key_and_rest.filter(|_| !is_only_key).ok_or(REQUEST_FORM)?;
    let is_flag = |word: &str| PUT_FLAGS.iter().any(|flag| word.starts_with(flag));
    if split_quoted_word(rest.trim_start()).is_some_and(|(_, after)| is_flag(after.trim_start())) {
        return Err("a put in a transaction takes no flags".to_owned());
    }
    let value = Word::whole(rest, REQUEST_QUOTES);
    let has_flag = text.split_whitespace().any(is_flag);
    let note = format!(
        "sets the key {} to {}",
        in_backticks(&key.bytes),
        in_backticks(&value.bytes)
    );
    Ok(Parsed {
        note: (key.is_ambiguous || value.is_ambiguous || has_flag).then_some(note),
        meaning: Request::RequestPut(PutRequest {
            key: key.bytes,
            value: value.bytes,
            ..PutRequest::default()
        }),
    })
}

/// Parses the text after `get` or `del`. `verb` starts the note. `build_request` takes the first key and the range end.
fn read_range(
    text: &str,
    verb: &str,
    build_request: fn(Bytes, Bytes) -> Request,
) -> Result<Parsed<Request>, String> {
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
    let is_ambiguous = key.is_ambiguous || text.contains(char::is_whitespace);
    let key_text = in_backticks(&key.bytes);
    let ((key, end), range_text) = match flag_or_end.trim_start() {
        "" => ((key.bytes, Bytes::new()), format!("the one key {key_text}")),
        "--prefix" => (
            prefix_range(key.bytes),
            format!("all keys that start with {key_text}"),
        ),
        "--from-key" => {
            let first_key = if key.bytes.is_empty() {
                Bytes::from_static(LOWEST_KEY)
            } else {
                key.bytes
            };
            (
                (first_key, Bytes::from_static(NO_UPPER_BOUND)),
                format!("all keys from {key_text} on"),
            )
        }
        // Any other text after a quoted key must be one word, which is the end of the range.
        end_text => {
            let end = Word::whole(end_text, REQUEST_QUOTES);
            let is_one_word = !end_text.starts_with('-') && !end_text.contains(char::is_whitespace);
            if !end.is_quoted && (end.is_ambiguous || !is_one_word) {
                return Err(RANGE_FORM.to_owned());
            }
            let range_text = format!(
                "the keys from {key_text} up to {}",
                in_backticks(&end.bytes)
            );
            ((key.bytes, end.bytes), range_text)
        }
    };
    Ok(Parsed {
        meaning: build_request(key, end),
        note: is_ambiguous.then(|| format!("{verb} {range_text}")),
    })
}

#[cfg(test)]
mod tests;
