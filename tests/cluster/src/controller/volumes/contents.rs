//! The writes that a volume holds. Bytes that only linger in a file, such as truncated entries, do not count.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use multiraft_engine::block::Block;
use multiraft_engine::traits::StoredGroup;
use multiraft_engine::types::Index;
use multiraft_kv::backup::salvage;
use multiraft_logdb::StoppedLog;

use super::writes::Write;
use crate::Problem;

const READ_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, Default)]
pub struct Contents {
    pub lineage: u32,
    /// In a store, in a snapshot, or in a log up to its stored commit index.
    pub committed: BTreeSet<Write>,
    /// In a log, above its stored commit index.
    pub appended: BTreeSet<Write>,
    /// In a file of `outcasts`.
    pub exported: BTreeSet<Write>,
}

impl Contents {
    pub fn read(dir: &Path, lineage: u32) -> Result<Self, Problem> {
        let mut contents = Self {
            lineage,
            exported: in_files(&dir.join("outcasts"), "db")?,
            ..Self::default()
        };
        if !dir.join("log").exists() {
            return Ok(contents);
        }
        let log = StoppedLog::open(&dir.join("log"))?;
        let in_snapshots = in_files(&dir.join("snapshots"), "snap")?;
        for stored in log.groups() {
            // The state of a deleted replica outlasts its log for a moment.
            if stored.terms.is_empty() && stored.compacted.0 == Index::ZERO {
                continue;
            }
            contents.read_log(&log, stored)?;
            let mut state = Vec::new();
            if let Err(error) = salvage(&dir.join("kv"), stored.group, &mut state)
                && error.kind() != io::ErrorKind::NotFound
            {
                return Err(error.into());
            }
            contents.committed.extend(Write::find_all(&state));
            let own = in_snapshots.iter().filter(|it| it.group == stored.group.0);
            contents.committed.extend(own);
        }
        Ok(contents)
    }

    fn read_log(&mut self, log: &StoppedLog, stored: &StoredGroup) -> Result<(), Problem> {
        for &(mut next, last, _) in &stored.terms {
            while next <= last {
                let blocks = log.read(stored.group, next, last, READ_BYTES)?;
                for entry in blocks.iter().flat_map(Block::entries) {
                    let writes = Write::find_all(&entry.payload);
                    if entry.index <= stored.hard_state.commit {
                        self.committed.extend(writes);
                    } else {
                        self.appended.extend(writes);
                    }
                    next = entry.index.next();
                }
            }
        }
        Ok(())
    }

    pub fn in_replicas(&self) -> BTreeSet<Write> {
        &self.committed | &self.appended
    }

    pub fn has(&self, write: Write) -> bool {
        self.has_for_good(write) || self.appended.contains(&write)
    }

    /// Whether the volume has a copy that Raft would never truncate.
    pub fn has_for_good(&self, write: Write) -> bool {
        self.committed.contains(&write) || self.exported.contains(&write)
    }
}

fn in_files(folder: &Path, extension: &str) -> io::Result<BTreeSet<Write>> {
    let mut writes = BTreeSet::new();
    if folder.exists() {
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            if path.extension().is_some_and(|it| it == extension) {
                writes.extend(Write::find_all(&fs::read(path)?));
            }
        }
    }
    Ok(writes)
}
