//! The baseline of `bench fsync`, without batching: each group has a file, and syncs it after each append.
//!
//! The baseline gets the most favourable conditions. The groups sync in parallel, and each append overwrites the previous one,
//! so that no sync has to record a new file size.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use multiraft_logdb::raise_open_files;

use crate::store::{Append, Store, Writer};
use crate::sync_counter::SyncCounter;
use crate::{BenchError, raw};

/// A store with one file for each group.
pub(super) struct Files {
    by_group: Vec<File>,
    payload_bytes: u32,
    syncs: SyncCounter,
}

impl Files {
    pub(super) fn create(dir: &Path, groups: u32, payload_bytes: u32) -> Result<Self, BenchError> {
        // The usual soft limit is 1,024 files.
        raise_open_files().map_err(BenchError::io("raising the limit of open files"))?;
        let files = (1..=groups).map(|group| raw::create(&dir.join(format!("{group}.log"))));
        Ok(Self {
            by_group: files.collect::<Result<_, _>>()?,
            payload_bytes,
            syncs: SyncCounter::default(),
        })
    }
}

impl Store for Files {
    fn writer(&self, _: u32) -> impl Writer {
        self
    }

    fn syncs(&self) -> u64 {
        self.syncs.get()
    }

    fn check(&self) -> Result<(), BenchError> {
        Ok(())
    }
}

impl Writer for &Files {
    fn append(&mut self, round: &[Append]) -> Result<(), BenchError> {
        for append in round {
            let (file, mut record) = (&self.by_group[append.group as usize - 1], Vec::new());
            raw::encode(&mut record, append, self.payload_bytes);
            let written = file
                .write_all_at(&record, 0)
                .and_then(|()| file.sync_data());
            written.map_err(BenchError::io("writing a group's file"))?;
            self.syncs.count();
        }
        Ok(())
    }
}
