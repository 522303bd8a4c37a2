//! Declares the subcommands of `multiraft kv`, which read, write and watch the keys of a group.

pub(super) mod kv_args;
pub(super) mod kv_verbs;
mod quoting;
mod txn_syntax;
mod txn_verb;

use clap::Subcommand;

use super::{DelArgs, Failure, GetArgs, KeyCompactArgs, KeyWatchArgs, PutArgs, TxnArgs};

/// The subcommands of `multiraft kv`.
#[derive(Debug, Subcommand)]
pub enum KvCommand {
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
            Self::Put(args) => kv_verbs::put(args).await,
            Self::Get(args) => kv_verbs::get(args).await,
            Self::Del(args) => kv_verbs::del(args).await,
            Self::Txn(args) => txn_verb::txn(args).await,
            Self::Watch(args) => kv_verbs::watch(args).await,
            Self::Compact(args) => kv_verbs::compact(args).await,
        }
    }
}
