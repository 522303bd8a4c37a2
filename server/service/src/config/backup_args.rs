//! The flags of the continuous backup, which uploads the groups to a bucket (S3 or a local folder).
//!
//! The flags that open the bucket are shared by `serve` and the commands that read a backup. In the help text, the cluster's
//! *directory* is the Raft group that stores a record of each node and each group.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Command};
use multiraft_server_backup::bucket::Access;
use multiraft_server_backup::retention::Keep;

use super::args::ServeArgs;
use super::spelling::parse_switch;
use super::values::parse_duration;
use super::{ConfigError, file};

const HEADING: &str = "Backup";
const DEFAULT_INTERVAL: &str = "20s";
const DEFAULT_KEEP: &str = "7d";
const MIN_INTERVAL: Duration = Duration::from_millis(100);

/// The settings of a node's backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupSettings {
    /// The bucket's location, and the file with its encryption keys.
    pub(crate) access: Access,
    pub(crate) interval: Duration,
    /// How long each point in time stays restorable.
    pub(crate) keep: Keep,
}

impl BackupSettings {
    /// Returns the default settings for this bucket.
    pub fn new(access: Access) -> Self {
        let [interval, keep] = [DEFAULT_INTERVAL, DEFAULT_KEEP]
            .map(|text| parse_duration(text).expect("the defaults are durations"));
        Self {
            access,
            interval,
            keep: Keep(keep),
        }
    }
}

/// The flags that open a bucket.
#[derive(Debug, Clone, Args)]
pub struct AccessArgs {
    /// The bucket of the continuous backup: `s3://BUCKET/PREFIX` or `file:///DIR`.
    ///
    /// All nodes need the same bucket, and a cluster with a directory. The `AWS_*` variables configure S3.
    #[arg(long = "backup-url", id = "backup_url", env = "MULTIRAFT_BACKUP_URL", value_name = "URL", help_heading = HEADING)]
    url: Option<String>,
    /// The keys of the bucket's objects, from `multiraft backup keygen`.
    ///
    /// The first key encrypts, and all keys decrypt.
    #[arg(long, env = "MULTIRAFT_BACKUP_KEY_FILE", value_name = "FILE", help_heading = HEADING)]
    backup_key_file: Option<PathBuf>,
    /// Ask the cloud's metadata service for the bucket's credentials, if the environment has none.
    #[arg(long, env = "MULTIRAFT_BACKUP_INSTANCE_CREDENTIALS", help_heading = HEADING)]
    backup_instance_credentials: bool,
}

impl AccessArgs {
    /// Reads the configuration file of `serve` at `path`, and uses its values for the flags that were not given.
    pub fn or_from(self, path: &Path) -> Result<Self, ConfigError> {
        let command = ServeArgs::augment_args(Command::new("multiraft serve"));
        let mut fields = file::read(path, &command.get_arguments().collect::<Vec<_>>())?;
        let mut field = |name: &str| fields.remove(name)?.pop();
        let credentials_switch =
            parse_switch(&field("backup-instance-credentials").unwrap_or_default());
        let is_enabled_in_file = credentials_switch.map_err(|problem| {
            ConfigError::Flags(format!("backup-instance-credentials: {problem}"))
        })?;
        Ok(Self {
            url: self.url.or(field("backup-url")),
            backup_key_file: self
                .backup_key_file
                .or(field("backup-key-file").map(Into::into)),
            backup_instance_credentials: self.backup_instance_credentials || is_enabled_in_file,
        })
    }

    /// Returns the location and the key file of the bucket, or `None` if no bucket is configured.
    pub fn access(self) -> Result<Option<Access>, ConfigError> {
        let flag_error = |problem: &str| ConfigError::Flags(problem.to_owned());
        match (self.url.filter(|url| !url.is_empty()), self.backup_key_file) {
            (None, None) => Ok(None),
            (None, Some(_)) => Err(flag_error("--backup-key-file needs --backup-url")),
            (Some(_), None) => Err(flag_error(
                "--backup-url needs --backup-key-file: `multiraft backup keygen` makes one",
            )),
            (Some(url), Some(key_file)) => Ok(Some(Access {
                location: url
                    .parse()
                    .map_err(|problem| flag_error(&format!("--backup-url: {problem}")))?,
                key_file,
                allows_instance_credentials: self.backup_instance_credentials,
            })),
        }
    }
}

#[derive(Debug, Clone, Args)]
pub(super) struct BackupArgs {
    #[command(flatten)]
    access: AccessArgs,
    /// The time between two uploads of a group that changes.
    #[arg(long, env = "MULTIRAFT_BACKUP_INTERVAL", value_name = "TIME", value_parser = parse_duration,
        default_value = DEFAULT_INTERVAL,
        help_heading = HEADING)]
    backup_interval: Duration,
    /// The time for which each point can be restored.
    ///
    /// Give all nodes the same time, because each one deletes the old objects of the groups that it leads.
    #[arg(long, env = "MULTIRAFT_BACKUP_KEEP", value_name = "TIME", value_parser = parse_duration, default_value = DEFAULT_KEEP,
        help_heading = HEADING)]
    backup_keep: Duration,
}

impl BackupArgs {
    /// Validates the flags and returns the settings, or `None` if no bucket is configured.
    pub fn settings(self) -> Result<Option<BackupSettings>, ConfigError> {
        let (interval, keep) = (self.backup_interval, Keep(self.backup_keep));
        if !(MIN_INTERVAL..=keep.0).contains(&interval) {
            return Err(ConfigError::Flags(format!(
                "--backup-interval must be between {MIN_INTERVAL:?} and --backup-keep"
            )));
        }
        Ok(self.access.access()?.map(|access| BackupSettings {
            access,
            interval,
            keep,
        }))
    }
}
