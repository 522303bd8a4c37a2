//! Reads the members of a new cluster from the write-ahead log that `etcdutl snapshot restore` writes.
//!
//! `multiraft etcd` needs them to start on a restored data directory. The log is a series of frames:
//!
//! ```text
//! frame: u64 little endian (56 bits of length; the top byte has the padding's length) | record | padding to 8 bytes
//! ```
//! A restore writes one entry of term 1 for each member. A higher term shows that etcd has run and held an election. Its log may
//! then contain writes that its database lacks.

use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read};
use std::path::{Path, PathBuf};

use prost::Message;

use super::url::Url;

// etcd's record types: the log's metadata, a Raft entry, and Raft's hard state.
const METADATA: u64 = 1;
const ENTRY: u64 = 2;
const STATE: u64 = 3;
/// The type of a Raft entry that changes the membership.
const CONF_CHANGE: u64 = 1;
/// Upper bound for the size of a record that a restore writes.
const MAX_RECORD_BYTES: u64 = 1 << 20;

/// One record of the log. `kind` is its type.
#[derive(Message)]
struct Record {
    #[prost(uint64, tag = "1")]
    kind: u64,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

/// Decodes only field 1 of a message: the member id in the metadata, or the term in a hard state.
#[derive(Message)]
struct FirstNumber {
    #[prost(uint64, tag = "1")]
    number: u64,
}

/// Decodes a Raft entry or a configuration change, which both have their payload in field 4.
///
/// An entry's `data` is a configuration change, whose own `data` is a member in JSON. `kind` is read only for an entry.
#[derive(Message)]
struct EntryOrConfChange {
    #[prost(uint64, tag = "1")]
    kind: u64,
    #[prost(bytes = "vec", tag = "4")]
    data: Vec<u8>,
}

/// A member, as etcd stores it in a configuration change.
#[derive(serde::Deserialize)]
struct Member {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
}

/// The peer URLs of a restored cluster.
#[derive(Debug, Default)]
pub(super) struct Members {
    /// The URLs of the member for which this data directory was restored.
    pub own: Vec<Url>,
    /// The URLs of each other member.
    pub others: Vec<Vec<Url>>,
    /// The sum of all member ids. An id is a hash of the member's URLs and the cluster's token, so all members get the same sum.
    pub sum_of_ids: u64,
}

/// Returns etcd's write-ahead log files in a directory. A missing directory has none. The result omits the placeholder file that
/// multiraft writes there for start scripts that look for etcd's files.
pub(super) fn files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(Vec::new());
        }
        entries => entries?,
    };
    let mut paths: Vec<_> = entries
        .map(|entry| Ok(entry?.path()))
        .collect::<io::Result<_>>()?;
    paths.retain(|path| {
        path.extension().is_some_and(|extension| extension == "wal")
            && !path.ends_with(super::data_dir::WAL_PLACEHOLDER_NAME)
    });
    Ok(paths)
}

/// Returns the members that a restore has written to the log, or `None` if etcd has run on this log since.
pub(super) fn restored_members(files: &[PathBuf]) -> io::Result<Option<Members>> {
    // A restore writes exactly one file.
    let [file] = files else {
        return Ok(None);
    };
    let mut file = BufReader::new(File::open(file)?);
    let (mut members, mut own_id, mut term) = (Members::default(), 0, 0);
    loop {
        let mut frame_header = [0; 8];
        let record_length = match file.read_exact(&mut frame_header) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => 0,
            // The shifts clear the top byte, which leaves the record's length.
            read => read.map(|()| u64::from_le_bytes(frame_header) << 8 >> 8)?,
        };
        // An oversized record cannot come from a restore.
        if record_length > MAX_RECORD_BYTES {
            return Ok(None);
        }
        // Length 0 marks the end of the log.
        if record_length == 0 {
            let is_fresh_restore = term == 1 && !members.own.is_empty();
            return Ok(is_fresh_restore.then_some(members));
        }
        let mut record = Vec::new();
        file.by_ref().take(record_length).read_to_end(&mut record)?;
        // The low three bits of the top byte are the length of the padding.
        file.seek_relative((frame_header[7] & 7).into())?;
        let Record { kind, data } = Record::decode(&record[..])?;
        match kind {
            METADATA => own_id = FirstNumber::decode(&data[..])?.number,
            STATE => term = FirstNumber::decode(&data[..])?.number,
            ENTRY => {
                let entry = EntryOrConfChange::decode(&data[..])?;
                // A restore writes only configuration changes, all of them before the hard state. `term` is 0 up to that record.
                if entry.kind != CONF_CHANGE || term != 0 {
                    return Ok(None);
                }
                let conf_change = EntryOrConfChange::decode(&entry.data[..])?;
                members.add(&serde_json::from_slice(&conf_change.data)?, own_id)?;
            }
            // Other records, such as checksums and snapshots, say nothing about the members.
            _ => {}
        }
    }
}

impl Members {
    fn add(&mut self, member: &Member, own_id: u64) -> io::Result<()> {
        let urls: Result<Vec<Url>, _> = member.peer_urls.iter().map(|url| url.parse()).collect();
        let urls = urls.map_err(io::Error::other)?;
        self.sum_of_ids = self.sum_of_ids.wrapping_add(member.id);
        if urls.is_empty() {
            return Err(io::Error::other("a member has no peer URL"));
        } else if member.id == own_id {
            self.own = urls;
        } else {
            self.others.push(urls);
        }
        Ok(())
    }
}
