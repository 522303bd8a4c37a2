//! The settings of etcd from their three sources. A flag overrides a variable. A file replaces both, as in etcd.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

use multiraft_server_service::config::spelling::parse_switch;
use multiraft_server_service::config::values::parse_period;
use yaml_rust2::{Yaml, YamlLoader};

use super::table;

const EXPERIMENTAL: &str = "experimental-";

/// What a command line asks for.
#[derive(Debug)]
pub(super) enum Request {
    Run(Flags),
    Help,
    Version,
}

/// The values that are not empty, by the names of their flags. An empty `auth-token` is kept: it differs from the default.
#[derive(Debug, Default)]
pub(super) struct Flags {
    values: BTreeMap<String, String>,
    /// Settings that another one has replaced.
    replaced: Vec<String>,
}

impl Flags {
    pub(super) fn gather(
        words: &[String],
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<Request, String> {
        let mut flags = Self::default();
        for (name, value) in variables {
            if let Some(name) = name.strip_prefix("ETCD_").filter(|_| !value.is_empty()) {
                flags.set(&name.to_ascii_lowercase().replace('_', "-"), &value);
            }
        }
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let flag = word.strip_prefix("--").or_else(|| word.strip_prefix('-'));
            let flag = flag.ok_or_else(|| format!("`{word}` is not a flag; a switch takes its value after `=`, and etcd's subcommands are not supported"))?;
            let (name, value) = flag
                .split_once('=')
                .map_or((flag, None), |(name, value)| (name, Some(value)));
            let plain = name.strip_prefix(EXPERIMENTAL).unwrap_or(name);
            let value = match (plain, value) {
                ("h" | "help", _) => return Ok(Request::Help),
                ("version", _) => return Ok(Request::Version),
                _ if !table::is_known(plain) => {
                    return Err(format!("etcd has no flag --{name}; --help lists the flags"));
                }
                (_, Some(value)) => value,
                _ if table::is_switch(plain) => "true",
                _ => words
                    .next()
                    .ok_or_else(|| format!("--{name} needs a value"))?,
            };
            flags.set(name, value);
        }
        if let Some(path) = flags.values.remove("config-file") {
            let mut others = std::mem::take(&mut flags.values);
            flags.values.extend(others.remove_entry("import")); // etcd's file has no such field
            flags.replaced.extend(
                others
                    .into_keys()
                    .map(|name| format!("{name} (beside --config-file)")),
            );
            flags
                .read_file(&path)
                .map_err(|error| format!("{path}: {error}"))?;
        }
        flags.check_refused()?;
        Ok(Request::Run(flags))
    }

    fn set(&mut self, name: &str, value: &str) {
        let name = name.strip_prefix(EXPERIMENTAL).unwrap_or(name).to_owned();
        if value.is_empty() && name != "auth-token" {
            self.values.remove(&name);
        } else {
            self.values.insert(name, value.to_owned());
        }
    }

    fn read_file(&mut self, path: &str) -> Result<(), String> {
        let text = std::fs::read_to_string(path).map_err(|error| error.to_string())?;
        let documents = YamlLoader::load_from_str(text.trim_start_matches('\u{feff}'));
        let documents = documents.map_err(|error| format!("not valid YAML: {error}"))?;
        for (name, value) in documents.first().map_or(Ok(Vec::new()), fields)? {
            let side = name.strip_suffix("-transport-security");
            let Some(side) = side.filter(|side| ["client", "peer"].contains(side)) else {
                if !value.is_null() {
                    self.set(&name, &text_of(&name, value)?);
                }
                continue;
            };
            for (field, value) in fields(value).map_err(|error| format!("{name}: {error}"))? {
                let flag = match (side, field.as_str()) {
                    (_, "allowed-cn" | "allowed-hostname") => format!("{side}-cert-{field}"),
                    ("peer", _) | (_, "crl-file") => format!("{side}-{field}"),
                    _ => field.clone(),
                };
                // A misspelt field here would turn a check off.
                if !table::is_known(&flag) && field != "skip-client-san-verification" {
                    return Err(format!("{name} has no field `{field}`"));
                }
                self.set(&flag, &text_of(&field, value)?);
            }
        }
        Ok(())
    }

    fn check_refused(&self) -> Result<(), String> {
        for (name, harmless, advice) in table::REFUSED {
            let is_off = table::is_switch(name) && !self.switch(name)?;
            // A peer's second certificate may be its first.
            let first = name
                .strip_prefix("peer-client-")
                .and_then(|file| self.text(&format!("peer-{file}")));
            let harmless = first.unwrap_or(harmless);
            if !is_off && self.text(name).is_some_and(|value| value != harmless) {
                return Err(format!("--{name} is not supported: {advice}"));
            }
        }
        Ok(())
    }

    /// The names of the given settings that change nothing.
    pub(super) fn without_effect(&self) -> Vec<&str> {
        let idle = self.values.keys().filter(|name| !table::matters(name));
        idle.chain(&self.replaced).map(String::as_str).collect()
    }

    pub(super) fn text(&self, name: &str) -> Option<&str> {
        debug_assert!(table::matters(name), "{name} is not in the table");
        self.values.get(name).map(|value| value.trim())
    }

    /// The items of a value with commas.
    pub(super) fn list(&self, name: &str) -> Vec<String> {
        let items = self
            .text(name)
            .unwrap_or_default()
            .split(',')
            .map(str::trim);
        items
            .filter(|item| !item.is_empty())
            .map(str::to_owned)
            .collect()
    }

    pub(super) fn read<T, E: Display>(
        &self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<Option<T>, String> {
        let read = |text| parse(text).map_err(|error| format!("--{name} {text}: {error}"));
        self.text(name).map(read).transpose()
    }

    pub(super) fn switch(&self, name: &str) -> Result<bool, String> {
        Ok(self.read(name, parse_switch)?.unwrap_or(false))
    }

    /// `None` also for 0, which etcd takes for its default.
    pub(super) fn number<T: FromStr<Err: Display> + Default + PartialEq>(
        &self,
        name: &str,
    ) -> Result<Option<T>, String> {
        Ok(self
            .read(name, str::parse)?
            .filter(|number| *number != T::default()))
    }

    /// `None` also for 0. A number means nanoseconds, which is how etcd's file has durations.
    pub(super) fn duration(&self, name: &str) -> Result<Option<Duration>, String> {
        let parse = |text: &str| {
            text.parse()
                .map(Duration::from_nanos)
                .or_else(|_| parse_period(text))
        };
        Ok(self.read(name, parse)?.filter(|time| !time.is_zero()))
    }
}

fn fields(mapping: &Yaml) -> Result<Vec<(String, &Yaml)>, String> {
    match mapping {
        Yaml::Hash(all) => all
            .iter()
            .map(|(name, value)| Ok((text_of("a key", name)?, value)))
            .collect(),
        Yaml::Null => Ok(Vec::new()),
        _ => Err("write fields, as in `name: value`".to_owned()),
    }
}

/// A field's value as that of a flag.
fn text_of(name: &str, value: &Yaml) -> Result<String, String> {
    Ok(match value {
        Yaml::String(text) | Yaml::Real(text) => text.clone(),
        Yaml::Integer(number) => number.to_string(),
        Yaml::Boolean(is_on) => is_on.to_string(),
        Yaml::Null => String::new(),
        Yaml::Array(items) => items
            .iter()
            .map(|item| text_of(name, item))
            .collect::<Result<Vec<_>, _>>()?
            .join(","),
        _ if table::matters(name) => return Err(format!("{name}: write text, a number or a list")),
        _ => "a mapping".to_owned(),
    })
}
