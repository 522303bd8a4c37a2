//! Exports a Raft group's data from a node to a local file in etcd's snapshot format. This module is not part of the public API.

use std::io;

use multiraft_proto::admin::{Backup, ExportRequest};
use multiraft_proto::etcdserverpb::SnapshotResponse;
use tokio::fs::File;
use tokio::io::{AsyncWriteExt, BufWriter};
use tonic::{Code, Request, Status, Streaming};

use crate::{Client, Error, Failover, GroupRef, Options, Warning};

/// The metadata key that a response carries if the replica has etcd's alarm CORRUPT.
pub const CORRUPT: &str = "multiraft-corrupt";
/// The metadata key for a replica whose state no quorum has confirmed. In a request, it means that the client accepts such a state,
/// or a corrupt one. In a response, it means that the exported state is unconfirmed.
pub const UNCONFIRMED: &str = "multiraft-unconfirmed";
/// The length of the SHA-256 checksum with which a snapshot ends.
const HASH_BYTES: usize = 32;

/// What is exported.
pub struct Export<'a> {
    pub group: &'a GroupRef,
    /// The name and the password of one of the group's users. They are sent only to a node that refuses the export without them.
    pub user: Option<&'a (String, String)>,
    /// Whether the state of a corrupt or leaderless replica is accepted.
    pub allows_stale: bool,
}

/// A failed export. Another endpoint may succeed after a failed call, but not after a failure of the local file.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub enum ExportError {
    Call(#[from] Error),
    File(#[from] io::Error),
}

/// Writes the group's snapshot to a file, and syncs the file. The endpoints are tried in order until one delivers a whole snapshot.
/// Returns the snapshot's revision, size and checksum as a `Backup`.
///
/// `create` returns a new file for each attempt, and a guard value for its cleanup. The guard of a failed attempt is dropped, and
/// that of the successful attempt is returned.
pub async fn export<G>(
    export: &Export<'_>,
    options: &Options,
    create: impl Fn() -> io::Result<(File, G)>,
) -> Result<(Backup, G), ExportError> {
    let mut failover = Failover::new(options);
    loop {
        let (mut client, group_id) = failover.connect_to_replica(export.group).await?;
        let attempt = async {
            let started = start_stream(&client, group_id, export, options).await;
            let parts = match (started, export.user) {
                (Err(error), Some(user)) if error.code() == Some(Code::PermissionDenied) => {
                    client.log_in(&group_id.into(), user.clone()).await?;
                    start_stream(&client, group_id, export, options).await?
                }
                (started, _) => started?,
            };
            let (file, guard) = create()?;
            Ok((write_to_file(&client, parts, file).await?, guard))
        };
        match attempt.await {
            Err(ExportError::Call(error)) => failover.skip(error)?,
            outcome => return outcome,
        }
    }
}

/// Starts the export stream. A corrupt or leaderless replica is accepted only on request, and if its node is the only endpoint.
async fn start_stream(
    client: &Client,
    group_id: u32,
    export: &Export<'_>,
    options: &Options,
) -> Result<Streaming<SnapshotResponse>, Error> {
    let mut request = client.as_user(Request::new(ExportRequest { group_id }));
    if export.allows_stale {
        request.metadata_mut().insert(UNCONFIRMED, 1.into());
    }
    // Each caveat is a metadata key and its warning. Only the caveats whose key is in the response are kept.
    let mut caveats = vec![
        (
            CORRUPT,
            "this replica has the alarm CORRUPT, and its data may be wrong",
        ),
        (
            UNCONFIRMED,
            "this replica has no leader, and may lack acknowledged writes",
        ),
    ];
    let call = async {
        let response = client.admin().export(request).await?;
        caveats.retain(|(metadata_key, _)| response.metadata().contains_key(*metadata_key));
        Ok(response)
    };
    let parts = client.answer("export", call).await?;
    for (_, caveat) in caveats {
        if options.endpoints.len() > 1 {
            let advice = format!("{caveat}: to export it anyway, name only its node in --endpoint");
            return Err(client.failure("export", Status::unavailable(advice)));
        }
        options.warn(Warning::Export(caveat));
    }
    Ok(parts)
}

/// Writes the snapshot stream to the file, and syncs it. Fails if the stream ends before the final checksum.
async fn write_to_file(
    client: &Client,
    mut parts: Streaming<SnapshotResponse>,
    file: File,
) -> Result<Backup, ExportError> {
    let mut file = BufWriter::new(file);
    // The node reads the whole group before it sends the first part, and that may take minutes.
    let first = parts.message().await;
    let mut next = first.map_err(|status| client.failure("export", status))?;
    let mut backup = Backup::default();
    while let Some(part) = next {
        file.write_all(&part.blob).await?;
        backup.revision = part.header.map_or(0, |header| header.revision);
        // The last part of the stream is the checksum.
        if part.remaining_bytes == 0 && part.blob.len() == HASH_BYTES {
            backup.sha256 = part.blob.to_vec();
        } else {
            backup.bytes += part.blob.len() as u64;
        }
        next = client.next("export", &mut parts).await?;
    }
    if backup.sha256.is_empty() {
        let status = Status::unavailable("the node ended the copy too early: try again");
        return Err(client.failure("export", status).into());
    }
    file.flush().await?;
    file.get_ref().sync_all().await?;
    Ok(backup)
}
