//! Collects the etcd settings of `multiraft etcd` from the command line, the environment and the configuration file.
//!
//! As in etcd, a flag overrides an environment variable, and a configuration file replaces both.
//!
//! The module `table` lists the known flags. A *handled* flag is one that is used or refused; all others are accepted and ignored. A
//! *switch* is a boolean flag.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use multiraft_server_service::config::spelling::parse_switch;
use multiraft_server_service::config::values::parse_period;

use super::url::Url;
use super::{file, table};

/// The action that a command line requests.
#[derive(Debug)]
pub(super) enum Request {
    Run(Flags),
    Help,
    Version,
}

/// The given settings, whether they come from flags, variables or the file.
#[derive(Debug, Default)]
pub(super) struct Flags {
    /// The values by flag name. An empty value is not stored, except for `auth-token`, where it disables password logins.
    values: BTreeMap<String, String>,
    /// The settings that are ignored because `--config-file` replaces them.
    replaced_by_file: Vec<String>,
}

impl Flags {
    /// Reads the environment variables and the command line. [`Self::with_file`] then applies the configuration file.
    pub(super) fn gather(
        words: &[String],
        variables: impl Iterator<Item = (String, String)>,
    ) -> Result<Request, String> {
        let mut flags = Self::default();
        for (name, value) in variables {
            let Some((prefix, name)) = name.split_once('_').filter(|_| !value.is_empty()) else {
                continue;
            };
            let name = name.to_ascii_lowercase().replace('_', "-");
            // The flags that are shared with `multiraft serve` use the prefix `MULTIRAFT_`, and etcd's own flags use `ETCD_`.
            let expected_prefix = if table::is_serve_flag(&name) {
                "MULTIRAFT"
            } else {
                "ETCD"
            };
            if prefix == expected_prefix {
                flags.set(&name, &value);
            }
        }
        // `command_line` is a second copy of the settings, without the environment variables. It serves only the syntax check below.
        let mut command_line = Self::default();
        let mut words = words.iter();
        while let Some(word) = words.next() {
            // A trailing `--` ends the flags.
            if word == "--" && words.len() == 0 {
                break;
            }
            let flag = word.strip_prefix("--").or_else(|| word.strip_prefix('-'));
            let flag = flag.ok_or_else(|| format!("`{word}` is not a flag; a switch takes its value after `=`, and etcd's subcommands are not supported"))?;
            let (name, value) = flag
                .split_once('=')
                .map_or((flag, None), |(name, value)| (name, Some(value)));
            let canonical_name = table::canonical(name);
            let value = match (canonical_name, value) {
                ("h" | "help", _) => return Ok(Request::Help),
                ("version", _) => return Ok(Request::Version),
                _ if !table::is_known(canonical_name) => {
                    return Err(format!("etcd has no flag --{name}; --help lists the flags"));
                }
                (_, Some(value)) => value,
                _ if table::is_switch(canonical_name) => "true",
                _ => words
                    .next()
                    .ok_or_else(|| format!("--{name} needs a value"))?,
            };
            flags.set(name, value);
            command_line.set(name, value);
        }
        // A configuration file replaces the command line, whose values then need no check.
        if !flags.values.contains_key("config-file") {
            command_line.check_syntax()?;
        }
        Ok(Request::Run(flags))
    }

    /// Checks the syntax of the values. This happens early, because etcd has a separate exit code for a malformed command line.
    fn check_syntax(&self) -> Result<(), String> {
        for name in self.values.keys().filter(|name| table::is_handled(name)) {
            match &**name {
                // These two values are checked later, when they are translated into the node's settings.
                "enable-grpc-gateway" | "listen-metrics-urls" => {}
                // The getters fail for a malformed value. Their results are not needed.
                _ if table::is_switch(name) => drop(self.switch(name)?),
                _ if table::is_listed(table::NUMBERS, name) => {
                    self.read(name, parse_integer)?;
                }
                _ if table::is_listed(table::DURATIONS, name) => drop(self.duration(name)?),
                _ if name.ends_with("-urls") => drop(Url::all_of(self, name)?),
                // Any text is valid syntax for the other flags.
                _ => {}
            }
        }
        Ok(())
    }

    /// Replaces etcd's own settings with those of `--config-file`, if that flag is given. Then fails if a setting is unsupported.
    pub(super) fn with_file(mut self) -> Result<Self, String> {
        if let Some(path) = self.values.remove("config-file") {
            let outside_file = std::mem::take(&mut self.values);
            for (name, value) in file::read(&path).map_err(|error| format!("{path}: {error}"))? {
                self.set(&name, &value);
            }
            for (name, value) in outside_file {
                // `--import` and the flags of `multiraft serve` are not etcd's settings, so the file does not replace them.
                if name == "import" || table::is_serve_flag(&name) {
                    self.values.insert(name, value);
                } else {
                    self.replaced_by_file
                        .push(format!("{name} (beside --config-file)"));
                }
            }
        }
        self.check_refused()?;
        Ok(self)
    }

    fn set(&mut self, name: &str, value: &str) {
        let name = table::canonical(name).to_owned();
        if value.is_empty() && name != "auth-token" {
            self.values.remove(&name);
        } else {
            self.values.insert(name, value.to_owned());
        }
    }

    /// Fails if an unsupported flag is given, unless it has the one value that `table::REFUSED` tolerates, as in `--proxy off`.
    fn check_refused(&self) -> Result<(), String> {
        for (name, tolerated_value, advice) in table::REFUSED {
            let is_off = |value| tolerated_value == "off" && parse_switch(value) == Ok(false);
            if self
                .text(name)
                .is_some_and(|value| value != tolerated_value && !is_off(value))
            {
                return Err(format!("--{name} is not supported: {advice}"));
            }
        }
        Ok(())
    }

    /// Returns the names of the given settings that have no effect.
    pub(super) fn without_effect(&self) -> Vec<&str> {
        let unhandled = self.values.keys().filter(|name| !table::is_handled(name));
        unhandled
            .chain(&self.replaced_by_file)
            .map(String::as_str)
            .collect()
    }

    pub(super) fn text(&self, name: &str) -> Option<&str> {
        debug_assert!(table::is_known(name), "{name} is not in the table");
        self.values.get(name).map(|value| value.trim())
    }

    /// Returns the non-empty items of a comma-separated value.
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

    /// Parses a flag's value with `parse`. Returns `None` if the flag is absent.
    pub(super) fn read<T, E: Display>(
        &self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<Option<T>, String> {
        let read = |text| parse(text).map_err(|error| format!("--{name} {text}: {error}"));
        self.text(name).map(read).transpose()
    }

    /// Returns a boolean flag, which is false if it is absent.
    pub(super) fn switch(&self, name: &str) -> Result<bool, String> {
        Ok(self.read(name, parse_switch)?.unwrap_or(false))
    }

    /// Returns an integer setting. Returns `None` if it is absent or 0, because etcd reads 0 as the default.
    ///
    /// A number that is too large for `T` gives `max`. A negative number that does not fit `T` is an error.
    pub(super) fn number<T: TryFrom<i128>>(&self, name: &str, max: T) -> Result<Option<T>, String> {
        debug_assert!(table::is_listed(table::NUMBERS, name));
        let parse = |text: &str| match parse_integer(text)? {
            0 => Ok(None),
            number @ 1.. => Ok(Some(T::try_from(number).unwrap_or(max))),
            number => T::try_from(number)
                .map(Some)
                .map_err(|_| "the number must not be negative"),
        };
        Ok(self.read(name, parse)?.flatten())
    }

    /// Returns a duration setting, or `None` if it is absent or not positive. A number without a unit means nanoseconds, as in
    /// etcd's configuration file.
    pub(super) fn duration(&self, name: &str) -> Result<Option<Duration>, String> {
        debug_assert!(table::is_listed(table::DURATIONS, name));
        // A negative duration must be well-formed, and is then treated as zero.
        let parse = |text: &str| match (parse_integer(text), text.strip_prefix('-')) {
            (Ok(nanos), _) => Ok(Duration::from_nanos(nanos.try_into().unwrap_or(0))),
            (Err(_), Some(magnitude)) => parse_period(magnitude).map(|_| Duration::ZERO),
            (Err(_), None) => parse_period(text),
        };
        Ok(self.read(name, parse)?.filter(|time| !time.is_zero()))
    }
}

/// Parses an integer as Go and YAML 1.1 write it: `1_000`, `0x10`, `0b10`, octal `010` or `0o10`, or a whole float like `8e+09`.
pub(super) fn parse_integer(text: &str) -> Result<i128, &'static str> {
    let text = text.replace('_', "").to_ascii_lowercase();
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(&text);
    let mut prefixes = [("0x", 16), ("0b", 2), ("0o", 8), ("0", 8), ("", 10)].into_iter();
    let as_integer = prefixes.find_map(|(prefix, radix)| {
        u64::from_str_radix(unsigned.strip_prefix(prefix)?, radix).ok()
    });
    // `to_string` writes a float without an exponent, so `8e+09` becomes `8000000000`. A fraction then fails to parse as an integer.
    let parse_as_float = || {
        unsigned
            .parse::<f64>()
            .ok()?
            .to_string()
            .parse::<u64>()
            .ok()
    };
    let number = i128::from(
        as_integer
            .or_else(parse_as_float)
            .ok_or("write a whole number")?,
    );
    Ok(if text.starts_with('-') {
        -number
    } else {
        number
    })
}
