//! Finds the group ids that occur in the backup bucket, so that no new group gets one of them.
//!
//! Group ids are assigned by the directory, the Raft group that holds a record of each node and group. A directory that was rolled
//! back to an earlier state no longer knows the latest ids, but the bucket still has their backups. The directory's leader therefore
//! calls `first_unused` on `Shipper`, the node's backup uploader, before it assigns an id.
//!
//! The bucket shows the used ids through its copies of the directory's records, and through the groups' folders. If the bucket cannot
//! be listed, or its records are unexpectedly missing, a large random number of ids is skipped instead.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use multiraft_proto::cluster::Records;
use multiraft_server_backup::Error;
use multiraft_server_backup::archive::Archive;
use multiraft_server_backup::name::{Listed, RecordsName};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::Shipper;
use crate::cluster::used_ids::{UsedIds, skip_random_count};
use crate::groups::{Backend, NodeParts};

/// How long the creation of a group waits for the node's first listing of the bucket.
const LISTING_TIMEOUT: Duration = Duration::from_secs(3);

/// Tracks the first group id that the bucket does not use.
pub(super) struct Ids {
    /// Whether the bucket should have copies of the records. That is so if the node belonged to a directory ("was enrolled") at its
    /// start. An empty bucket is then suspect: a `file://` bucket may be on a volume that is not mounted yet.
    expects_records: bool,
    state: Mutex<IdState>,
}

#[derive(Default)]
struct IdState {
    /// The first unused id. `None` if the node has neither listed the bucket nor skipped any ids since its start.
    unused: Option<u32>,
    /// Whether the next `first_unused` must skip ids, because the first listing has found no records despite `expects_records`.
    must_skip_ids: bool,
}

impl Ids {
    pub fn new(node: &NodeParts) -> Self {
        Self {
            expects_records: node.gate.backend().records().is_enrolled(),
            state: Mutex::default(),
        }
    }

    /// Updates the first unused id from a complete listing of the directory's records in the bucket.
    ///
    /// `copies` lists the stored copies of the records. `newest` is the content of the newest readable copy.
    pub fn on_listing(
        &self,
        archive: &Archive,
        copies: &[Listed<RecordsName>],
        newest: Option<&Records>,
    ) -> Result<(), Error> {
        let unused = archive.unused_id(copies, newest)?;
        let mut state = self.state.lock();
        state.must_skip_ids |= state.unused.is_none() && newest.is_none() && self.expects_records;
        state.unused = state.unused.max(Some(unused));
        Ok(())
    }
}

impl UsedIds for Shipper {
    /// Returns an id above all that may be in use. `next` is the next id according to the directory's own records.
    fn first_unused(self: Arc<Self>, next: u32) -> BoxFuture<'static, u32> {
        Box::pin(async move {
            if self.ids.state.lock().unused.is_none() {
                // This call lists the bucket, and passes the result to `Ids::on_listing`. It counts and logs its own failure.
                drop(timeout(LISTING_TIMEOUT, self.ensure_records_read()).await);
            }
            let mut state = self.ids.state.lock();
            let mut unused = next.max(state.unused.unwrap_or(0));
            if std::mem::take(&mut state.must_skip_ids) || state.unused.is_none() {
                // The bucket has not reliably shown which ids are in use.
                unused = skip_random_count(unused);
            }
            *state.unused.insert(unused)
        })
    }
}
