//! Lists, reads, writes and deletes the backup's objects, in an S3 bucket or in a local folder (a `file://` bucket).
//!
//! The calls block. The main caller is `Archive`, which represents the objects of one cluster.

mod location;
mod probe;
mod responses;
mod transfer;

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::ObjectStore;
use object_store::path::Path;
use tokio::runtime::Handle;
use tokio::sync::watch;

pub use self::location::{Access, Location, Retries};
pub(crate) use self::transfer::{Download, Upload};
use crate::Error;
use crate::keys::Keyring;
use crate::name::Listed;
use crate::time::Time;

/// A connection to a bucket, with the keys that encrypt its objects.
pub struct Bucket {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    /// The local folder of a `file://` URL.
    root: Option<PathBuf>,
    /// True if a node has opened the bucket, and false if an operator's command has.
    is_node: bool,
    pub(crate) keys: Keyring,
    runtime: Handle,
    /// Signals when the [`Closer`] is dropped.
    is_closed: watch::Receiver<()>,
    /// The newest upload time that any listing has shown, in milliseconds by the bucket's clock. The value is 0 until an object is listed,
    /// so no backup expires before then.
    newest_upload_millis: AtomicU64,
    /// The number of requests made. Retries and further pages of a listing are not counted.
    pub requests: AtomicU64,
    /// The size of all uploads, in bytes.
    pub uploaded_bytes: AtomicU64,
}

/// Cancels all calls of its bucket when it is dropped. A blocked thread would otherwise keep the process from exiting.
pub struct Closer {
    _sender: watch::Sender<()>,
}

impl Bucket {
    /// Validates the settings and opens the bucket, without making a request. Requests will run on the current Tokio runtime.
    pub fn open(access: &Access, retries: Retries) -> Result<(Arc<Self>, Closer), Error> {
        let keys = Keyring::read(&access.key_file)?;
        let (store, prefix) = access.connect(retries)?;
        let (sender, is_closed) = watch::channel(());
        let bucket = Self {
            store,
            prefix,
            root: match &access.location {
                Location::Directory(path) => Some(path.clone()),
                Location::S3 { .. } => None,
            },
            is_node: retries == Retries::Node,
            keys,
            runtime: Handle::current(),
            is_closed,
            newest_upload_millis: AtomicU64::new(0),
            requests: AtomicU64::new(0),
            uploaded_bytes: AtomicU64::new(0),
        };
        Ok((Arc::new(bucket), Closer { _sender: sender }))
    }

    /// Returns the ids of the clusters that have backups in this bucket.
    ///
    /// A cluster is identified by the id of its *directory*, the Raft group with its metadata. That id names the cluster's folder.
    pub fn directories(&self) -> Result<Vec<u64>, Error> {
        self.check_folder("")?;
        self.folders("")
    }

    /// Returns the earlier of this machine's time and the newest upload time that the bucket has listed. Backups expire by this time,
    /// so a single clock that is ahead cannot cause a deletion.
    pub(crate) fn now(&self) -> Time {
        Time::now().min(Time(self.newest_upload_millis.load(Ordering::Relaxed)))
    }

    fn path(&self, name: &str) -> Path {
        self.prefix
            .parts()
            .chain(Path::from(name).parts())
            .collect()
    }

    /// Counts a request, and blocks until it is done.
    fn request<T>(
        &self,
        request: impl Future<Output = object_store::Result<T>>,
    ) -> Result<T, Error> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        Ok(self.wait(request)??)
    }

    /// Blocks until the work is done, or the bucket is closed.
    pub fn wait<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        let mut is_closed = self.is_closed.clone();
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                _ = is_closed.changed() => Err(Error::Closed),
                done = work => Ok(done),
            }
        })
    }

    /// Calls `call` with the path of a folder in a `file://` bucket. Does nothing for S3.
    fn with_local_folder(
        &self,
        folder: &str,
        call: fn(&std::path::Path) -> std::io::Result<()>,
    ) -> Result<(), Error> {
        let Some(path) = self.root.as_ref().map(|root| root.join(folder)) else {
            return Ok(());
        };
        call(&path).map_err(|cause| Error::Folder { path, cause })
    }

    /// Fails if a folder of a `file://` bucket does not exist. An unmounted volume would otherwise look like an empty bucket, and
    /// uploads would fill the disk below its mount point.
    pub(crate) fn check_folder(&self, folder: &str) -> Result<(), Error> {
        self.with_local_folder(folder, |path| path.metadata().map(drop))
    }

    pub(crate) fn create_folder(&self, folder: &str) -> Result<(), Error> {
        self.with_local_folder(folder, |path| std::fs::create_dir_all(path))
    }

    /// Returns the numeric names of a folder's subfolders, in order.
    pub(crate) fn folders<N: std::str::FromStr + Ord>(
        &self,
        folder: &str,
    ) -> Result<Vec<N>, Error> {
        let listed = self.request(self.store.list_with_delimiter(Some(&self.path(folder))))?;
        let mut numbers: Vec<N> = listed
            .common_prefixes
            .iter()
            .filter_map(|path| path.filename()?.parse().ok())
            .collect();
        numbers.sort();
        Ok(numbers)
    }

    /// Lists the objects below a folder, in order. Only names that sort after `after`, and that `parse` accepts, are included.
    pub(crate) fn list<N: Ord>(
        &self,
        folder: &str,
        after: Option<&str>,
        parse: impl Fn(&str) -> Option<N>,
    ) -> Result<Vec<Listed<N>>, Error> {
        let (folder, mut found) = (self.path(folder), Vec::new());
        self.request(async {
            let mut objects = match after {
                Some(after) => self
                    .store
                    .list_with_offset(Some(&folder), &self.path(after)),
                None => self.store.list(Some(&folder)),
            };
            while let Some(object) = objects.try_next().await? {
                let name = object.location.as_ref().strip_prefix(self.prefix.as_ref());
                if let Some(name) = name.and_then(|name| parse(name.trim_start_matches('/'))) {
                    let stored = Time(
                        object
                            .last_modified
                            .timestamp_millis()
                            .try_into()
                            .unwrap_or(0),
                    );
                    self.newest_upload_millis
                        .fetch_max(stored.0, Ordering::Relaxed);
                    found.push(Listed {
                        name,
                        bytes: object.size,
                        stored,
                    });
                }
            }
            Ok(())
        })?;
        found.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(found)
    }

    /// Deletes objects. An object that does not exist counts as deleted.
    pub(crate) fn delete(&self, names: impl Iterator<Item = String>) -> Result<(), Error> {
        let paths: Vec<_> = names.map(|name| Ok(self.path(&name))).collect();
        self.request(async {
            let mut outcomes = self.store.delete_stream(stream::iter(paths).boxed());
            while let Some(outcome) = outcomes.next().await {
                if !matches!(outcome, Err(object_store::Error::NotFound { .. })) {
                    outcome?;
                }
            }
            Ok(())
        })
    }

    /// Deletes a folder, and returns the number of its objects. In a `file://` bucket, unfinished uploads are deleted too.
    pub(crate) fn erase(&self, folder: &str) -> Result<usize, Error> {
        let objects = self.list(folder, None, |name| Some(name.to_owned()))?;
        self.delete(objects.iter().map(|object| object.name.clone()))?;
        self.with_local_folder(folder, |path| match std::fs::remove_dir_all(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        })?;
        Ok(objects.len())
    }
}
