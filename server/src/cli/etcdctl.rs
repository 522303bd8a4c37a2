//! Makes the command line accept etcdctl's spellings for arguments that this program has under other names. `tree.rs` applies them.
//!
//! A spelling is a hidden flag. If the user gives it, it changes the default value of the program's own argument. The subcommands
//! therefore never read the hidden flags.

use clap::{Arg, ArgAction, Command};

/// Adds etcdctl's spellings to the command and to all its subcommands.
pub(super) fn with_etcdctl_spellings(mut command: Command) -> Command {
    // `-w json` sets `--json`. A global `--json` is skipped: clap would copy it into the subcommands without the hidden flag, and
    // its default would there depend on a flag that does not exist.
    if find_argument(&command, "json").is_some_and(|json| !json.is_global_set()) {
        let flag = hidden_choice("write-out", ["simple", "table", "json"]).short('w');
        let effect = Effect {
            if_given_value: "json",
            sets_argument: "json",
            to_value: "true",
        };
        command = add_spelling(command, flag, effect);
    }
    // `--consistency` takes `l` for a linearizable read, or `s` for a serializable one.
    if find_argument(&command, "serializable").is_some() {
        let flag = hidden_choice("consistency", ["l", "s"]);
        let effect = Effect {
            if_given_value: "s",
            sets_argument: "serializable",
            to_value: "true",
        };
        command = add_spelling(command, flag, effect);
    }
    // `--from-key` sets the end of the range to a zero byte, which means no upper bound in etcd's API.
    if find_argument(&command, "end").is_some() && find_argument(&command, "prefix").is_some() {
        let flag = hidden_switch("from-key").conflicts_with("prefix");
        let effect = Effect {
            if_given_value: "true",
            sets_argument: "end",
            to_value: "\0",
        };
        command = add_spelling(command, flag, effect);
    }
    // `--learner` sets `--role observer`, which is this program's name for a learner.
    if command.get_name() == "add" && find_argument(&command, "role").is_some() {
        let effect = Effect {
            if_given_value: "true",
            sets_argument: "role",
            to_value: "observer",
        };
        command = add_spelling(command, hidden_switch("learner"), effect);
    }
    if command.get_name() == "get" && find_argument(&command, "key").is_some() {
        // `--print-value-only` does nothing, because `get` already prints only the value of a single key. It is rejected for a range.
        let incompatible_ids = ["end", "prefix", "from-key", "keys_only", "count_only"];
        let flag = hidden_switch("print-value-only").requires("key");
        command = command.arg(flag.conflicts_with_all(incompatible_ids));
    }
    command
        .mut_args(|flag| match flag.get_long() {
            Some("timeout") => flag.alias("command-timeout"),
            _ => flag,
        })
        .mut_subcommands(with_etcdctl_spellings)
}

fn find_argument<'a>(command: &'a Command, id: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|flag| flag.get_id() == id)
}

/// Returns a hidden flag that takes one of `values`.
fn hidden_choice<const N: usize>(name: &'static str, values: [&'static str; N]) -> Arg {
    Arg::new(name).long(name).hide(true).value_parser(values)
}

/// Returns a hidden boolean flag. It accepts only `true` and `false`, because [`add_spelling`] compares the value as it was
/// typed.
fn hidden_switch(name: &'static str) -> Arg {
    let flag = Arg::new(name).long(name).hide(true);
    flag.action(ArgAction::SetTrue)
        .num_args(0..=1)
        .require_equals(true)
}

/// What a hidden flag does to one of the program's own arguments.
#[derive(Clone, Copy)]
struct Effect {
    /// The value of the hidden flag that triggers the effect.
    if_given_value: &'static str,
    /// The id of the program's own argument.
    sets_argument: &'static str,
    /// The default value that this argument then gets.
    to_value: &'static str,
}

/// Adds the hidden `flag` to the command. The flag conflicts with the argument that it sets.
fn add_spelling(command: Command, flag: Arg, effect: Effect) -> Command {
    let id = flag.get_id().clone();
    let command = command.mut_args(|argument| {
        if argument.get_id() == effect.sets_argument {
            argument.default_value_if(id.clone(), effect.if_given_value, effect.to_value)
        } else {
            argument
        }
    });
    command.arg(flag.conflicts_with(effect.sets_argument))
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use crate::cli::tree::{self, Tree};

    /// Returns the `Debug` text of all arguments that the subcommand receives.
    fn parse(line: &str) -> Result<String, clap::Error> {
        let words = std::iter::once("multiraft").chain(line.split(' '));
        let matches = tree::command().try_get_matches_from(words)?;
        Ok(format!("{:?}", Tree::from_arg_matches(&matches)?))
    }

    #[test]
    fn etcdctl_spellings_parse_like_the_native_ones() {
        for (theirs, ours) in [
            ("kv get a -w json", "kv get a --json"),
            ("node status --write-out=json", "node status --json"),
            ("node status -w table", "node status"),
            ("kv get a -w simple --consistency l", "kv get a"),
            ("kv get a --consistency=s", "kv get a --serializable"),
            ("kv get a --print-value-only", "kv get a"),
            ("kv get --from-key a", "kv get a \0"),
            ("kv del a --from-key=true", "kv del a \0"),
            ("kv del a --from-key=false", "kv del a"),
            ("kv put a b --command-timeout=9s", "kv put a b --timeout 9s"),
            ("kv compaction 5", "kv compact 5"),
            ("group move-leader 1 --to 2", "group transfer 1 --to 2"),
            (
                "group add 1 --new h:1 --learner",
                "group add 1 --new h:1 --role learner",
            ),
        ] {
            let want = parse(ours).expect("it is well-formed");
            let got = parse(theirs).map_err(|error| error.to_string());
            assert_eq!(got, Ok(want), "{theirs}");
        }
    }

    #[test]
    fn a_spelling_without_a_counterpart_is_refused() {
        for line in [
            "kv get a -w protobuf",
            "kv get a -w simple --json",
            "kv get a --prefix --print-value-only",
            "kv get --print-value-only",
            "kv del a b --from-key",
            "kv del a --prefix --from-key",
            "kv del a --from-key=1",
            "group add 1 --new h:1 --learner --role witness",
        ] {
            let code = parse(line).map_err(|error| error.exit_code());
            assert_eq!(code, Err(2), "{line}");
        }
    }
}
