//! The arguments of `log`.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::{Args, Subcommand};

/// The arguments of `multiraft log`.
#[derive(Debug, Clone, Args)]
pub struct LogArgs {
    /// What to do with the log.
    #[command(subcommand)]
    pub command: LogCommand,
}

/// What can be done with the log of a stopped node.
#[derive(Debug, Clone, Subcommand)]
pub enum LogCommand {
    /// Lists the segments of a log and the groups in it.
    #[command(after_help = "Example:\n  multiraft log inspect data/node-1")]
    Inspect(LogDirArgs),
    /// Checks every checksum of a log. The exit code is 1 if anything is damaged.
    #[command(after_help = "Example:\n  multiraft log verify data/node-1")]
    Verify(LogDirArgs),
    /// Gives up the groups that a damaged log has lost something of, so that the node starts with the
    /// others.
    #[command(
        after_help = "Without --quarantine nothing is changed: it shows what is damaged and which \
        groups are hurt. With it the damaged segments are copied to a directory beside the log, nothing is \
        deleted, and the node takes no part in these groups from then on. When it runs again it asks their \
        other members to go on without it, and joins them anew, as an observer until it has caught up. They \
        must be a majority without it: look at `multiraft group status` of the others first.\n\n\
        Examples:\n  \
        multiraft log repair data/node-3\n  \
        multiraft log repair data/node-3 --quarantine 7,12"
    )]
    Repair(RepairArgs),
    /// Prints entries, one on each line.
    #[command(after_help = "Examples:\n  \
        multiraft log dump data/node-1\n  \
        multiraft log dump data/node-1 --group 7 --from 100 --to 120 --json")]
    Dump(LogDumpArgs),
}

/// The arguments of `multiraft log repair`.
#[derive(Debug, Clone, Args)]
pub struct RepairArgs {
    /// The log and the form of the output.
    #[command(flatten)]
    pub log: LogDirArgs,
    /// The ids of the groups to quarantine: all affected groups, or `none`. Also groups that the log
    /// does not know any more, if it says that it may hide some.
    #[arg(long, value_name = "GROUP[,GROUP]", value_parser = parse_quarantine)]
    pub quarantine: Option<Quarantine>,
}

/// The groups that an operator gives up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quarantine(pub BTreeSet<u32>);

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

/// The entries to print.
#[derive(Debug, Clone, Args)]
pub struct LogDumpArgs {
    /// Where they are.
    #[command(flatten)]
    pub log: LogDirArgs,
    /// The group whose entries are printed. Without it: all groups.
    #[arg(long)]
    pub group: Option<u32>,
    /// The first entry to print. The default is the group's first.
    #[arg(long, value_name = "INDEX", requires = "group")]
    pub from: Option<u64>,
    /// The last entry to print. The default is the group's last.
    #[arg(long, value_name = "INDEX", requires = "group")]
    pub to: Option<u64>,
}

/// The log to look into.
#[derive(Debug, Clone, Args)]
pub struct LogDirArgs {
    /// The data directory of a node that is not running, or the log in it.
    pub dir: PathBuf,
    /// Print JSON, one object on each line.
    #[arg(long)]
    pub json: bool,
}
