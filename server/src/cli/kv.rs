//! Declares the subcommands of `multiraft kv`, which read, write and watch the keys of a group.

pub(super) mod kv_args;
pub(super) mod kv_commands;
mod quoting;
mod txn;
mod txn_syntax;

use clap::Subcommand;

use super::{DelArgs, Failure, GetArgs, KeyCompactArgs, KeyWatchArgs, PutArgs, TxnArgs};

/// The subcommands of `multiraft kv`.
#[derive(Debug, Subcommand)]
pub(crate) enum KvCommand {
    /// Set the value of a key.
    Put(PutArgs),
    /// Print the value of a key, or list keys with their values.
    Get(GetArgs),
    /// Delete a key or a range of keys.
    #[command(alias = "delete")]
    Del(DelArgs),
    /// Run an atomic transaction with comparisons.
    Txn(TxnArgs),
    /// Print each change of a key or a range until Ctrl-C.
    Watch(KeyWatchArgs),
    /// Discard the history of all keys before a revision.
    #[command(alias = "compaction")]
    Compact(KeyCompactArgs),
}

impl KvCommand {
    pub(crate) async fn run(self) -> Result<(), Failure> {
        match self {
            Self::Put(args) => kv_commands::put(args).await,
            Self::Get(args) => kv_commands::get(args).await,
            Self::Del(args) => kv_commands::del(args).await,
            Self::Txn(args) => txn::txn(args).await,
            Self::Watch(args) => kv_commands::watch(args).await,
            Self::Compact(args) => kv_commands::compact(args).await,
        }
    }
}
