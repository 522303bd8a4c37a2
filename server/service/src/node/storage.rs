//! Opens the Raft log, the key-value store and the snapshot files of a starting node.
//!
//! An *account* tracks the free space of one volume (file system). The log, the store and the snapshots share one account if they
//! are on the same volume.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use multiraft_engine::types::GroupId;
use multiraft_kv::KvMachine;
use multiraft_logdb::{Disk, LogDb, SnapshotDir, create_private_dir};

use super::NodeError;
use crate::config::Config;

/// Opens the log and the store. The log is opened first, because it holds the lock and the identity of the data directory.
pub(super) async fn open(
    disk: Arc<dyn Disk>,
    config: &Config,
    memory_bytes: u64,
) -> Result<(Arc<LogDb>, Arc<KvMachine>), NodeError> {
    let (log_dir, store_dir) = (config.log_dir(), config.data_dir.join("kv"));
    let options = config.log_options(log_dir.clone());
    let member = u64::from(config.node.get());
    tokio::task::spawn_blocking(move || {
        let log = LogDb::open_with(disk, options)?;
        create_private_dir(&store_dir)?;
        // A capacity of 0 indicates a custom `Disk`. Its account is never shared, because its files may be outside the log's directory.
        let is_shared =
            log.account().volume().capacity_bytes > 0 && is_same_file_system(&log_dir, &store_dir);
        let account = is_shared.then(|| Arc::clone(log.account()));
        let machine = KvMachine::open_within(&store_dir, member, memory_bytes, account);
        let machine = machine.map_err(|error| NodeError::Store(error.to_string()))?;
        // Opening the store may have replaced a damaged directory with a new one, which must be private too.
        create_private_dir(&store_dir)?;
        check_store_matches_log(&machine, &log)?;
        Ok((log, machine))
    })
    .await?
}

/// Opens the directory of snapshot files. `incarnation` is the random id of the data directory.
pub(super) async fn open_snapshots(
    config: &Config,
    incarnation: u64,
    machine: &Arc<KvMachine>,
) -> Result<Arc<SnapshotDir>, NodeError> {
    let [dir, store_dir] = ["snapshots", "kv"].map(|name| config.data_dir.join(name));
    let account = Arc::clone(machine.account());
    let machine = Arc::downgrade(machine);
    let state_bytes = move |group| {
        machine
            .upgrade()
            .map_or(0, |machine| machine.bytes_now(group))
    };
    let opened = tokio::task::spawn_blocking(move || {
        create_private_dir(&dir)?;
        if is_same_file_system(&dir, &store_dir) {
            SnapshotDir::open_beside_store(&dir, incarnation, account, state_bytes)
        } else {
            SnapshotDir::open_dir(&dir, incarnation)
        }
    });
    Ok(opened.await??)
}

fn is_same_file_system(one: &Path, other: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    device(one) == device(other)
}

/// Fails if the store has a group that the log does not know, because the log was lost or belongs to another node.
///
/// The node can neither use nor delete that group's state. A new group with that id would take over the keys, and would treat its own
/// first entries as already applied. A deletion might destroy the last copy of the data.
fn check_store_matches_log(machine: &KvMachine, log: &LogDb) -> Result<(), NodeError> {
    let groups = machine
        .groups()
        .map_err(|error| NodeError::Store(error.to_string()))?;
    let logged_groups: BTreeSet<GroupId> = log.groups().into_iter().collect();
    match groups
        .into_iter()
        .find(|group| !logged_groups.contains(group))
    {
        Some(group) => Err(NodeError::NoLog { group }),
        None => Ok(()),
    }
}
