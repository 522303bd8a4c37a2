//! The flags that the `backup` and `restore` subcommands share. They select a backup bucket, and a time or a revision to read from it.
//!
//! A bucket can hold the backups of several clusters. Each cluster is identified by the random id of its directory (its metadata
//! group).

use std::path::PathBuf;

use clap::Args;
use multiraft_server_backup::plan::Point;
use multiraft_server_backup::procedures::source::Location;
use multiraft_server_backup::time::Time;
use multiraft_server_service::config::AccessArgs;
use multiraft_server_service::config::values::parse_period;

use crate::cli::{Failure, print_note};

#[derive(Debug, Clone, Args)]
pub(super) struct BucketArgs {
    #[command(flatten)]
    access: AccessArgs,
    /// A configuration file with the bucket's settings, such as that of a node.
    #[arg(
        long,
        env = "MULTIRAFT_CONFIG",
        value_name = "FILE",
        help_heading = "Backup"
    )]
    config: Option<PathBuf>,
    /// The directory id of the cluster to read, if the bucket has several.
    #[arg(long, value_name = "ID", help_heading = "Backup")]
    directory: Option<u64>,
}

impl BucketArgs {
    /// Returns where the backup is stored. The flags take precedence over the configuration file.
    pub fn location(&self) -> Result<Location, Failure> {
        let flags = match &self.config {
            Some(path) => self.access.clone().or_from(path)?,
            None => self.access.clone(),
        };
        let access = flags.access()?.ok_or_else(|| Failure::Usage {
            message: "name the bucket with --backup-url and --backup-key-file, or with --config"
                .to_owned(),
        })?;
        Ok(Location {
            access,
            directory: self.directory,
            // The command fails if the backup of the directory's records (its entries for nodes and groups) is unreadable.
            needs_records: true,
            note: print_note,
        })
    }
}

#[derive(Debug, Clone, Copy, Args)]
pub(super) struct PointArgs {
    /// The time whose state is read: RFC 3339, as in 2026-12-01T10:00:00Z, or an age, as in 15m.
    ///
    /// The default is the newest state in the backup.
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "revision")]
    at: Option<Time>,
    /// The revision whose state is read.
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    /// The timeline of that revision, after a quorum recovery or a rollback of volumes.
    ///
    /// A quorum recovery or a rollback starts a new timeline, which can repeat revisions. The default is the newest timeline that
    /// has the revision.
    #[arg(long, value_name = "NUMBER", requires = "revision")]
    timeline: Option<u64>,
}

impl PointArgs {
    /// Returns the selected point, and the timeline (the branch of the group's history) if one is given.
    pub fn point(self) -> (Point, Option<u64>) {
        let point = (self.at.map(Point::At)).or(self.revision.map(Point::Revision));
        (point.unwrap_or(Point::Newest), self.timeline)
    }
}

/// Parses a timestamp, or an age such as `15m` or `15m ago`. A time in the future is rejected.
pub(super) fn parse_time(text: &str) -> Result<Time, String> {
    let (now, age) = (Time::now(), text.trim().trim_end_matches("ago"));
    let time = match parse_period(age) {
        Ok(duration) if age.starts_with(|c: char| c.is_ascii_digit()) => now.minus(duration),
        Ok(_) | Err(_) => text.parse()?,
    };
    if time > now {
        return Err(format!(
            "{time} is in the future: this machine's clock shows {now}"
        ));
    }
    Ok(time)
}
