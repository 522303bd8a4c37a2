//! Sets up the continuous backup of `multiraft dev`. A folder in its data directory serves as the bucket.
//!
//! The encryption key and a configuration file are stored beside that folder.

use std::path::Path;
use std::{fs, io};

use multiraft_server_backup::bucket::{Access, Location};
use multiraft_server_backup::keys;
use multiraft_server_service::config::BackupSettings;
use serde_json::json;

use crate::cli::Failure;

const FOLDER: &str = "backup";
const KEY: &str = "backup.key";
/// The name of the configuration file, which the `backup` subcommands accept as `--config`.
pub(super) const CONFIG: &str = "backup.toml";

/// Creates the key if it is missing, writes the configuration file, and returns the nodes' backup settings.
pub(super) fn prepare(data_dir: &Path) -> Result<BackupSettings, Failure> {
    let prepare = || {
        fs::create_dir_all(data_dir)?;
        let dir = data_dir.canonicalize()?;
        let (folder, key_file) = (dir.join(FOLDER), dir.join(KEY));
        if !key_file.exists() {
            keys::generate(&key_file)?;
        }
        // A quoted JSON string is also a valid TOML string.
        let (url, key) = (
            json!(format!("file://{}", folder.display())),
            json!(key_file.to_string_lossy()),
        );
        fs::write(
            dir.join(CONFIG),
            format!("backup-url = {url}\nbackup-key-file = {key}\n"),
        )?;
        Ok(BackupSettings::new(Access {
            location: Location::Directory(folder),
            key_file,
            allows_instance_credentials: false,
        }))
    };
    prepare().map_err(|source: io::Error| Failure::file(data_dir, source))
}

/// Deletes the backups of earlier runs. Other entries of the folder are kept.
pub(super) fn clear(data_dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(data_dir.join(FOLDER)).into_iter().flatten() {
        let entry = entry?;
        // Each cluster's backup is a folder that is named after a numeric id, and contains `records`.
        let is_id = entry.file_name().to_string_lossy().parse::<u64>().is_ok();
        if is_id && entry.path().join("records").is_dir() {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}
