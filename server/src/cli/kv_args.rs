//! The arguments of `multiraft kv`.

use std::ffi::OsString;

use clap::{Args, Subcommand};
use multiraft_proto::etcdserverpb::{Compare, RequestOp};
use multiraft_server_client::GroupRef;
use multiraft_server_service::config::values::parse_group;

use super::ConnectionArgs;
use super::parsers::parse_user;

/// The verbs about a group's keys.
#[derive(Debug, Subcommand)]
pub enum KvCommand {
    /// Sets a key.
    Put(PutArgs),
    /// Prints the value of a key, or lists keys with their values.
    Get(GetArgs),
    /// Deletes a key, or a range of keys.
    Del(DelArgs),
    /// Compares, then changes several keys at once or none.
    Txn(TxnArgs),
    /// Prints each change of a key or a range, until Ctrl-C.
    Watch(KeyWatchArgs),
    /// Forgets the history of all keys before a revision.
    Compact(KeyCompactArgs),
}

/// What all these verbs share.
#[derive(Debug, Clone, Args)]
pub struct KeyArgs {
    /// The group whose keys are meant: its name or its id. Without it the node chooses as for any client: by the
    /// client certificate, by the endpoint's host name as in orders.localhost, or else its default group.
    #[arg(long, env = "MULTIRAFT_GROUP", value_name = "GROUP", default_value = NO_GROUP,
        hide_default_value = true, value_parser = parse_optional_group)]
    pub group: GroupRef,
    /// The user who asks, if the group has authentication enabled.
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

/// The default of `--group`. No argument or variable can contain it, so an empty `--group "$NAME"` stays an error.
const NO_GROUP: &str = "\0";

fn parse_optional_group(text: &str) -> Result<GroupRef, String> {
    match text {
        NO_GROUP => Ok(GroupRef::Name(String::new())),
        text => parse_group(text),
    }
}

/// The arguments of `multiraft kv put`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Without VALUE, the value is all that standard input gives, byte for byte: the line \
    end of `echo` belongs to it.\n\nExamples:\n  \
    multiraft kv put greeting hello --group orders\n  \
    multiraft kv put logo < logo.png"
)]
pub struct PutArgs {
    /// The key.
    pub key: OsString,
    /// Its new value; without it, the value is read from standard input.
    pub value: Option<OsString>,
    /// Group and node.
    #[command(flatten)]
    pub keys: KeyArgs,
}

/// The arguments of `multiraft kv get`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "One key: its value. The exit code is 1 if there is no such key. Into a file or a pipe go \
    exactly the value's bytes, without a line end behind them. On a terminal a line end follows, and a value \
    that is not plain UTF-8 text is shown with escapes such as \\xff.\n\n\
    Several keys: a line for each, of the key, a tab, and its value, with control characters, backslashes and \
    bytes that are not UTF-8 escaped.\n\nExamples:\n  \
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
pub struct GetArgs {
    /// The key, or the first one of a range; without it, all keys are listed.
    pub key: Option<OsString>,
    /// List a range that ends before this key.
    #[arg(conflicts_with = "prefix")]
    pub end: Option<OsString>,
    /// List the keys that start with KEY.
    #[arg(long, requires = "key")]
    pub prefix: bool,
    /// The most keys to list; 0 is no limit.
    #[arg(long, value_name = "COUNT", default_value_t = 0,
        value_parser = clap::value_parser!(i64).range(0..))]
    pub limit: i64,
    /// Read at this revision; 0 is the newest.
    #[arg(long, value_name = "REVISION", default_value_t = 0,
        value_parser = clap::value_parser!(i64).range(0..))]
    pub rev: i64,
    /// List keys without values.
    #[arg(long, conflicts_with = "count_only")]
    pub keys_only: bool,
    /// Print only the number of keys.
    #[arg(long)]
    pub count_only: bool,
    /// Read what the node itself has: faster, but perhaps not the newest.
    #[arg(long)]
    pub serializable: bool,
    /// Group and node.
    #[command(flatten)]
    pub keys: KeyArgs,
}

/// The arguments of `multiraft kv del`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  \
    multiraft kv del greeting            deletes one key\n  \
    multiraft kv del a c                 deletes the keys from a up to, not including, c\n  \
    multiraft kv del user/ --prefix      deletes the keys that start with user/")]
pub struct DelArgs {
    /// The key, or the first key of the range.
    pub key: OsString,
    /// Delete a range that ends before this key.
    #[arg(conflicts_with = "prefix")]
    pub end: Option<OsString>,
    /// Delete all keys that start with KEY.
    #[arg(long)]
    pub prefix: bool,
    /// Group and node.
    #[command(flatten)]
    pub keys: KeyArgs,
}

/// The arguments of `multiraft kv txn`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "If all comparisons hold, what --then says is done, else what --else says: at one revision, \
    with nothing of others in between. Each flag can be given more than once.\n\n\
    A comparison is value(KEY), version(KEY), create(KEY), mod(KEY) or lease(KEY), then =, !=, < or >, then \
    what to compare with. A key that is not there has version 0. What is done is put KEY VALUE, get KEY or \
    del KEY; VALUE is all that follows.\n\nExample:\n  \
    multiraft kv txn --if 'version(owner) = 0' --then 'put owner me' --else 'get owner'"
)]
pub struct TxnArgs {
    /// A comparison.
    #[arg(long = "if", value_name = "COMPARISON", value_parser = super::txn_verb::parse_compare)]
    pub compares: Vec<Compare>,
    /// What to do if all comparisons hold.
    #[arg(long = "then", value_name = "REQUEST", value_parser = super::txn_verb::parse_request)]
    pub success: Vec<RequestOp>,
    /// What to do otherwise.
    #[arg(long = "else", value_name = "REQUEST", value_parser = super::txn_verb::parse_request)]
    pub failure: Vec<RequestOp>,
    /// Group and node.
    #[command(flatten)]
    pub keys: KeyArgs,
}

/// The arguments of `multiraft kv watch`.
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "A line for each change: its revision, put or del, the key, and after a tab the value.\n\n\
    Examples:\n  \
    multiraft kv watch greeting\n  \
    multiraft kv watch user/ --prefix --rev 1    begins with what has happened before"
)]
pub struct KeyWatchArgs {
    /// The key, or the first one of a range; without it, all keys are watched.
    pub key: Option<OsString>,
    /// Watch a range that ends before this key.
    #[arg(conflicts_with = "prefix")]
    pub end: Option<OsString>,
    /// Watch the keys that start with KEY.
    #[arg(long, requires = "key")]
    pub prefix: bool,
    /// Begin with this revision; 0: with the next change.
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
    after_help = "What the keys were at REVISION and later can still be read, and watched from there on. The space \
    of the rest comes back a little later.\n\nExample:\n  multiraft kv compact 1000"
)]
pub struct KeyCompactArgs {
    /// The first revision that is kept; without it, the newest.
    #[arg(value_parser = clap::value_parser!(i64).range(1..))]
    pub revision: Option<i64>,
    /// Group and node.
    #[command(flatten)]
    pub keys: KeyArgs,
}
