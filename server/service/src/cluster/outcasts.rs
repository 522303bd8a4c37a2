//! The exports of replicas that a recovery has cast out: `outcasts/GROUP-MILLISECONDS.db` in the data directory.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use multiraft_engine::raft::membership::MemberRole;
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::types::GroupId;
use multiraft_server_cluster::internal::recovery::is_export_kept;
use tokio::task::spawn_blocking;
use tonic::codegen::StdError;

use super::Agent;
use crate::groups::snapshot_file;

const EXPIRY_PERIOD: Duration = Duration::from_secs(60);

impl Agent {
    fn exports(&self) -> PathBuf {
        Path::new(&self.node.about.data_dir).join("outcasts")
    }

    /// Returns when the replica's data, if it has any, is durable in a file.
    pub(super) async fn export_outcast(&self, group: GroupId) -> Result<(), StdError> {
        let (_turn, host) = (self.exporting.lock().await, &self.node.host);
        let status = host.status(&[group]).await.pop().ok_or("no replica")?;
        if status.is_joining || status.member_role == Some(MemberRole::Witness) {
            return Ok(());
        }
        let (machine, dir) = (Arc::clone(host.machine()), self.exports());
        let path = dir.join(format!("{group}-{}.db", UNIX_EPOCH.elapsed()?.as_millis()));
        let export = move || {
            if machine.room_to_grow() <= 2 * machine.bytes_now(group) {
                // `store salvage` reads only the last checkpoint.
                StateMachine::flush_group(&*machine, group)?;
                return Err("the disk has no room for the export".into());
            }
            let backup = machine.backup(group, status.commit, &|| true)?;
            fs::create_dir_all(&dir)?;
            File::open(dir.join(".."))?.sync_all()?;
            snapshot_file::write(&path, |mut out| backup.write_to(&mut out))?;
            tracing::warn!(%group, ?path, "the export of an outcast is kept for a day");
            Ok(())
        };
        spawn_blocking(export).await?
    }

    pub(super) async fn expire_exports(self: Arc<Self>) {
        loop {
            let agent = Arc::clone(&self);
            if let Ok(Err(error)) = spawn_blocking(move || agent.delete_expired()).await
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(%error, "the exports of outcasts are not deleted");
            }
            tokio::time::sleep(EXPIRY_PERIOD).await;
        }
    }

    fn delete_expired(&self) -> io::Result<()> {
        for file in fs::read_dir(self.exports())? {
            let file = file?;
            let age = file.metadata()?.modified()?.elapsed().unwrap_or_default();
            let name = file.file_name().into_string().unwrap_or_default();
            let group = name.split_once('-').and_then(|(id, _)| id.parse().ok());
            if !is_export_kept(&self.records().read(), group.unwrap_or(0), age) {
                fs::remove_file(file.path())?;
            }
        }
        Ok(())
    }
}
