//! Manages the data directory of `multiraft etcd`, a node that replaces an etcd member.
//!
//! ```text
//! fixtures/                        self-signed certificates
//! member/log, kv, snapshots, …     the node's own data directory
//!        restored/snap, wal        the output of `etcdutl snapshot restore`
//!        snap/db, wal/             placeholders for etcd's files
//!        removed-*/                the old files of a member that was removed and added again
//! ```
//! Start scripts that were written for etcd look for etcd's files to see whether a member has data. The placeholders satisfy those
//! scripts, and etcd itself cannot open them.
//!
//! A stored directory can have another layout, which [`migrate`] converts at the start.
//!
//! Each change of the layout is a series of durable renames. If the process is killed, the next start completes the series.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use multiraft_kv::backup;

use super::migrate;
use super::wal::{self, Members};

/// The name of the placeholder file in `member/wal`.
pub(super) const WAL_PLACEHOLDER_NAME: &str = "multiraft.wal";
/// The content of that placeholder file.
const WAL_PLACEHOLDER_TEXT: &str =
    "This directory has the data of multiraft, which etcd cannot read.\n";
/// The node's files, in the order in which they are moved. The Raft log is last, so a log at its former path shows that a move is
/// unfinished.
pub(super) const NODE_FILES: [&str; 4] = ["client-addresses", "snapshots", "kv", "log"];
/// The folder in `member` to which the output of a restore is moved.
const RESTORED: &str = "restored";
/// The path of etcd's database, relative to `member`.
const DATABASE: &str = "snap/db";
/// The size of the placeholder for etcd's database. etcd reads two pages, and then rejects the file as invalid.
const DATABASE_PLACEHOLDER_BYTES: usize = 8 << 10;

/// The directory that etcd's `--data-dir` names.
#[derive(Debug)]
pub(super) struct DataDir {
    pub root: PathBuf,
    /// The value of `--wal-dir`, where a restore may have written its write-ahead log.
    wal_dir: Option<PathBuf>,
}

/// The result of `etcdutl snapshot restore`.
#[derive(Debug)]
pub(super) struct Restored {
    pub database: PathBuf,
    /// The members that the restore recorded. `None` if only the database exists, in which case the flags name the members.
    pub members: Option<Members>,
}

/// Whether `dir` contains a node's Raft log.
pub(super) fn has_raft_log(dir: &Path) -> io::Result<bool> {
    match dir.join("log/IDENTITY").try_exists() {
        Err(error) if error.kind() == ErrorKind::NotADirectory => Ok(false),
        result => result,
    }
}

/// Whether the path is the placeholder that stands in for etcd's database.
fn is_database_placeholder(path: &Path) -> bool {
    path.is_file()
        && File::open(path)
            .and_then(backup::is_placeholder)
            .unwrap_or(false)
}

/// Whether the path is a real etcd database. An unreadable file counts as one, so that it is never replaced.
fn is_real_database(path: &Path) -> bool {
    path.is_file() && !is_database_placeholder(path)
}

/// Returns the node's data directory: `dir/member` if `dir` is an etcd member's `--data-dir`, and otherwise `dir` itself.
pub(crate) fn node_dir(dir: &Path) -> PathBuf {
    let member = dir.join("member");
    match (has_raft_log(dir), has_raft_log(&member)) {
        (Ok(false), Ok(true)) => member,
        _ => dir.to_owned(),
    }
}

pub(super) fn create(dir: &Path) -> io::Result<()> {
    multiraft_logdb::create_private_dir(dir).map_err(io::Error::other)
}

/// Moves a directory entry, and syncs both directories. A missing entry is not an error, because it may have been moved already.
pub(super) fn move_entry(name: &str, from: &Path, to: &Path) -> io::Result<()> {
    if from.join(name).try_exists()? {
        let moved = fs::rename(from.join(name), to.join(name));
        moved.map_err(|error| {
            io::Error::other(format!(
                "{name} cannot be moved into {}: {error}",
                to.display()
            ))
        })?;
    }
    [to, from]
        .into_iter()
        .try_for_each(|dir| File::open(dir)?.sync_all())
}

impl DataDir {
    pub fn new(root: PathBuf, wal_dir: Option<PathBuf>) -> Self {
        Self { root, wal_dir }
    }

    /// Returns the path of the folder `member`.
    pub fn member(&self) -> PathBuf {
        self.root.join("member")
    }

    /// Returns the folder for self-signed certificates, which etcd calls `fixtures`.
    pub fn fixtures(&self) -> PathBuf {
        self.root.join("fixtures")
    }

    /// Migrates the layout if necessary, and rejects an ambiguous one. Returns the node's data directory.
    pub fn prepare(&self) -> io::Result<PathBuf> {
        let member = self.member();
        let has_flat_layout = migrate::has_flat_layout(self)?;
        let has_node_data = has_flat_layout || has_raft_log(&member)?;
        if has_node_data
            && (is_real_database(&member.join(DATABASE))
                || !wal::files(&member.join("wal"))?.is_empty())
        {
            return Err(io::Error::other(
                "both etcd and multiraft have used it: move member/snap and member/wal away to go on with multiraft's data, or \
                restore into an empty directory",
            ));
        }
        migrate::check_database_directory(&member.join(DATABASE))?;
        // A script has mistaken the placeholder for etcd's database, saved it as a backup, and restored it here. If the member
        // started, it would serve an empty store.
        if !has_node_data && is_database_placeholder(&member.join(DATABASE)) {
            return Err(io::Error::other(format!(
                "member/snap/db: {}; delete the file to start without data",
                backup::PLACEHOLDER
            )));
        }
        if has_flat_layout {
            return migrate::move_node_files(self);
        }
        migrate::remove_member_file(&member)?;
        Ok(member)
    }

    /// Returns the restored snapshot from which a new member starts, if there is one. Fails if etcd has run on this directory.
    pub fn restored(&self) -> io::Result<Option<Restored>> {
        // An interrupted start may have moved the files already.
        let search_dirs = [self.member(), self.member().join(RESTORED)];
        let database = search_dirs
            .iter()
            .map(|dir| dir.join(DATABASE))
            .find(|file| is_real_database(file));
        // etcd's write-ahead log is taken from the first directory that has one. `--wal-dir` counts only if there is a database.
        let mut wal_files = Vec::new();
        let separate_wal_dir = self.wal_dir.clone().filter(|_| database.is_some());
        for dir in search_dirs
            .iter()
            .map(|dir| dir.join("wal"))
            .chain(separate_wal_dir)
        {
            if wal_files.is_empty() {
                wal_files = wal::files(&dir)?;
            }
        }
        let members = wal::restored_members(&wal_files)
            .map_err(|error| io::Error::other(format!("etcd's log is damaged: {error}")))?;
        // A restore leaves a database, and a log that has only the members. Any other log was written by a running etcd.
        if !wal_files.is_empty() && (members.is_none() || database.is_none()) {
            return Err(io::Error::other(
                "an etcd has run on this directory, which stays as it is. To move its data, run `etcdctl snapshot save FILE` against \
                that etcd. Then run `etcdutl snapshot restore FILE` for each member, or `multiraft etcd --import FILE`, with a new \
                --data-dir",
            ));
        }
        Ok(database.map(|database| Restored { database, members }))
    }

    /// Moves the restored files from etcd's paths into `member/restored`, and returns the database's new path.
    ///
    /// At their former paths, etcd could start on them, or a script could save the stale `member/snap/db` as a current backup.
    pub fn move_restored_files(&self) -> io::Result<PathBuf> {
        let (member, restored_dir) = (self.member(), self.member().join(RESTORED));
        if is_real_database(&member.join(DATABASE)) {
            create(&restored_dir)?;
            ["wal", "snap"]
                .iter()
                .try_for_each(|name| move_entry(name, &member, &restored_dir))?;
        }
        Ok(restored_dir.join(DATABASE))
    }

    /// Writes placeholders at the paths of etcd's database and write-ahead log.
    ///
    /// Without them, etcd would start here with an empty cluster, and a start script would consider the member lost and replace
    /// it.
    pub fn write_placeholders(&self) -> io::Result<()> {
        let (member, wal_placeholder) = (
            self.member(),
            self.member().join("wal").join(WAL_PLACEHOLDER_NAME),
        );
        migrate::remove_member_file(&member)?;
        create(&member.join("wal"))?;
        if !wal_placeholder.exists() {
            fs::write(wal_placeholder, WAL_PLACEHOLDER_TEXT)?;
        }
        let (snap, database) = (member.join("snap"), member.join(DATABASE));
        if database.is_file() {
            return Ok(());
        }
        create(&snap)?;
        // The file is written beside `snap` and then moved into it, so that a crash leaves no partial placeholder.
        let mut file = File::create(member.join("db"))?;
        // The placeholder text is padded with newlines to `DATABASE_PLACEHOLDER_BYTES`.
        file.write_all(
            format!("{:\n<DATABASE_PLACEHOLDER_BYTES$}", backup::PLACEHOLDER).as_bytes(),
        )?;
        file.sync_all()?;
        migrate::remove_database_directory(&database)?;
        move_entry("db", &member, &snap)
    }

    /// Removes the placeholder of the database, so that start scripts see that the member has no data.
    pub fn remove_database_placeholder(&self) -> io::Result<()> {
        let database = self.member().join(DATABASE);
        if is_database_placeholder(&database) {
            fs::remove_file(database)?;
            File::open(self.member().join("snap"))?.sync_all()?;
        }
        Ok(())
    }

    /// Moves the files of a stopped node, whose replica was removed, into a new folder `removed-*`, and returns that folder.
    ///
    /// Nothing is deleted, because the node's folders may contain files of other programs.
    pub fn set_aside(&self, node_dir: &Path) -> io::Result<PathBuf> {
        let removed_dir = tempfile::TempDir::with_prefix_in("removed-", self.member())?.keep();
        move_entry(RESTORED, &self.member(), &removed_dir)?;
        NODE_FILES
            .iter()
            .try_for_each(|name| move_entry(name, node_dir, &removed_dir))?;
        Ok(removed_dir)
    }
}
