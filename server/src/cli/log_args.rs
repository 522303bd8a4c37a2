//! The arguments of `multiraft log`, which inspects and repairs the Raft log of a stopped node.
//!
//! A *segment* is one file of the log. Damage to the log can destroy entries of some groups. The repair *quarantines* those groups:
//! this node stops taking part in them until it has rejoined them.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::{Args, Subcommand};

/// The arguments of `multiraft log`.
#[derive(Debug, Clone, Args)]
pub(crate) struct LogArgs {
    /// The subcommand.
    #[command(subcommand)]
    pub command: LogCommand,
}

/// The subcommands of `multiraft log`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum LogCommand {
    /// List the segments and groups of a log.
    #[command(after_long_help = "Example:\n  multiraft log inspect data/node-1")]
    Inspect(LogDirArgs),
    /// Verify every checksum of a log.
    ///
    /// The exit code is 1 if the log is damaged.
    #[command(after_long_help = "Example:\n  multiraft log verify data/node-1")]
    Verify(LogDirArgs),
    /// Quarantine the groups that lost data in a damaged log.
    ///
    /// The node can then start with its other groups.
    #[command(
        after_long_help = "Without --quarantine, the subcommand changes nothing. It lists the damage and the affected groups.\n\n\
        With --quarantine, it copies the damaged segments to a directory beside the log and deletes \
        nothing. The node stops taking part in the quarantined groups. After its next start, it gets each \
        group's state from the leader, and counts again when it has caught up. The \
        other members must form a quorum without it, so first check them with `multiraft group status`.\n\n\
        Examples:\n  \
        multiraft log repair data/node-3\n  \
        multiraft log repair data/node-3 --quarantine 7,12"
    )]
    Repair(RepairArgs),
    /// Print log entries, one per line.
    #[command(after_long_help = "Examples:\n  \
        multiraft log dump data/node-1\n  \
        multiraft log dump data/node-1 --group 7 --from 100 --to 120 --json")]
    Dump(LogDumpArgs),
}

/// The arguments of `multiraft log repair`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RepairArgs {
    /// The log and the output format.
    #[command(flatten)]
    pub log: LogDirArgs,
    /// The ids of the groups to quarantine, or `none`.
    ///
    /// The list must include all affected groups. If the report says that the damage may hide groups, the list can also include
    /// groups of which the log has no readable record.
    #[arg(long, value_name = "GROUP[,GROUP]", value_parser = parse_quarantine)]
    pub quarantine: Option<Quarantine>,
}

/// The ids of the groups that `log repair` quarantines. The node's replicas of these groups then wait for a leader's snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Quarantine(pub BTreeSet<u32>);

fn parse_quarantine(text: &str) -> Result<Quarantine, String> {
    if text == "none" {
        return Ok(Quarantine(BTreeSet::new()));
    }
    let group = |id: &str| match id.trim().parse::<u32>() {
        Ok(id) if id > 0 => Ok(id),
        Ok(_) | Err(_) => Err(format!(
            "{id:?} is no group: name them as in 7,12, or say none"
        )),
    };
    let groups: Result<BTreeSet<u32>, String> = text.split(',').map(group).collect();
    groups.map(Quarantine)
}

/// The arguments of `multiraft log dump`.
#[derive(Debug, Clone, Args)]
pub(crate) struct LogDumpArgs {
    /// The log and the output format.
    #[command(flatten)]
    pub log: LogDirArgs,
    /// The group whose entries are printed.
    ///
    /// The default is all groups.
    #[arg(long)]
    pub group: Option<u32>,
    /// The index of the first entry to print.
    ///
    /// The default is the group's first entry.
    #[arg(long, value_name = "INDEX", requires = "group")]
    pub from: Option<u64>,
    /// The index of the last entry to print.
    ///
    /// The default is the group's last entry.
    #[arg(long, value_name = "INDEX", requires = "group")]
    pub to: Option<u64>,
}

/// The log and the output format.
#[derive(Debug, Clone, Args)]
pub(crate) struct LogDirArgs {
    /// The data directory of a stopped node, or the log directory in it.
    pub dir: PathBuf,
    /// Output as JSON, one object per line.
    #[arg(long)]
    pub json: bool,
}
