//! Exports a replica that may hold the last copy of a write, before the node deletes it. Background tasks of the node's `Agent`
//! run the exports, and delete the expired files.
//!
//! An *outcast* is a replica that a quorum recovery (a forced recovery from a lost quorum) has excluded from its group. Other replicas
//! are exported too, for example if their log has diverged from a peer's. The files are in `DATA_DIR/outcasts`.
//!
//! | File | Replica | Deleted |
//! |---|---|---|
//! | `GROUP-MILLISECONDS.db` | An outcast on a node that is registered in a cluster | After a day of this process's uptime |
//! | `GROUP-MILLISECONDS-kept.db` | Any other replica | By an operator |
//!
//! Both kinds of file are also deleted when their group is purged, that is, deleted permanently.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use multiraft_engine::raft::membership::MemberRole;
use multiraft_engine::space::Priority;
use multiraft_engine::state_machine::{StateMachine, Withdrawal};
use multiraft_engine::types::{GroupId, Index};
use multiraft_server_cluster::internal::recovery::is_export_kept;
use tokio::task::spawn_blocking;
use tonic::codegen::StdError;

use super::Agent;
use crate::groups::snapshot_file;

/// The time between two searches for expired files.
const EXPIRY_PERIOD: Duration = Duration::from_secs(60);
/// The time between two searches for replicas to export.
const EXPORT_PERIOD: Duration = Duration::from_millis(500);
/// The file name suffix of an export that never expires.
const KEPT_SUFFIX: &str = "-kept.db";

/// The time at which this process first saw each export. A file's timestamp is not used, because the wall clock may be wrong.
type FirstSeen = BTreeMap<PathBuf, Instant>;

impl Agent {
    fn export_dir(&self) -> PathBuf {
        Path::new(&self.node.about.data_dir).join("outcasts")
    }

    /// Exports a replica. Returns when its data, if it has any, is durable in a file.
    pub(super) async fn export_replica(&self, group: GroupId) -> Result<(), StdError> {
        let (_guard, host) = (self.exporting.lock().await, &self.node.host);
        let status = host.status(&[group]).await.pop().ok_or("no replica")?;
        // A witness stores no data.
        if status.member_role == Some(MemberRole::Witness) {
            return Ok(());
        }
        let (machine, dir) = (Arc::clone(host.machine()), self.export_dir());
        // Only an outcast's export expires, and only if its log has not diverged from a peer's (`Withdrawal::Conflict`).
        let expires = host.supervision().is_outcast(group)
            && status.failure != Some(Withdrawal::Conflict.into());
        let (suffix, until) = if expires {
            (".db", "for a day")
        } else {
            (KEPT_SUFFIX, "until an operator deletes it")
        };
        let millis = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let path = dir.join(format!("{group}-{millis}{suffix}"));
        let export = move || {
            // An empty replica needs no file.
            if status.last == Index::ZERO && StateMachine::applied(&*machine, group)? == Index::ZERO
            {
                return Ok(());
            }
            // The file has etcd's snapshot format, which takes up to twice the size of the group's data.
            let bytes = 2 * machine.bytes_now(group) + 1;
            let Ok(_reserved_space) = machine.account().claim(Priority::Optional, bytes) else {
                // The disk lacks free space. The operator can export the data with the command `store salvage` instead. That command
                // reads only the store's files, so the group's in-memory changes are flushed to them.
                StateMachine::flush_group(&*machine, group)?;
                return Err("the disk has no room for the export".into());
            };
            // The callback tells the backup whether to continue.
            let backup = machine.backup(group, status.commit, &|| true)?;
            fs::create_dir_all(&dir)?;
            // Syncing the parent makes the new folder durable.
            File::open(dir.join(".."))?.sync_all()?;
            snapshot_file::write(&path, |mut out| backup.write_to(&mut out))?;
            tracing::warn!(%group, ?path, "the export of an outcast is kept {until}");
            Ok(())
        };
        spawn_blocking(export).await?
    }

    /// Exports the replicas that the engine has stopped for an export. Never returns.
    ///
    /// After the export, the engine deletes such a replica or lets it follow its group again. It does neither while the export fails.
    pub(super) async fn export_stopped_replicas(self: Arc<Self>) {
        let host = &self.node.host;
        // `just_exported` has the replicas that were exported in the previous pass. `warned` has those whose failure was already logged.
        let (mut just_exported, mut warned) = (BTreeSet::new(), BTreeSet::new());
        loop {
            let pending = host.supervision().pending_exports();
            just_exported.retain(|group| pending.binary_search(group).is_ok());
            warned.retain(|group| pending.binary_search(group).is_ok());
            // The pause also gives the replicas time to apply their last entries.
            tokio::time::sleep(EXPORT_PERIOD).await;
            for group in pending {
                if just_exported.remove(&group) {
                    continue; // the replica stays pending until the engine's next tick, and needs no second export
                }
                match self.export_replica(group).await {
                    Ok(()) => {
                        just_exported.insert(group);
                        host.discard_exported(group);
                    }
                    Err(error) if warned.insert(group) => {
                        tracing::warn!(%group, error, "a replica is not discarded, because its export has failed");
                    }
                    // The failure of this group was logged before.
                    Err(_) => {}
                }
            }
        }
    }

    /// Deletes expired files periodically. Never returns.
    pub(super) async fn expire_exports(self: Arc<Self>) {
        let mut first_seen = FirstSeen::new();
        loop {
            let (agent, previously_seen) = (Arc::clone(&self), first_seen.clone());
            match spawn_blocking(move || agent.delete_expired(&previously_seen)).await {
                Ok(Ok(remaining)) => first_seen = remaining,
                Ok(Err(error)) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::warn!(%error, "expired exports of replicas could not be deleted");
                }
                // The folder does not exist yet, or the task was aborted. The next pass tries again.
                Ok(Err(_)) | Err(_) => {}
            }
            tokio::time::sleep(EXPIRY_PERIOD).await;
        }
    }

    /// Deletes the files that have expired. Returns the others, each with the time at which it was first seen.
    fn delete_expired(&self, previously_seen: &FirstSeen) -> io::Result<FirstSeen> {
        let mut remaining = FirstSeen::new();
        for file in fs::read_dir(self.export_dir())? {
            let file = file?;
            let (path, name) = (
                file.path(),
                file.file_name().into_string().unwrap_or_default(),
            );
            let since = previously_seen
                .get(&path)
                .copied()
                .unwrap_or_else(Instant::now);
            // A file that never expires gets the age zero, so that only a purge of its group deletes it.
            let age = if name.ends_with(KEPT_SUFFIX) {
                Duration::ZERO
            } else {
                since.elapsed()
            };
            let group = name.split_once('-').and_then(|(id, _)| id.parse().ok());
            // `is_export_kept` is false after a day, or if the cluster's records show that the group is purged.
            if is_export_kept(&self.records().read(), group.unwrap_or(0), age) {
                remaining.insert(path, since);
            } else {
                fs::remove_file(path)?;
            }
        }
        Ok(remaining)
    }
}
