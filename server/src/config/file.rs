//! The configuration file, JSON or TOML: a field for each flag, as `data-dir`, `data_dir` or `dataDir`.
//!
//! The message `MultiRaftConfig` in proto3 JSON is such a file. In the two spellings of that message its five fields keep
//! their meaning in proto3: a number that is 0 is not given.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use multiraft_proto::descriptor_pool;
use multiraft_proto::node::MultiRaftConfig;
use prost::Name;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind};
use serde_json::{Map, Value};

use super::ConfigError;

/// The values of the flags with these names that the file gives.
pub(super) fn read<'a>(
    path: &Path,
    flags: &[&'a str],
) -> Result<BTreeMap<&'a str, Vec<String>>, ConfigError> {
    let text = fs::read_to_string(path).map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
    })?;
    let message = descriptor_pool()
        .get_message_by_name(&MultiRaftConfig::full_name())
        .expect("the pool holds all generated messages");
    let letters = |name: &str| name.replace(['-', '_'], "").to_ascii_lowercase();
    let mut fields = BTreeMap::new();
    for (field, value) in parse_object(path, &text)? {
        let (path, wanted) = (path.to_owned(), letters(&field));
        let Some(flag) = flags.iter().find(|flag| letters(flag) == wanted) else {
            return Err(ConfigError::UnknownField { path, field });
        };
        let known = message
            .get_field_by_json_name(&field)
            .or_else(|| message.get_field_by_name(&field));
        let values = match (known, value) {
            (_, Value::Null) => continue,
            (Some(known), value) => match of_message(&path, &known, &field, value)? {
                Some(value) => Some(vec![value]),
                None => continue,
            },
            (None, Value::Array(values)) => values.into_iter().map(word).collect(),
            (None, value) => word(value).map(|word| vec![word]),
        };
        let Some(values) = values else {
            return Err(ConfigError::Nested { path, field });
        };
        if fields.insert(*flag, values).is_some() {
            return Err(ConfigError::DuplicateField { path, field });
        }
    }
    Ok(fields)
}

fn word(value: Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// `*.toml` is TOML, everything else JSON.
fn parse_object(path: &Path, text: &str) -> Result<Map<String, Value>, ConfigError> {
    let path_buf = || path.to_owned();
    let value = if path
        .extension()
        .is_some_and(|extension| extension == "toml")
    {
        let table: toml::Table = toml::from_str(text).map_err(|source| ConfigError::Toml {
            path: path_buf(),
            source: Box::new(source),
        })?;
        serde_json::to_value(table)
    } else {
        serde_json::from_str(text)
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

/// A field of `MultiRaftConfig`, as its flag takes it.
fn of_message(
    path: &Path,
    field: &FieldDescriptor,
    name: &str,
    value: Value,
) -> Result<Option<String>, ConfigError> {
    let one = Value::Object(Map::from_iter([(name.to_owned(), value)]));
    let message =
        DynamicMessage::deserialize(field.parent_message().clone(), one).map_err(|source| {
            ConfigError::Field {
                path: path.to_owned(),
                field: name.to_owned(),
                source,
                expected: expected(field),
            }
        })?;
    let file: MultiRaftConfig = message
        .transcode_to()
        .expect("the descriptor is the type's own");
    for (field, time) in [
        ("heartbeat_period", file.heartbeat_period),
        ("election_timeout", file.election_timeout),
    ] {
        if let Some(time) = time {
            return Ok(Some(format!(
                "{}s",
                checked_duration(path, field, time)?.as_secs_f64()
            )));
        }
    }
    Ok(
        match file
            .snapshot_entry_threshold
            .max(file.compaction_retain_entries)
        {
            0 => Some(file.data_dir).filter(|dir| !dir.is_empty()),
            entries => Some(entries.to_string()),
        },
    )
}

/// What to write instead of a value of the wrong type.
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
