//! Streams backup objects to and from the bucket, as multipart uploads and ranged downloads. `Archive` is the caller.
//!
//! Each request is small, because the client's timeout covers a whole request.

use std::io::{self, Read, Write};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::{Buf, Bytes};
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStoreExt};
use tokio::task::JoinHandle;

use super::Bucket;
use crate::Error;

/// The minimum size that S3 accepts for any part but the last. Some servers also require all parts to have the same size.
const MIN_PART_BYTES: usize = 5 << 20;
/// The part size is chosen so that an object of the expected size has at most this many parts. S3 accepts 10,000 parts, so the
/// object may become twice as large as expected.
const EXPECTED_PARTS: u64 = 5_000;
/// The first byte range of a download is small, because readers often need only the object's header.
const FIRST_RANGE_BYTES: u64 = 256 << 10;
const RANGE_BYTES: u64 = 4 << 20;

/// An upload that buffers one part in memory. The object appears only when [`Self::finish`] succeeds.
pub(crate) struct Upload<'a> {
    bucket: &'a Bucket,
    path: Path,
    part: Vec<u8>,
    part_bytes: usize,
    /// The number of bytes written so far, in all parts.
    bytes: u64,
    /// The unfinished multipart upload. It begins with the first part that is sent, so a small object needs only one PUT.
    multipart: Option<Box<dyn MultipartUpload>>,
}

impl<'a> Upload<'a> {
    pub fn new(bucket: &'a Bucket, name: &str, expected_bytes: u64) -> Self {
        let part_bytes = usize::try_from(expected_bytes / EXPECTED_PARTS)
            .unwrap_or(0)
            .max(MIN_PART_BYTES);
        Self {
            bucket,
            path: bucket.path(name),
            part: Vec::new(),
            part_bytes,
            bytes: 0,
            multipart: None,
        }
    }

    fn send_part(&mut self) -> Result<(), Error> {
        let bucket = self.bucket;
        let multipart = match &mut self.multipart {
            Some(multipart) => multipart,
            none => none.insert(bucket.request(bucket.store.put_multipart(&self.path))?),
        };
        let part = std::mem::take(&mut self.part);
        // `Bucket::request` blocks until the future has completed.
        bucket.request(async { multipart.put_part(part.into()).await })
    }

    /// Completes the upload, and returns the object's size.
    pub fn finish(mut self) -> Result<u64, Error> {
        if self.multipart.is_some() {
            self.send_part()?;
        }
        let bucket = self.bucket;
        match &mut self.multipart {
            Some(multipart) => bucket.request(multipart.complete())?,
            None => bucket.request(
                bucket
                    .store
                    .put(&self.path, std::mem::take(&mut self.part).into()),
            )?,
        };
        // The upload is complete, so `drop` must not abort it.
        self.multipart = None;
        bucket
            .uploaded_bytes
            .fetch_add(self.bytes, Ordering::Relaxed);
        Ok(self.bytes)
    }
}

impl Write for Upload<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.part.len() == self.part_bytes {
            self.send_part()?;
        }
        let taken = bytes.len().min(self.part_bytes - self.part.len());
        self.part.extend_from_slice(&bytes[..taken]);
        self.bytes += taken as u64;
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        if let Some(multipart) = &mut self.multipart
            && let Err(error) = self.bucket.request(multipart.abort())
        {
            tracing::debug!(object = %self.path, %error, "an unfinished upload stays in the bucket");
        }
    }
}

/// A download in byte ranges. The first range is requested at once. Once the reader goes beyond it, one range is always requested
/// ahead of the reader.
pub(crate) struct Download {
    bucket: Arc<Bucket>,
    pub name: String,
    /// The bytes of the object that no request has covered yet.
    unrequested: Range<u64>,
    /// The request in flight, and its range.
    requested: Option<(JoinHandle<object_store::Result<Bytes>>, Range<u64>)>,
    /// The downloaded bytes that the reader has not taken yet.
    received: Bytes,
}

impl Download {
    pub fn begin(bucket: Arc<Bucket>, name: String, bytes: u64) -> Self {
        let mut download = Self {
            bucket,
            name,
            unrequested: 0..bytes,
            requested: None,
            received: Bytes::new(),
        };
        download.request(FIRST_RANGE_BYTES);
        download
    }

    /// Requests the next range in the background, unless a request is in flight or nothing remains.
    fn request(&mut self, max_bytes: u64) {
        let Range { start, end } = self.unrequested;
        if self.requested.is_none() && start < end {
            let range = start..end.min(start + max_bytes);
            self.unrequested.start = range.end;
            let (store, path) = (Arc::clone(&self.bucket.store), self.bucket.path(&self.name));
            let own_range = range.clone();
            let reading = async move { store.get_range(&path, own_range).await };
            self.requested = Some((self.bucket.runtime.spawn(reading), range));
        }
    }

    /// Waits for the next range, and stores it in `received`.
    fn receive(&mut self) -> Result<(), Error> {
        self.request(RANGE_BYTES);
        let Some((requested, range)) = self.requested.take() else {
            return Ok(());
        };
        self.received = match self.bucket.request(async { Ok(requested.await?) })? {
            Err(object_store::Error::NotFound { .. }) => {
                return Err(Error::Missing {
                    object: self.name.clone(),
                });
            }
            Err(error) => self.bucket.read_after_failure(&self.name, range, error)?,
            Ok(bytes) => bytes,
        };
        // Prefetching starts with the second range, because many readers stop after the header.
        if self.unrequested.start > FIRST_RANGE_BYTES {
            self.request(RANGE_BYTES);
        }
        Ok(())
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.received.is_empty() {
            self.receive()?;
        }
        (&mut self.received).reader().read(buffer)
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        if let Some((requested, _)) = &self.requested {
            requested.abort();
        }
    }
}
