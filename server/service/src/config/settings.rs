//! Merges the three sources of `serve`'s settings: flags, environment variables and the configuration file.
//!
//! Each flag has an environment variable, and a field of the same name in the file.
//! The settings are parsed twice:
//! 1. Clap parses the command line and the environment into a [`Given`].
//! 2. [`Given::load`] adds the file's values, turns all settings back into one command line, and parses that.
//!
//! One parser thus checks all three sources. A *switch* is a boolean flag.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::path::{Path, PathBuf};

use clap::builder::Resettable;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};

use super::args::{LoggingArgs, ServeArgs};
use super::memory::BUDGET_FLAGS;
use super::spelling::{parse_switch, with_usual_spellings};
use super::{Config, ConfigError, PeerIdentity, file};

/// The settings that SIGHUP reloads.
const RELOADABLE: [&str; 12] = [
    "log-level",
    "operator",
    "writer",
    "reader",
    "client",
    "refuse-node",
    "group-quota",
    "group-quota-of",
    "group-rate",
    "group-rate-of",
    "group-guaranteed-rate",
    "slow-request",
];

/// The settings from flags and the environment. [`Self::load`] adds those of the file.
#[derive(Debug, Clone)]
pub struct Given(ArgMatches);

/// All settings, validated.
#[derive(Debug)]
pub struct Settings {
    /// The node's configuration.
    pub config: Config,
    /// The logging settings of the process.
    pub logging: LoggingArgs,
    /// Fields of the file that a flag or the environment overrides.
    pub overridden: Vec<String>,
    /// All settings with their sources, one for each flag.
    rows: Vec<Setting>,
}

/// One setting: its flag, its values, and their source. It is one row in the output of `multiraft config print`.
#[derive(Debug)]
struct Setting {
    flag: Arg,
    values: Vec<OsString>,
    source: Source,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    Flag,
    Environment,
    File,
    Default,
}

/// Returns a provisional `--node` flag if `--seat` is given, so that the settings have a node id.
///
/// A *seat* is a fixed number that identifies a machine, whose node id changes with each new disk. The seat number stands in for the id
/// until the node determines its real id at startup.
fn provisional_node_flag(rows: &[Setting]) -> Result<Option<OsString>, ConfigError> {
    let value = |name| rows.iter().find(|row| row.name() == name)?.values.last();
    match (value("seat"), value("node")) {
        (Some(_), Some(_)) => Err(ConfigError::Flags(
            "give --node or --seat, not both".to_owned(),
        )),
        (seat, _) => Ok(seat.map(|seat| ["--node=".into(), seat.clone()].into_iter().collect())),
    }
}

impl Args for Given {
    fn augment_args(command: Command) -> Command {
        // This first parse does not check which flags require or exclude each other. `load` does that later, when the file's values
        // are known and the switches that are off have been dropped.
        with_usual_spellings(ServeArgs::augment_args(command)).mut_args(|flag| {
            flag.required(false)
                .requires(Resettable::Reset)
                .conflicts_with(Resettable::Reset)
        })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for Given {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(matches.clone()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.clone_from(matches);
        Ok(())
    }
}

impl Given {
    /// Reads the file, and merges and validates all settings. An error names the first invalid setting.
    pub fn load(&self) -> Result<Settings, ConfigError> {
        let command = ServeArgs::augment_args(Command::new("multiraft serve").no_binary_name(true));
        let command = with_usual_spellings(command);
        let flags: Vec<_> = command
            .get_arguments()
            .filter(|flag| flag.get_id() != "config")
            .collect();
        let Self(first_parse) = self;
        let path = first_parse.get_one::<PathBuf>("config");
        let mut file_values = path
            .map(|path| file::read(path, &flags))
            .transpose()?
            .unwrap_or_default();
        let names_in_file: Vec<_> = file_values.keys().map(ToString::to_string).collect();
        let rows = flags.iter().map(|&flag| {
            let in_file = flag.get_long().and_then(|name| file_values.remove(name));
            self.merge_sources(flag, in_file)
        });
        let mut rows: Vec<_> = rows.collect();
        // The merged settings are parsed again as one command line. They already include the environment's values.
        let parsed = command
            .mut_args(|flag| flag.env(None))
            .try_get_matches_from(
                rows.iter()
                    .flat_map(Setting::to_arguments)
                    .chain(provisional_node_flag(&rows)?),
            );
        let args = parsed
            .and_then(|matches| ServeArgs::from_arg_matches(&matches))
            .map_err(|error| {
                // Only the first paragraph of clap's message is kept. The rest is usage text.
                let text = error.to_string();
                let problem = text
                    .trim_start_matches("error: ")
                    .split("\n\n")
                    .next()
                    .unwrap_or_default();
                ConfigError::Flags(path.map_or(problem.to_owned(), |path| {
                    format!("with {}: {problem}", path.display())
                }))
            })?;
        let is_given = |flag: &&str| {
            rows.iter()
                .any(|row| row.name() == *flag && row.source != Source::Default)
        };
        let given_budgets = BUDGET_FLAGS.into_iter().filter(is_given).collect();
        let logging = args.logging.clone();
        let config = Config::of(args, given_budgets)?;
        check_schemes(&rows, &config)?;
        logging.check().map_err(ConfigError::Flags)?;
        if let Some(row) = rows.iter_mut().find(|row| row.name() == "data-dir") {
            row.values = vec![config.data_dir.clone().into()]; // the default depends on the node id
        }
        Ok(Settings {
            config,
            logging,
            overridden: names_in_file
                .into_iter()
                .filter(|name| {
                    rows.iter()
                        .any(|row| row.name() == name && row.source != Source::File)
                })
                .collect(),
            rows,
        })
    }

    /// Returns a setting from the first source that has it: the flag, the environment, the file (`in_file`), or the default.
    fn merge_sources(&self, flag: &Arg, in_file: Option<Vec<String>>) -> Setting {
        let Self(matches) = self;
        let id = flag.get_id().as_str();
        let given = matches.get_raw(id).into_iter().flatten();
        let given: Vec<_> = given.map(OsStr::to_owned).collect();
        // An empty environment variable leaves a switch unset, as in etcd.
        let is_unset = is_switch(flag) && given.iter().all(|value| value.is_empty());
        let (source, values) = match (matches.value_source(id), in_file) {
            (Some(ValueSource::CommandLine), _) => (Source::Flag, given),
            (Some(ValueSource::EnvVariable), _) if !is_unset => (Source::Environment, given),
            (_, Some(values)) => (Source::File, values.into_iter().map(Into::into).collect()),
            (_, None) => (Source::Default, given),
        };
        Setting {
            flag: flag.clone(),
            values: values
                .into_iter()
                .map(|value| canonical(flag, value))
                .collect(),
            source,
        }
    }
}

fn is_switch(flag: &Arg) -> bool {
    matches!(flag.get_action(), ArgAction::SetTrue)
}

/// Normalises a value for printing and comparing: `true` or `false` for a switch, and no spaces around an item of a list.
fn canonical(flag: &Arg, value: OsString) -> OsString {
    match value.to_str() {
        Some(text) if is_switch(flag) => {
            parse_switch(text).map_or(value, |on| on.to_string().into())
        }
        Some(text) if flag.get_value_delimiter().is_some() => text.trim().into(),
        Some(_) | None => value,
    }
}

/// Rejects an advertised URL whose scheme contradicts the port's TLS settings. Otherwise the node would advertise a different
/// scheme than the operator has written.
fn check_schemes(rows: &[Setting], config: &Config) -> Result<(), ConfigError> {
    let has_peer_tls = matches!(config.peers, PeerIdentity::Certificates(_));
    for (flag, has_tls) in [
        ("api-advertise", config.tls.is_some()),
        ("raft-advertise", has_peer_tls),
    ] {
        let (wrong_scheme, problem) = if has_tls {
            ("http", "uses TLS")
        } else {
            ("https", "has no certificate")
        };
        let given = rows
            .iter()
            .filter(|row| row.name() == flag)
            .flat_map(|row| &row.values);
        let mut urls = given.filter_map(|value| value.to_str()?.trim().split_once("://"));
        if urls.any(|(given, _)| given.eq_ignore_ascii_case(wrong_scheme)) {
            return Err(ConfigError::Scheme {
                flag,
                scheme: wrong_scheme,
                problem,
            });
        }
    }
    Ok(())
}

impl Setting {
    fn name(&self) -> &str {
        self.flag.get_long().expect("all settings are flags")
    }

    /// Returns the setting as command-line arguments. A default value and a switch that is off yield none.
    fn to_arguments(&self) -> Vec<OsString> {
        // A switch becomes `--name` or nothing. Any other value becomes `--name=value`.
        let argument = |value: &OsString| match value.to_str().filter(|_| is_switch(&self.flag)) {
            Some("false") => None,
            Some("true") => Some(format!("--{}", self.name()).into()),
            Some(_) | None => Some(
                [format!("--{}=", self.name()).into(), value.clone()]
                    .into_iter()
                    .collect(),
            ),
        };
        match self.source {
            Source::Default => Vec::new(),
            // An empty list, such as `operator = []`, must not restore the default. It becomes an empty value, which is rejected.
            _ if self.values.is_empty() && !self.flag.get_default_values().is_empty() => {
                argument(&OsString::new()).into_iter().collect()
            }
            Source::Flag | Source::Environment | Source::File => {
                self.values.iter().filter_map(argument).collect()
            }
        }
    }

    /// Returns the value as it is written in a configuration file.
    fn toml(&self) -> Option<toml::Value> {
        let mut values = self.values.iter().map(|value| {
            let text = value.to_string_lossy();
            match text.parse::<i64>() {
                _ if is_switch(&self.flag) => toml::Value::Boolean(text == "true"),
                Ok(number) if number.to_string() == text => number.into(),
                Ok(_) | Err(_) => text.as_ref().into(),
            }
        });
        if matches!(self.flag.get_action(), ArgAction::Append) {
            Some(toml::Value::Array(values.collect()))
        } else {
            values.next()
        }
    }
}

impl Settings {
    /// Returns the files that a node reads at its start, each with the name of its setting.
    pub fn files(&self) -> impl Iterator<Item = (&str, &Path)> {
        let is_file =
            |row: &&Setting| matches!(row.flag.get_value_names(), Some([name]) if name == "FILE");
        let rows = self.rows.iter().filter(is_file);
        rows.flat_map(|row| row.values.iter().map(|path| (row.name(), Path::new(path))))
    }

    /// Returns the names of the settings that differ in `new` and that take effect only after a restart.
    pub fn needing_restart(&self, new: &Self) -> Vec<&str> {
        let changed = self
            .rows
            .iter()
            .zip(&new.rows)
            .filter(|(old, new)| old.values != new.values);
        changed
            .map(|(old, _)| old.name())
            .filter(|name| !RELOADABLE.contains(name))
            .collect()
    }
}

/// Prints the settings as a configuration file. No setting is a secret: secrets are in files of their own.
impl fmt::Display for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "# Each setting with its source. SIGHUP reloads those with a *."
        )?;
        for row in &self.rows {
            let name = row.name();
            // A budget that a file sets no longer follows the memory, so its default is printed as a comment.
            let follows_memory = row.source == Source::Default && BUDGET_FLAGS.contains(&name);
            let line = match row.toml() {
                Some(value) if follows_memory => format!("# {name} = {value}"),
                Some(value) => format!("{name} = {value}"),
                None => format!("# {name}"),
            };
            let source = match row.source {
                Source::Flag => "flag".into(),
                Source::Environment => row.flag.get_env().unwrap_or_default().to_string_lossy(),
                Source::File => "file".into(),
                Source::Default if row.values.is_empty() => "not set".into(),
                Source::Default if follows_memory => "default, or less with little memory".into(),
                Source::Default => "default".into(),
            };
            write!(
                f,
                "\n{line:<48} # {source}{}",
                if RELOADABLE.contains(&name) { " *" } else { "" }
            )?;
        }
        Ok(())
    }
}
