//! The constructors of [`LogDb`].
//!
//! [`LogDb::open`] locks the directory, recovers the log ([`crate::recover`]), and starts the log's threads. [`LogDb::open_on`] only
//! recovers the log, and leaves the work of those threads to its caller.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

use crate::background::Background;
use crate::directory::{self, DirectoryLock, IncarnationOrigin};
use crate::disk::{Access, Disk, FsDisk};
use crate::error::Error;
use crate::handoff::{Handoff, Turn};
use crate::metrics::Metrics;
use crate::options::Options;
use crate::recover::{IndexFileUse, Recovered, Scanner, make_writable};
use crate::seeds::Seeds;
use crate::segment::SegmentId;
use crate::writer::{Shared, Writer};
use crate::{LogDb, scrub};

impl LogDb {
    /// Opens or creates the log in a directory, and recovers it. Starts the writer thread and the thread for background work.
    ///
    /// # Errors
    /// Each variant of [`Error`] describes its cause or remedy. After [`Error::Corrupt`], the directory is unchanged.
    pub fn open(options: Options) -> Result<Arc<Self>, Error> {
        let disk = FsDisk::new(&options.dir, Access::ReadWrite).with_writes(options.writes);
        let disk = Arc::new(disk);
        Self::open_with(disk, options)
    }

    /// Opens the log as [`LogDb::open`] does, but keeps the segments on `disk`. The lock and identity files stay in
    /// `options.dir`.
    ///
    /// # Errors
    /// As [`LogDb::open`].
    pub fn open_with(disk: Arc<dyn Disk>, options: Options) -> Result<Arc<Self>, Error> {
        options.validate()?;
        let (lock, seeds, origin) = directory::open(&options.dir, options.identity)?;
        let (dir, identity) = (options.dir.clone(), options.identity);
        // The incarnation is a random id by which peers recognize this directory. If the directory has a stored id but its log is
        // empty, the log may have lost votes that were cast under that id. The directory then gets a new id.
        let before_writes = |first_unused| match (first_unused, origin) {
            (Some(first_unused), _) => directory::raise_format(&dir, first_unused),
            (None, IncarnationOrigin::Generated) => Ok(seeds),
            (None, IncarnationOrigin::Stored) => directory::renew(&dir, identity),
        };
        let (mut log, writer) = Self::recover(disk, seeds, before_writes, options)?;
        let lock = Arc::new(lock);
        log.shared
            .state
            .lock()
            .table
            .set_dir_lock(Arc::<DirectoryLock>::clone(&lock));
        *log.lock.lock() = Some(lock);
        log.start_threads(writer)?;
        Ok(Arc::new(log))
    }

    /// Starts the writer thread and the background thread. If recovery has left log files (segments) unread, a third
    /// thread verifies their checksums.
    fn start_threads(&mut self, writer: Writer) -> Result<(), Error> {
        let shared = Arc::clone(&self.shared);
        let writer = Arc::new(Mutex::new(writer));
        self.writer = Some(Arc::clone(&writer));
        let spawn = |name: &str, work: Box<dyn FnOnce() + Send>| {
            let thread = std::thread::Builder::new().name(name.to_owned());
            thread.spawn(work).map_err(Error::io("starting a thread"))
        };
        let writer_thread = {
            let shared = Arc::clone(&shared);
            spawn("log-writer", Box::new(move || shared.state.run(&writer)))?
        };
        self.threads.lock().push(writer_thread);
        let background_thread = {
            let background = Arc::clone(&self.background);
            spawn("log-background", Box::new(move || background.lock().run()))?
        };
        self.threads.lock().push(background_thread);
        let unverified = std::mem::take(&mut self.unverified);
        if !unverified.is_empty() {
            let work = Box::new(move || scrub::run(&shared, &unverified));
            self.threads.lock().push(spawn("log-scrub", work)?);
        }
        Ok(())
    }

    /// Recovers a log without a lock file, an identity file or threads. The caller drives the returned [`Writer`], as a simulator
    /// does. `incarnation` is the value for [`LogDb::incarnation`], and also seeds the checksums in place of a secret. `options.dir`
    /// is not used.
    ///
    /// # Errors
    /// As [`LogDb::open`].
    pub fn open_on(
        disk: Arc<dyn Disk>,
        incarnation: u64,
        options: Options,
    ) -> Result<(Arc<Self>, Writer), Error> {
        let seeds = Seeds::without_secret(incarnation);
        let (log, writer) = Self::recover(disk, seeds, |_| Ok(seeds), options)?;
        Ok((Arc::new(log), writer))
    }

    /// Recovers the log on `disk`, which is read with `seeds`.
    ///
    /// `before_writes` is called after a successful scan, and returns the seeds for the writes. Its argument is the segment after the
    /// active one, or `None` if the log is empty.
    pub(crate) fn recover(
        disk: Arc<dyn Disk>,
        seeds: Seeds,
        before_writes: impl FnOnce(Option<SegmentId>) -> Result<Seeds, Error>,
        mut options: Options,
    ) -> Result<(Self, Writer), Error> {
        options.validate()?;
        if let Ok(volume) = disk.volume() {
            options.fit_to(volume); // a small volume gets smaller segments
        }
        let scanner = Scanner {
            disk: &*disk,
            seeds,
            access: Access::ReadWrite,
            index_files: IndexFileUse::Used,
        };
        let scan = scanner.scan()?;
        // A log that an operator has repaired does not count as empty, even if it has no batch.
        let is_empty = scan.last_sequence == 0 && scan.repairs.list.is_empty();
        let seeds = before_writes((!is_empty).then(|| scan.table.active().id.next()))?;
        let Recovered {
            state,
            reserve,
            index_file,
            unverified,
        } = make_writable(scan, disk, seeds, &options)?;
        let durable = state.durable;
        let shared = Arc::new(Shared {
            state: Handoff::new(state, durable),
            observer: Mutex::new(None),
            reserve,
            options,
            seeds,
            metrics: Metrics::default(),
            entries: Counter::default(),
            large_batch_micros: Counter::default(),
            is_behind: AtomicBool::new(false),
        });
        shared.reserve.refresh_space();
        let log = Self {
            shared: Arc::clone(&shared),
            writer: None,
            background: Arc::new(Mutex::new(Background::new(Arc::clone(&shared)))),
            threads: Mutex::new(Vec::new()),
            lock: Mutex::new(None),
            unverified,
        };
        let mut writer = Writer::new(shared, index_file);
        // If recovery has cut a tail, the batch with its flags is pending.
        match writer.turn() {
            Turn::Idle | Turn::Worked => Ok((log, writer)),
            Turn::Full | Turn::Fenced => {
                let cause = log.shared.state.lock().fenced.clone();
                let cause = cause.map_or(io::ErrorKind::StorageFull.into(), |cause| {
                    io::Error::new(cause.kind(), cause)
                });
                Err(Error::io("recording the cut of the log")(cause))
            }
        }
    }
}
