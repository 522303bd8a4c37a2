//! The bound on a data directory from `docs/operations/resources.md`, and the lifetime of snapshot files.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use super::{Controller, GROUPS};
use crate::directory::{persist, require};
use crate::{Cluster, Problem};

const MIB: u64 = 1 << 20;
const THRESHOLD_BYTES: u64 = MIB / 4;
const SEGMENT_BYTES: u64 = MIB / 4;
const SPARE_SEGMENTS: u64 = 2;
/// The clients' compactions keep a group's keys and history below this size.
const STATE_BYTES: u64 = MIB / 2;
/// The most bytes that are written in a second.
pub const WRITE_RATE: u64 = 2 * MIB;
/// The smallest volume that the manual allows, and the space that must stay free on it.
const VOLUME_BYTES: u64 = 256 * MIB;
pub const RESERVE_BYTES: u64 = 80 * MIB;

const GROUP_COUNT: u64 = *GROUPS.end() as u64;
/// The writes between a node's periodic checks.
const RECENT_BYTES: u64 = 5 * WRITE_RATE;
const OWN_ENTRY_BYTES: u64 = 4 * THRESHOLD_BYTES + GROUP_COUNT * MIB / 4;
const PEER_ENTRY_BYTES: u64 = 8 * THRESHOLD_BYTES + STATE_BYTES;
const LOG_BYTES: u64 =
    2 * (OWN_ENTRY_BYTES + PEER_ENTRY_BYTES + RECENT_BYTES) + (SPARE_SEGMENTS + 5) * SEGMENT_BYTES;
const STORE_BYTES: u64 = GROUP_COUNT * (2 * STATE_BYTES + MIB / 8);
const SNAPSHOT_BYTES: u64 = GROUP_COUNT * 2 * STATE_BYTES;
const DIRECTORY_BYTES: u64 = LOG_BYTES + STORE_BYTES + SNAPSHOT_BYTES;
const _: () = assert!(DIRECTORY_BYTES + RESERVE_BYTES <= VOLUME_BYTES);

/// The time that a snapshot file may stay after its last use.
const SNAPSHOT_LIFETIME: Duration = Duration::from_secs(30);
const PERIOD: Duration = Duration::from_millis(250);

/// The settings for which the bound holds. Throttling would slow the bulk writes on a busy machine.
pub fn flags() -> String {
    format!(
        "--snapshot-byte-threshold {THRESHOLD_BYTES} --segment-size {SEGMENT_BYTES} \
         --spare-segments {SPARE_SEGMENTS} --group-guaranteed-rate 0"
    )
}

/// Gives each small disk the size that the manual asks for.
pub fn size_disks(cluster: &Cluster) -> Result<(), Problem> {
    let mut disks = cluster.disks.values();
    disks
        .try_for_each(|it| it.resize(VOLUME_BYTES))
        .map_err(Problem)
}

/// Waits until a data directory exceeds its bound. The timeline gets each new maximum.
pub async fn first_excess(cluster: &Cluster) -> Problem {
    let mut most = 0;
    loop {
        for node in cluster.nodes.values() {
            match check_size(&node.data_dir, LOG_BYTES, DIRECTORY_BYTES) {
                Ok(bytes) if bytes / MIB > most => {
                    most = bytes / MIB;
                    cluster.note(format!("node {} stores {most} MiB", node.id));
                }
                Ok(_) => {}
                Err(text) => return Problem(format!("node {}: {text}", node.id)),
            }
        }
        tokio::time::sleep(PERIOD).await;
    }
}

fn check_size(dir: &Path, log_bound: u64, bound: u64) -> Result<u64, String> {
    let (log, all) = (size(&dir.join("log")), size(dir));
    if log <= log_bound && all <= bound {
        return Ok(all);
    }
    let [log, log_bound, all, bound] = [log, log_bound, all, bound].map(|it| it >> 10);
    Err(format!(
        "the data directory takes {all} of {bound} KiB, and its log {log} of {log_bound} KiB"
    ))
}

/// Files may vanish meanwhile.
fn size(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|it| size(&it.path())).sum(),
        Err(_) => path.metadata().map_or(0, |it| it.len()),
    }
}

/// The names of whole and partial snapshots.
fn snapshot_files(dir: &Path) -> std::io::Result<BTreeSet<String>> {
    let entries = std::fs::read_dir(dir.join("snapshots"))?.flatten();
    let names = entries.map(|it| it.file_name().to_string_lossy().into_owned());
    Ok(names.filter(|it| it.contains(".snap")).collect())
}

/// The group and the index of a whole snapshot.
fn parse(name: &str) -> Option<(u32, u64)> {
    let (group, index) = name.strip_suffix(".snap")?.split_once('-')?;
    Some((group.parse().ok()?, index.parse().ok()?))
}

impl Controller<'_> {
    /// No transfer needs a file after an audit. Each file must go, and a whole one with an event.
    pub(super) async fn check_snapshot_files(&self) -> Result<(), Problem> {
        let mut files = Vec::new();
        for node in self.cluster.nodes.values() {
            files.extend(
                snapshot_files(&node.data_dir)?
                    .into_iter()
                    .map(|name| (node, name)),
            );
        }
        self.cluster
            .note(format!("{} snapshot files exist", files.len()));
        let are_gone = || async {
            for (node, name) in &files {
                let is_gone = !snapshot_files(&node.data_dir)?.contains(name);
                require(is_gone, &format_args!("node {} keeps {name}", node.id))?;
                let is_told = parse(name).is_none_or(|(group, index)| {
                    self.view.lock().has_deleted(group, node.id, index)
                });
                require(
                    is_told,
                    &format_args!("node {} sent no snapshot_compacted for {name}", node.id),
                )?;
            }
            Ok(())
        };
        persist(
            "unused snapshot files go",
            SNAPSHOT_LIFETIME.max(self.recovery),
            are_gone,
        )
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_log_a_large_directory_and_snapshot_files_are_found() -> std::io::Result<()> {
        let temporary = tempfile::tempdir()?;
        let dir = temporary.path();
        for (folder, file) in [
            ("log", "1.seg"),
            ("kv/groups/7.1", "table"),
            ("snapshots", "7-90.snap"),
        ] {
            std::fs::create_dir_all(dir.join(folder))?;
            std::fs::write(dir.join(folder).join(file), [0; 10])?;
        }
        assert_eq!(check_size(dir, 10, 30), Ok(30));
        assert!(check_size(dir, 9, 30).is_err());
        assert!(check_size(dir, 10, 29).is_err());
        assert_eq!(
            snapshot_files(dir)?.first().and_then(|it| parse(it)),
            Some((7, 90))
        );
        Ok(())
    }
}
