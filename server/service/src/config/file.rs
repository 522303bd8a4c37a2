//! Reads the configuration file, which is JSON or TOML. It has a field for each flag, spelt `data-dir`, `data_dir` or `dataDir`.
//!
//! A value normally has the syntax of its flag. Five fields are an exception, because the proto3 JSON form of the protobuf message
//! `MultiRaftConfig` must also be a valid file: `heartbeat_period`, `election_timeout`, `snapshot_entry_threshold`,
//! `compaction_retain_entries` and `data_dir`. In snake case or camel case, these fields follow the rules of proto3 JSON.
//!
//! For example, `snapshot_entry_threshold = 0` leaves the flag unset, as in proto3. `snapshot-entry-threshold = 0` passes 0 to the flag.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use clap::Arg;
use multiraft_proto::descriptor_pool;
use multiraft_proto::node::MultiRaftConfig;
use prost::Name;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind};
use serde_json::{Map, Value};

use super::ConfigError;
use super::spelling::accepts;

/// Returns the file's values for these flags, keyed by their long names.
pub(super) fn read<'a>(
    path: &Path,
    flags: &[&'a Arg],
) -> Result<BTreeMap<&'a str, Vec<String>>, ConfigError> {
    let text = fs::read(path).and_then(|bytes| decode_text(&bytes));
    let text = text.map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
    })?;
    let message = descriptor_pool()
        .get_message_by_name(&MultiRaftConfig::full_name())
        .expect("the pool holds all generated messages");
    let normalise = |name: &str| name.replace(['-', '_'], "").to_ascii_lowercase();
    let mut values_by_flag = BTreeMap::new();
    for (field, value) in parse_object(path, &text)? {
        let (path, normalised_field) = (path.to_owned(), normalise(&field));
        let mut named_flags = flags
            .iter()
            .filter_map(|flag| Some((flag.get_long()?, *flag)));
        let Some((flag_name, flag)) =
            named_flags.find(|(name, _)| normalise(name) == normalised_field)
        else {
            return Err(ConfigError::UnknownField { path, field });
        };
        // `proto_field` is `Some` if the field is to be read by the rules of proto3.
        let proto_field = message
            .get_field_by_json_name(&field)
            .or_else(|| message.get_field_by_name(&field));
        // A duration such as "100ms" is valid for its flag, but not in proto3 JSON. The flag's syntax therefore takes precedence.
        // Durations are the only fields of `MultiRaftConfig` with a message type.
        let is_duration = proto_field
            .as_ref()
            .is_some_and(|it| it.kind().as_message().is_some());
        let is_flag_syntax = scalar_text(value.clone()).is_some_and(|word| accepts(flag, &word));
        let is_flag_duration = is_duration && is_flag_syntax;
        let proto_field = proto_field.filter(|_| !is_flag_duration);
        // `values` is `None` if the field has an object, or a list with an item that is not a scalar.
        let values = match (proto_field, value) {
            (_, Value::Null) => continue,
            (Some(proto_field), value) => {
                match proto_field_to_flag_value(&path, &proto_field, &field, value)? {
                    Some(value) => Some(vec![value]),
                    None => continue,
                }
            }
            (None, Value::Array(values)) => values.into_iter().map(scalar_text).collect(),
            (None, value) => scalar_text(value).map(|word| vec![word]),
        };
        let Some(values) = values else {
            return Err(ConfigError::Nested { path, field });
        };
        if values_by_flag.insert(flag_name, values).is_some() {
            return Err(ConfigError::DuplicateField { path, field });
        }
    }
    Ok(values_by_flag)
}

/// Returns a string, a number or a boolean as the text of a flag's value.
fn scalar_text(value: Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// Decodes a text file as editors and shells save it: UTF-8 with or without a byte order mark, or UTF-16 with one.
pub fn decode_text(bytes: &[u8]) -> io::Result<String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (units, odd_byte) = bytes.as_chunks();
        let text = char::decode_utf16(units.iter().copied().map(unit)).map(Result::ok);
        text.collect::<Option<String>>()
            .filter(|_| odd_byte.is_empty())
    };
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => String::from_utf8(rest.to_vec()).ok(),
    };
    let problem = "the text is neither UTF-8 nor UTF-16: save it as UTF-8";
    text.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, problem))
}

/// Parses the file. It is JSON if it is named `*.json`, or if it starts with a brace, which TOML never does. Any other file with
/// content is TOML.
fn parse_object(path: &Path, text: &str) -> Result<Map<String, Value>, ConfigError> {
    let path_buf = || path.to_owned();
    let has_extension = |format| {
        path.extension()
            .is_some_and(|end| end.eq_ignore_ascii_case(format))
    };
    // An empty file of unknown format may be truncated JSON. It is parsed as JSON, so that it is rejected.
    let is_json = text.trim_start().starts_with('{')
        || has_extension("json")
        || (text.trim().is_empty() && !has_extension("toml"));
    let value = if is_json {
        serde_json::from_str(text)
    } else {
        let table: toml::Table = toml::from_str(text).map_err(|source| ConfigError::Toml {
            path: path_buf(),
            source: Box::new(source),
        })?;
        serde_json::to_value(table)
    };
    match value.map_err(|source| ConfigError::Json {
        path: path_buf(),
        source,
    })? {
        Value::Object(object) => Ok(object),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) => {
            Err(ConfigError::NoObject { path: path_buf() })
        }
    }
}

/// Converts a field of `MultiRaftConfig` to the value of its flag. Returns `None` if the field is not set.
///
/// `name` is the field's spelling in the file. The value is parsed as a message that has only this one field.
fn proto_field_to_flag_value(
    path: &Path,
    field: &FieldDescriptor,
    name: &str,
    value: Value,
) -> Result<Option<String>, ConfigError> {
    let single_field = Value::Object(Map::from_iter([(name.to_owned(), value)]));
    let message = DynamicMessage::deserialize(field.parent_message().clone(), single_field)
        .map_err(|source| ConfigError::Field {
            path: path.to_owned(),
            field: name.to_owned(),
            source,
            expected: expected(field),
        })?;
    let config: MultiRaftConfig = message
        .transcode_to()
        .expect("the descriptor is the type's own");
    // At most one of the five fields is set. The two durations, the two counts and `data_dir` are tried in turn.
    for (duration_name, duration) in [
        ("heartbeat_period", config.heartbeat_period),
        ("election_timeout", config.election_timeout),
    ] {
        if let Some(duration) = duration {
            let seconds = checked_duration(path, duration_name, duration)?.as_secs_f64();
            return Ok(Some(format!("{seconds}s")));
        }
    }
    for count in [
        config.snapshot_entry_threshold,
        config.compaction_retain_entries,
    ] {
        if count != 0 {
            return Ok(Some(count.to_string()));
        }
    }
    Ok(Some(config.data_dir).filter(|dir| !dir.is_empty()))
}

/// Returns the advice for a value of the wrong type.
fn expected(field: &FieldDescriptor) -> &'static str {
    match field.kind() {
        Kind::Message(_) => "write a duration as text with its unit, as in \"0.1s\"",
        Kind::String => "write text in quotation marks",
        _ => "write a whole number from 0",
    }
}

fn checked_duration(
    path: &Path,
    field: &'static str,
    duration: prost_types::Duration,
) -> Result<Duration, ConfigError> {
    let seconds = duration.seconds;
    Duration::try_from(duration).map_err(|_| ConfigError::Duration {
        path: path.to_owned(),
        field,
        seconds,
    })
}
