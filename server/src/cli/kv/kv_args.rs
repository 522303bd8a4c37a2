//! The arguments of the `multiraft kv` subcommands, which read, write and watch the keys of a group.
//!
//! The doc comments on the flags are the text of `--help`.

use std::ffi::OsString;

use clap::Args;
use multiraft_proto::etcdserverpb::{Compare, RequestOp};
use multiraft_server_client::GroupRef;
use multiraft_server_service::config::values::parse_group;

use crate::cli::ConnectionArgs;
use crate::cli::parsers::parse_user;

/// The flags that all `kv` subcommands share.
#[derive(Debug, Clone, Args)]
pub(crate) struct KeyArgs {
    /// The name or id of the group.
    ///
    /// Without this flag, the node selects the group as for any client. It uses the client certificate, the
    /// endpoint's host name (such as orders.localhost), or else its default group.
    #[arg(long, env = "MULTIRAFT_GROUP", value_name = "GROUP", default_value = NO_GROUP,
        hide_default_value = true, value_parser = parse_optional_group)]
    pub group: GroupRef,
    /// The user and password, if the group has authentication enabled.
    #[arg(
        long,
        value_name = "NAME:PASSWORD",
        env = "MULTIRAFT_USER",
        hide_env_values = true,
        value_parser = parse_user
    )]
    pub user: Option<(String, String)>,
    /// How to reach the node.
    #[command(flatten)]
    pub connection: ConnectionArgs,
}

/// The value of `--group` when the flag is absent. It is NUL, which no user can type. An empty default would hide the mistake of
/// `--group "$NAME"` with an unset variable.
const NO_GROUP: &str = "\0";

/// Parses `--group`. An absent flag gives the empty name, which leaves the choice of the group to the node.
fn parse_optional_group(text: &str) -> Result<GroupRef, String> {
    match text {
        NO_GROUP => Ok(GroupRef::Name(String::new())),
        text => parse_group(text),
    }
}

/// The arguments of `multiraft kv put`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "Without VALUE, the value is all of standard input, byte for byte. This includes the newline that \
    `echo` appends.\n\n\
    Examples:\n  \
    multiraft kv put greeting hello --group orders\n  \
    multiraft kv put logo < logo.png"
)]
pub(crate) struct PutArgs {
    /// The key.
    pub key: OsString,
    /// The new value.
    ///
    /// The default is standard input.
    pub value: Option<OsString>,
    /// Group and node.
    #[command(flatten)]
    pub keys: KeyArgs,
}

/// The arguments of `multiraft kv get`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "For one key, the output is its value. The exit code is 1 if the key does not exist. A file or a \
    pipe receives exactly the value's bytes, without a trailing newline. A terminal receives a \
    trailing newline, and escapes such as \\xff if the value is not plain UTF-8 text.\n\n\
    For several keys, each line has a key, a tab and the value. Control characters, backslashes and \
    invalid UTF-8 are escaped.\n\n\
    Examples:\n  \
    multiraft kv get greeting\n  \
    multiraft kv get logo > logo.png\n  \
    multiraft kv get                      lists all keys\n  \
    multiraft kv get a c                  lists the keys from a up to, not including, c\n  \
    multiraft kv get user/ --prefix --keys-only --limit 10"
)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a flag of the command line"
)]
pub(crate) struct GetArgs {
    /// The key, or the first key of a range.
    ///
    /// Without a key, all keys are listed.
    pub key: Option<OsString>,
    /// The end of the range to list (exclusive).
    #[arg(conflicts_with = "prefix")]
    pub end: Option<OsString>,
    /// Select all keys that start with KEY.
    #[arg(long, requires = "key")]
    pub prefix: bool,
    /// The maximum number of keys to list, or 0 for no limit.
    #[arg(long, value_name = "COUNT", default_value_t = 0,
        value_parser = clap::value_parser!(i64).range(0..))]
    pub limit: i64,
    /// The revision to read, or 0 for the latest.
    #[arg(long, value_name = "REVISION", default_value_t = 0,
        value_parser = clap::value_parser!(i64).range(0..))]
    pub rev: i64,
    /// Print the keys without their values.
    #[arg(long, conflicts_with = "count_only")]
    pub keys_only: bool,
    /// Print only the number of keys.
    #[arg(long)]
    pub count_only: bool,
    /// Read the node's local state, which is faster but may be stale.
    #[arg(long)]
    pub serializable: bool,
    /// Group and node.
    #[command(flatten)]
    pub keys: KeyArgs,
}

/// The arguments of `multiraft kv del`.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "Examples:\n  \
    multiraft kv del greeting            deletes one key\n  \
    multiraft kv del a c                 deletes the keys from a up to, not including, c\n  \
    multiraft kv del user/ --prefix      deletes the keys that start with user/")]
pub(crate) struct DelArgs {
    /// The key, or the first key of a range.
    pub key: OsString,
    /// The end of the range to delete (exclusive).
    #[arg(conflicts_with = "prefix")]
    pub end: Option<OsString>,
    /// Select all keys that start with KEY.
    #[arg(long)]
    pub prefix: bool,
    /// Group and node.
    #[command(flatten)]
    pub keys: KeyArgs,
}

/// The arguments of `multiraft kv txn`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "The --then requests run if all comparisons hold. Otherwise the --else requests run. The \
    transaction is atomic and runs at one revision. Each flag can be repeated.\n\n\
    A comparison has a target, an operator and an operand. The target is value(KEY), version(KEY), \
    create(KEY), mod(KEY) or lease(KEY). The operator is =, !=, <, >, <= or, except for values, >=. A missing key has \
    version 0. A lease id is decimal if it is unquoted and has only digits, and otherwise hexadecimal.\n\n\
    A request is put KEY VALUE, get KEY or del KEY. An unquoted VALUE is the rest of the argument. `get` and `del` also take \
    --prefix, --from-key, or the end of a range after a quoted key.\n\n\
    Keys, values and numbers can be quoted as in etcdctl. Double quotes take Go's escapes, so \"\\\"a\\\"\" is a key with \
    quotes.\n\n\
    Examples:\n  \
    multiraft kv txn --if 'version(owner) = 0' --then 'put owner me' --else 'get owner'\n  \
    multiraft kv txn --if 'mod(\"a b\") < \"7\"' --then 'del \"a b\"'"
)]
pub(crate) struct TxnArgs {
    /// A comparison.
    #[arg(long = "if", value_name = "COMPARISON", value_parser = super::txn_syntax::parse_compare)]
    pub compares: Vec<Compare>,
    /// A request to run if all comparisons hold.
    #[arg(long = "then", value_name = "REQUEST", value_parser = super::txn_syntax::parse_request)]
    pub success: Vec<RequestOp>,
    /// A request to run if any comparison fails.
    #[arg(long = "else", value_name = "REQUEST", value_parser = super::txn_syntax::parse_request)]
    pub failure: Vec<RequestOp>,
    /// Group and node.
    #[command(flatten)]
    pub keys: KeyArgs,
}

/// The arguments of `multiraft kv watch`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "Each change is one line with the revision, put or del, the key, a tab and the value.\n\n\
    Examples:\n  \
    multiraft kv watch greeting\n  \
    multiraft kv watch user/ --prefix --rev 1    starts with past changes"
)]
pub(crate) struct KeyWatchArgs {
    /// The key, or the first key of a range.
    ///
    /// Without a key, all keys are watched.
    pub key: Option<OsString>,
    /// The end of the range to watch (exclusive).
    #[arg(conflicts_with = "prefix")]
    pub end: Option<OsString>,
    /// Select all keys that start with KEY.
    #[arg(long, requires = "key")]
    pub prefix: bool,
    /// The revision to start from, or 0 for the next change.
    #[arg(long, value_name = "REVISION", default_value_t = 0,
        value_parser = clap::value_parser!(i64).range(0..))]
    pub rev: i64,
    /// Group and node.
    #[command(flatten)]
    pub keys: KeyArgs,
}

/// The arguments of `multiraft kv compact`.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "Reads and watches at REVISION and later keep working. The space of the older history is freed \
    shortly afterwards.\n\n\
    Example:\n  multiraft kv compact 1000"
)]
pub(crate) struct KeyCompactArgs {
    /// The first revision to keep.
    ///
    /// The default is the latest revision.
    #[arg(value_parser = clap::value_parser!(i64).range(1..))]
    pub revision: Option<i64>,
    /// Group and node.
    #[command(flatten)]
    pub keys: KeyArgs,
}
