//! Lets all command-line flags accept some common alternative spellings. The rules are applied once to the whole command tree.
//!
//! - A switch (a flag that needs no value) also takes a boolean, as in `--prefix=true` or `MULTIRAFT_INSECURE_CLIENTS=1`.
//! - The items of a list may have spaces around them.
//! - A value from a fixed set of choices may be written in upper or lower case.
//! - `--endpoint` has the alias `--endpoints`, which is etcdctl's spelling.

use std::any::TypeId;
use std::ffi::{OsStr, OsString};
use std::marker::PhantomData;

use clap::builder::{PossibleValue, Resettable, TypedValueParser};
use clap::{Arg, ArgAction, ArgMatches, Command};

/// Makes a command and its subcommands accept these spellings.
pub fn with_usual_spellings(command: Command) -> Command {
    command
        .mut_args(accept_usual_spellings)
        .mut_subcommands(with_usual_spellings)
}

/// Makes one flag accept these spellings.
fn accept_usual_spellings(flag: Arg) -> Arg {
    if matches!(flag.get_action(), ArgAction::SetTrue) {
        return flag
            .num_args(0..=1)
            .require_equals(true)
            .value_name("BOOL")
            .hide_default_value(true)
            .value_parser(parse_switch);
    }
    let flag = match (flag.get_long(), flag.get_all_aliases()) {
        (Some("endpoint"), None) => flag.alias("endpoints"),
        _ => flag,
    };
    // Only lists of `String` and of `u32` need trimming. The parsers of all other types trim their input themselves.
    let value_type = flag.get_value_parser().type_id();
    let is_list = flag.get_value_delimiter().is_some();
    // Free text keeps its case. For other types, `ignore_case` affects only a fixed set of choices.
    if value_type == TypeId::of::<String>() {
        if is_list {
            trimmed::<String>(flag)
        } else {
            flag
        }
    } else if value_type == TypeId::of::<u32>() && is_list {
        trimmed::<u32>(flag)
    } else {
        flag.ignore_case(true)
    }
}

/// Parses a boolean in the spellings of Go, systemd and YAML. An empty value is false.
pub fn parse_switch(text: &str) -> Result<bool, &'static str> {
    match &*text.trim().to_ascii_lowercase() {
        "true" | "t" | "1" | "yes" | "y" | "on" => Ok(true),
        "false" | "f" | "0" | "no" | "n" | "off" | "" => Ok(false),
        _ => Err("write true or false"),
    }
}

/// Whether the parser of this flag accepts the value.
pub(crate) fn accepts(flag: &Arg, value: &str) -> bool {
    parse_alone(flag, value.as_ref()).is_ok()
}

/// Parses a value of one flag. Clap runs a flag's parser only as part of a command, so this builds a command with only that flag.
/// The flag's relations to other flags are removed.
fn parse_alone(flag: &Arg, value: &OsStr) -> Result<ArgMatches, clap::Error> {
    let alone = flag
        .clone()
        .id("value")
        .env(None)
        .required(false)
        .required_unless_present(Resettable::Reset)
        .group(Resettable::Reset)
        .requires(Resettable::Reset)
        .conflicts_with(Resettable::Reset);
    let name = flag.get_long().map(|name| format!("--{name}="));
    let argument: OsString = [name.unwrap_or_default().as_ref(), value]
        .into_iter()
        .collect();
    Command::new("multiraft")
        .no_binary_name(true)
        .arg(alone)
        .try_get_matches_from([argument])
}

/// Makes a flag trim each value before parsing it. `T` must be the type that the flag's parser returns.
fn trimmed<T: Clone + Send + Sync + 'static>(flag: Arg) -> Arg {
    let parser = Trimmed::<T> {
        original_flag: flag.clone(),
        value_type: PhantomData,
    };
    flag.value_parser(parser)
}

/// Wraps the parser of a flag, and trims the spaces around each value.
#[derive(Clone)]
struct Trimmed<T> {
    /// The flag with its original parser.
    original_flag: Arg,
    value_type: PhantomData<T>,
}

impl<T: Clone + Send + Sync + 'static> TypedValueParser for Trimmed<T> {
    type Value = T;

    fn parse_ref(&self, _: &Command, _: Option<&Arg>, value: &OsStr) -> Result<T, clap::Error> {
        let value = value.to_str().map_or(value, |text| text.trim().as_ref());
        let parsed = parse_alone(&self.original_flag, value)?.remove_one("value");
        Ok(parsed.expect("the flag was given"))
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        self.original_flag.get_value_parser().possible_values()
    }
}
