//! Tests whether a node can read what it writes to its bucket.
//!
//! The test has two uses:
//! - A node must pass the test before its first upload, because some servers and permission settings allow uploads but no reads.
//! - After a failed read, the test shows whether only one object is unreadable, or the whole bucket. For example, an S3 lifecycle rule may
//!   have archived the object, or its key in a key management service may be disabled. Such an object counts as damaged.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use object_store::ObjectStoreExt;

use super::Bucket;
use crate::Error;

const CONTENT: &[u8] = b"multiraft tests its bucket with this object, and deletes it at once.\n";
/// The bytes that are read back. The test reads a byte range, because all real downloads do.
const RANGE: Range<usize> = 10..30;
/// The text in which `object_store` reports a response's status. Its errors have no typed form of that status.
const STATUS_PREFIX: &str = "non-2xx status code: ";
/// The statuses with which a server can permanently refuse one object. Timeouts and throttling are not among them.
const REFUSALS: [&str; 4] = ["400", "403", "409", "500"];

impl Bucket {
    /// Writes a small object, reads a part of it back, and deletes it. A local folder needs no such test.
    pub fn check_round_trip(&self) -> Result<(), Error> {
        if self.root.is_some() {
            return Ok(());
        }
        let path = self.path(&format!("probe-{:016x}", rand::random::<u64>()));
        self.request(self.store.put(&path, Bytes::from_static(CONTENT).into()))?;
        let range = RANGE.start as u64..RANGE.end as u64;
        let read = self.request(self.store.get_range(&path, range));
        if let Err(error) = self.request(self.store.delete(&path)) {
            tracing::debug!(object = %path, %error, "a test object stays in the bucket");
        }
        let cause = match read {
            Ok(bytes) if bytes == CONTENT[RANGE] => return Ok(()),
            Ok(_) => "the bytes differ".to_owned(),
            Err(Error::Bucket(error)) => error.to_string(),
            Err(error) => return Err(error),
        };
        let problem = format!(
            "it takes an upload, but does not return a range of it, so no backup could be restored: {cause}"
        );
        Err(object_store::Error::Generic {
            store: "S3",
            source: problem.into(),
        }
        .into())
    }

    /// Handles a failed read of a range. If the server has refused the read and [`Self::check_round_trip`] succeeds, a node repeats the
    /// read. A second refusal is reported as damage.
    ///
    /// An operator's command gets the original error. A report of damage would let a restore fall back to an older point, although the
    /// operator can make the object readable again.
    pub(super) fn read_after_failure(
        &self,
        name: &str,
        range: Range<u64>,
        error: object_store::Error,
    ) -> Result<Bytes, Error> {
        if !self.is_node || !is_refusal(&error) || self.check_round_trip().is_err() {
            return Err(error.into());
        }
        match self.request(self.store.get_range(&self.path(name), range)) {
            Err(Error::Bucket(error)) if is_refusal(&error) => Err(Error::Damaged {
                object: name.to_owned(),
                cause: io::Error::other(format!("the bucket refuses only this object: {error}")),
            }),
            read => read,
        }
    }
}

fn is_refusal(error: &object_store::Error) -> bool {
    let text = error.to_string();
    let status = text.split_once(STATUS_PREFIX).map(|(_, rest)| rest);
    status.is_some_and(|status| REFUSALS.iter().any(|code| status.starts_with(code)))
}
