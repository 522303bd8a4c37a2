//! Reads and writes the backup objects of one cluster, which are all in one folder of the bucket (the object storage).
//!
//! The folder holds two kinds of backups:
//! - Each group has full copies (*bases*), and incremental uploads (*slices*) that continue a base.
//! - The cluster's metadata group (the *directory*) is saved as its *records*, which describe all groups and nodes.
//!
//! A quorum recovery or a rollback can discard part of a group's history. Later uploads then belong to a new *timeline*.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use multiraft_proto::cluster::Records;
use multiraft_server_cluster::position;
use prost::Message;

use crate::bucket::{Bucket, Download, Upload};
use crate::error::{Error, invalid};
use crate::name::{GROUPS, Listed, Name, RECORDS, RecordsName, group_folder};
use crate::object::{self, Body, Header, Opened};
use crate::plan::split_by_reachability;
use crate::time::Time;

/// The number of copies that are uploaded of each version of the directory's records.
pub const RECORDS_COPIES: usize = 2;

/// One cluster's folder in a bucket.
#[derive(Clone)]
pub struct Archive {
    /// The bucket that holds the folder.
    pub bucket: Arc<Bucket>,
    /// The cluster's directory id: a random number that identifies the cluster, and names the folder.
    pub directory: u64,
}

impl Archive {
    /// Returns the name in the bucket for a `name` that is relative to the cluster's folder.
    pub(crate) fn path(&self, name: impl std::fmt::Display) -> String {
        format!("{}/{name}", self.directory)
    }

    /// Creates the cluster's folder in a `file://` bucket. No other call creates that folder.
    pub fn create(&self) -> Result<(), Error> {
        self.bucket.create_folder(&self.path(""))
    }

    /// Lists the objects in a folder of this cluster whose names sort after `after`.
    pub(crate) fn list<N: Name>(
        &self,
        folder: &str,
        after: Option<String>,
    ) -> Result<Vec<Listed<N>>, Error> {
        let (cluster_folder, after) = (self.path(""), after.map(|after| self.path(after)));
        self.bucket.check_folder(&cluster_folder)?;
        self.bucket
            .list(&self.path(folder), after.as_deref(), |name| {
                N::parse(name.strip_prefix(&cluster_folder)?)
            })
    }

    /// Whether an uploaded object is missing from a `file://` bucket. An object can vanish without any error, if a volume is
    /// mounted over the bucket's path after the upload.
    pub fn has_vanished(&self, name: impl Name) -> bool {
        // `check_folder` only tests that the path exists, so it works for an object's file too.
        self.bucket.check_folder(&self.path(name)).is_err()
    }

    /// Returns the ids of the groups that have a folder.
    pub fn groups(&self) -> Result<Vec<u32>, Error> {
        self.bucket.folders(&self.path(GROUPS))
    }

    /// Lists the bases and slices (together called "pieces") of all timelines of a group, in order. Slices whose base was never
    /// uploaded are omitted.
    pub fn pieces(&self, group: u32) -> Result<Vec<Listed>, Error> {
        let (objects, mut pieces) = (self.list(&group_folder(group), None)?, Vec::new());
        // `split_by_reachability` splits the listing into parts. A part is *detached* if its slices continue no listed base. The
        // header of its last slice tells whether that base was lost or never uploaded.
        for (is_detached, part) in split_by_reachability(&objects) {
            if is_detached {
                match self.header(&part[part.len() - 1]) {
                    // The base was still uploading when the slice was written, so its absence is no damage. The slices are omitted.
                    Ok(header) if header.lacks_base => continue,
                    // `is_unreadable` means a permanent error. A transient error fails the listing.
                    Err(error) if !error.is_unreadable() => return Err(error),
                    // The base is lost, or the header is permanently unreadable. The slices stay in the listing.
                    Ok(_) | Err(_) => {}
                }
            }
            pieces.extend(part);
        }
        Ok(pieces)
    }

    /// Deletes all objects of a group, and returns their number.
    pub fn erase(&self, group: u32) -> Result<usize, Error> {
        self.bucket.erase(&self.path(group_folder(group)))
    }

    /// Encrypts and uploads an object, and returns its size. `expected_bytes` only determines the part size of a multipart upload.
    pub(crate) fn put(
        &self,
        name: impl Name,
        header: &Header,
        expected_bytes: u64,
        body: Body<'_>,
    ) -> Result<u64, Error> {
        self.bucket.check_folder(&self.path(""))?;
        let name = self.path(name);
        let mut upload = Upload::new(&self.bucket, &name, expected_bytes);
        let written = object::write(&mut upload, &self.bucket.keys, &name, header, body);
        written.map_err(|error| error.downcast().unwrap_or_else(Error::Source))?;
        upload.finish()
    }

    pub(crate) fn download(&self, object: &Listed<impl Name>) -> Download {
        Download::begin(
            Arc::clone(&self.bucket),
            self.path(object.name),
            object.bytes,
        )
    }

    /// Decrypts a download, and passes the opened object to `read`.
    pub(crate) fn read<T>(
        &self,
        download: Download,
        read: impl FnOnce(Opened) -> io::Result<T>,
    ) -> Result<T, Error> {
        let name = download.name.clone();
        read(object::open(Box::new(download), &self.bucket.keys, &name)?)
            .map_err(|error| Error::reading(&name, error))
    }

    pub(crate) fn header(&self, object: &Listed) -> Result<Header, Error> {
        self.read(self.download(object), |opened| Ok(opened.header))
    }

    /// Verifies an object by decrypting and authenticating all of it. Returns the id of its encryption key.
    pub fn read_through(&self, object: &Listed<impl Name>) -> Result<u64, Error> {
        self.read(self.download(object), |mut opened| {
            io::copy(&mut opened, &mut io::sink()).map(|_| opened.key_id)
        })
    }

    /// Lists the copies of the directory's records, oldest first.
    pub fn list_records(
        &self,
        after: Option<RecordsName>,
    ) -> Result<Vec<Listed<RecordsName>>, Error> {
        self.list(RECORDS, after.map(|name| name.to_string()))
    }

    /// Reads an object whose body is a protobuf message.
    pub(crate) fn message<M: Message + Default>(
        &self,
        object: &Listed<impl Name>,
    ) -> Result<M, Error> {
        self.read(self.download(object), |mut opened| {
            let mut bytes = Vec::new();
            opened.read_to_end(&mut bytes)?;
            M::decode(&bytes[..]).map_err(invalid)
        })
    }

    /// Uploads a protobuf message as one object.
    pub fn put_message(&self, name: impl Name, message: &impl Message) -> Result<(), Error> {
        let bytes = message.encode_to_vec();
        let expected_bytes = 0; // a message is small, so the smallest part size suffices
        self.put(name, &Header::default(), expected_bytes, &|out| {
            out.write_all(&bytes)
        })
        .map(drop)
    }

    /// Returns the last readable copy of the records: its index in `copies`, and its content.
    ///
    /// The search goes backwards, and skips missing and damaged copies. It also skips an *unsupported* copy, one with an unknown
    /// encryption key or format, because one flipped bit can cause that error. Two unsupported copies in a row end the search: this
    /// process then really lacks the key, or cannot read the format.
    pub fn last_records(&self, copies: &[Listed<RecordsName>]) -> Result<(usize, Records), Error> {
        let (mut first_error, mut unsupported_in_a_row) = (None, 0);
        for (index, copy) in copies.iter().enumerate().rev() {
            match self.message(copy) {
                Ok(records) => return Ok((index, records)),
                // The error is transient, so this copy may still be readable.
                Err(error) if !error.is_unreadable() => return Err(error),
                Err(error) => {
                    let is_damage = matches!(error, Error::Damaged { .. } | Error::Missing { .. });
                    unsupported_in_a_row = if is_damage {
                        0
                    } else {
                        unsupported_in_a_row + 1
                    };
                    first_error.get_or_insert(error);
                }
            }
            if unsupported_in_a_row == RECORDS_COPIES {
                break;
            }
        }
        let directory = self.directory;
        Err(first_error.unwrap_or(Error::NoRecords { directory }))
    }

    #[cfg(test)]
    pub(crate) fn put_records(&self, records: &Records, term: u64) -> Result<RecordsName, Error> {
        self.put_records_on(0, records, term)
    }

    /// Uploads all copies of one version of the records to `timeline`, and returns the name of the last copy.
    pub fn put_records_on(
        &self,
        timeline: u32,
        records: &Records,
        term: u64,
    ) -> Result<RecordsName, Error> {
        // The name includes the records' version (generation, revision and term), so that the objects sort from oldest to newest.
        let mut name = RecordsName::new(
            timeline,
            (position(&records.cluster.unwrap_or_default()), term),
            Time::now().minus(Duration::from_millis(1)),
        );
        // The copies get distinct names through timestamps that are one millisecond apart. The first copy has the current time.
        for _ in 0..RECORDS_COPIES {
            name.time.0 += 1;
            self.put_message(name, records)?;
        }
        Ok(name)
    }
}
