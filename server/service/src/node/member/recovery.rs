//! Implements etcd's two disaster recovery procedures for a node that runs as an etcd member.
//!
//! Either all members start from one restored database, or one member continues alone (`--force-new-cluster`).

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use multiraft_engine::error::RecoverError;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::raft::recovery::RecoveryRefusal;
use multiraft_engine::snapshot::{SnapshotOut, SnapshotView};
use multiraft_kv::auth::BLANK_TOKEN_KEY;
use multiraft_kv::backup::{self, BEGINNING};
use sha2::{Digest, Sha256};
use tonic::Status;

use crate::config::EtcdMember;
use crate::groups::{Backend, convert, snapshot_file};
use crate::node::Node;

const RETRY_PERIOD: Duration = Duration::from_millis(50);

/// An etcd database file, as the initial state of a group.
struct Database(PathBuf);

impl SnapshotView for Database {
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()> {
        let file = File::open(&self.0)?;
        // `etcdutl` removes the hash. A snapshot file that was copied into place still has it.
        let bytes = snapshot_file::verify(&file)?;
        // All members must start with the same state. The key that signs auth tokens is therefore a placeholder, which a log entry
        // replaces later.
        backup::restore((file, bytes), BLANK_TOKEN_KEY, out).map(drop)
    }
}

/// A snapshot writer that only computes the hash of its input.
#[derive(Default)]
struct HashingWriter(Sha256);

impl Write for HashingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotOut for HashingWriter {
    fn begin_file(&mut self, name: &str) -> io::Result<()> {
        self.write_all(name.as_bytes())
    }
}

/// Verifies a whole etcd database, and returns the hash of the state with which a group would begin. The call blocks.
pub fn restored_digest(database: &Path) -> io::Result<[u8; 32]> {
    let mut out = HashingWriter::default();
    Database(database.to_owned()).write_to(&mut out)?;
    Ok(out.0.finalize().into())
}

impl Node {
    /// Starts the group from an etcd database, with this node as one of its initial members.
    pub(super) async fn restore(
        &self,
        members: Membership,
        database: PathBuf,
    ) -> Result<(), Status> {
        // `founding` records in the membership which encoding of log entries this node uses.
        // `BEGINNING` is the index and term of the first snapshot.
        let (members, state) = (convert::founding(members), Box::new(Database(database)));
        let imported =
            self.parts
                .host
                .import_as_founder(EtcdMember::GROUP, members, BEGINNING, state);
        imported
            .await
            .map_err(|error| convert::import_status(&error))
    }

    /// Makes this node the group's only member, and then allows connections to peers.
    ///
    /// The node must have started without connections to its peers, because the old cluster may still have a leader. That leader
    /// would prevent the recovery. Or this node, if it runs on a copy of a member's data, would depose that leader.
    pub async fn force_new_cluster(&self) -> Result<(), Status> {
        let (host, group, own) = (&self.parts.host, EtcdMember::GROUP, self.parts.about.node);
        let mut has_started_recovery = false;
        let replica_status = async || {
            let found = host.status(&[group]).await.pop();
            found
                .ok_or_else(|| Status::failed_precondition("this member has no data to go on with"))
        };
        // The recovery makes this node the only voter. Once the node leads, each iteration removes one other member, until none is left.
        loop {
            let status = replica_status().await?;
            if let Some(failure) = status.failure {
                return Err(Status::failed_precondition(format!(
                    "this member's data is unusable: {failure}"
                )));
            }
            // A successful read index (`read_barrier`) confirms that this node leads the group.
            if status.leader == Some(own)
                && self.parts.gate.backend().read_barrier(group).await.is_ok()
            {
                // The node may lead without a recovery, if it was the only voter. Learners can then remain.
                let members = replica_status().await?.membership.members;
                match members.into_keys().find(|node| *node != own) {
                    Some(other) => drop(self.operations.remove(group, other).await?),
                    None => break,
                }
            } else if !has_started_recovery {
                // `seen` is a fingerprint of the replica's state. The recovery is refused if that state has changed since.
                match host
                    .recover(group, BTreeSet::from([own]), status.seen)
                    .await
                {
                    Ok(()) => has_started_recovery = true,
                    // These refusals are temporary or show that no recovery is needed, so the loop checks again.
                    Err(RecoverError::Refused(
                        RecoveryRefusal::HasLeader(_)
                        | RecoveryRefusal::HasQuorum
                        | RecoveryRefusal::Changing
                        | RecoveryRefusal::Changed,
                    )) => {}
                    Err(error) => return Err(convert::recover_status(&error)),
                }
            }
            tokio::time::sleep(RETRY_PERIOD).await;
        }
        self.parts.transport.end_isolation();
        Ok(())
    }
}
