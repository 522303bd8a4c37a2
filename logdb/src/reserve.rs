//! Files ahead of need: the next segment exists, under its name, before the active one is full, and behind it
//! there is a spare file for one more.
//!
//! Invariant: **new entries are accepted only while both are there, or can be made without touching
//! [`Options::min_free_bytes`](crate::Options::min_free_bytes)**. So what was accepted before the disk was full has a
//! place, and a whole segment is left for hard states, truncations and compactions. Else: 1. entries fill the last
//! segment; 2. the compaction that would free ten others is queued behind them; 3. the log waits for space until
//! somebody deletes something by hand.
//!
//! Further spares are deleted as soon as the volume's [`Account`] wants their space.
//!
//! A recycled or new file gets its name in the background, and the name is durable before the
//! file is handed out; so rolling to the next segment costs the writer no operation at all.
//! Names: a used-up segment becomes `spare-N.seg`, a spare becomes `<id>.seg`. A file is made
//! under a name in `.tmp` and renamed when its length is synced. Outlines of full segments are written here
//! too, and deleted before their segment's file is used again.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use multiraft_engine::shortage::is_shortage;
use multiraft_engine::space::{Account, Priority};
use parking_lot::{Condvar, Mutex};

use crate::disk::{Disk, DiskFile};
use crate::format::Generation;
use crate::outline::{self, Ending, Outline};
use crate::segment::SegmentId;

const TMP: &str = "new.tmp";
/// Files ahead of need without which nothing new is accepted: the next segment, and the reserve.
const FILES_AHEAD: usize = 2;

/// A file that no batch lies in, under the name of its segment.
pub(crate) struct Prepared {
    pub(crate) id: SegmentId,
    pub(crate) file: Arc<dyn DiskFile>,
    pub(crate) bytes: u64,
    /// See [`DiskFile::written_bytes`].
    pub(crate) written: u64,
}

impl Prepared {
    pub(crate) fn new(id: SegmentId, file: Arc<dyn DiskFile>, bytes: u64) -> Self {
        let written = file.written_bytes();
        Self {
            id,
            file,
            bytes,
            written,
        }
    }
}

/// An outline to be written.
struct Sketch {
    segment: SegmentId,
    file_bytes: u64,
    outline: Outline,
    ending: Ending,
}

/// Whether other batches may be written into a file that was given back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reuse {
    Allowed,
    /// Somebody reads it.
    Forbidden,
}

/// The files ahead of need after a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stock {
    /// The next segment and one spare exist, and no more are wanted.
    Complete,
    /// Further spares exist or are wanted, so the free space must be watched.
    Optional,
    /// A spare was made, and the next round may make another.
    Growing,
    /// The volume has no room for the next segment or its spares.
    Lacking,
}

/// What the writer and the background share; held for moments.
struct Desk {
    ready: Option<Prepared>,
    /// The id to prepare next.
    wanted: SegmentId,
    /// Segments that were given back, and the lengths of their files.
    retired: Vec<(SegmentId, u64, Reuse)>,
    sketches: Vec<Sketch>,
    /// How many spares are on the shelf.
    spares: usize,
    /// Something changed since the background looked.
    has_news: bool,
    stopping: bool,
}

/// The files on the shelf; held while the disk works.
struct Shelf {
    spares: Vec<String>,
    next_spare: u64,
    /// The account's refusals at the last round.
    refusals: u64,
    /// Segments that have an outline.
    outlined: BTreeSet<SegmentId>,
}

/// What a start finds beside the segments that count.
pub(crate) struct Left {
    pub(crate) spares: Vec<String>,
    pub(crate) ready: Option<Prepared>,
    /// Full segments that have an outline.
    pub(crate) outlined: BTreeSet<SegmentId>,
}

/// The prepared segment and the spares.
pub(crate) struct Reserve {
    disk: Arc<dyn Disk>,
    incarnation: u64,
    segment_bytes: u64,
    max_spares: usize,
    preallocated: usize,
    pub(crate) account: Arc<Account>,
    desk: Mutex<Desk>,
    shelf: Mutex<Shelf>,
    wake: Condvar,
    has_room: AtomicBool,
    /// The disk has refused a file for which the account had room.
    is_short: AtomicBool,
}

impl Reserve {
    /// Starts with what is left in the directory; `wanted` is the id after the active one.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        incarnation: u64,
        options: &crate::Options,
        left: Left,
        wanted: SegmentId,
    ) -> Self {
        let Left {
            spares,
            ready,
            outlined,
        } = left;
        let numbers = spares.iter().filter_map(|name| spare_number(name));
        let next_spare = numbers.max().map_or(0, |n| n + 1);
        let gauge = Arc::clone(&disk);
        Self {
            disk,
            incarnation,
            segment_bytes: options.segment_bytes,
            max_spares: (options.max_spares as usize).max(1),
            preallocated: (options.preallocated as usize).max(1),
            account: Account::new(options.min_free_bytes, move || gauge.volume()),
            desk: Mutex::new(Desk {
                ready,
                wanted,
                retired: Vec::new(),
                sketches: Vec::new(),
                spares: spares.len(),
                has_news: false,
                stopping: false,
            }),
            shelf: Mutex::new(Shelf {
                spares,
                next_spare,
                refusals: 0,
                outlined,
            }),
            wake: Condvar::new(),
            has_room: AtomicBool::new(true),
            is_short: AtomicBool::new(false),
        }
    }

    /// Whether new entries may be accepted. Asks the disk again after a no.
    pub(crate) fn has_room(&self) -> bool {
        let had_room = self.has_room.load(Ordering::Relaxed);
        (had_room && self.account.admits(Priority::Entries)) || self.refresh_room()
    }

    /// Bytes that the file system has left; zero if it does not say.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.disk.free_bytes().unwrap_or(0)
    }

    /// Asks the disk. The writer does so whenever it begins a segment, and after each MiB.
    pub(crate) fn refresh_room(&self) -> bool {
        self.account.measure();
        let room = self.takes(Priority::Entries);
        self.has_room.store(room, Ordering::Relaxed);
        room
    }

    /// Whether entries of this priority have room, by the last measurement.
    pub(crate) fn takes(&self, priority: Priority) -> bool {
        let ahead = {
            let desk = self.desk.lock();
            usize::from(desk.ready.is_some()) + desk.spares
        };
        // Free space speaks for files that the background has not made yet.
        let missing = FILES_AHEAD.saturating_sub(ahead) as u64 * self.segment_bytes;
        // But where one could not be made the disk has less for us than it says: by a quota, or without inodes.
        let is_short = missing > 0 && self.is_short.load(Ordering::Relaxed);
        !is_short && self.account.fits(priority, missing)
    }

    /// Whether neither the writer, nor a full disk, nor the log's end waits for the background.
    pub(crate) fn may_pause(&self) -> bool {
        let desk = self.desk.lock();
        desk.ready.is_some() && !desk.stopping && self.has_room.load(Ordering::Relaxed)
    }

    /// Gives back a file whose segment is dead.
    pub(crate) fn retire(&self, id: SegmentId, bytes: u64, reuse: Reuse) {
        self.desk.lock().retired.push((id, bytes, reuse));
        self.wake();
    }

    /// An outline to be written, of a segment to which nobody writes any more.
    pub(crate) fn put_outline(
        &self,
        segment: SegmentId,
        file_bytes: u64,
        outline: Outline,
        ending: Ending,
    ) {
        if outline.is_empty() {
            return;
        }
        self.desk.lock().sketches.push(Sketch {
            segment,
            file_bytes,
            outline,
            ending,
        });
        self.wake();
    }

    /// Writes the outlines that wait. One that cannot be written is given up: its segment is read instead.
    pub(crate) fn store_outlines(&self) {
        loop {
            let mut files = self.shelf.lock(); // for one outline: the writer may wait for it
            let Some(sketch) = self.desk.lock().sketches.pop() else {
                return;
            };
            let Sketch {
                segment,
                file_bytes,
                outline,
                ending,
            } = sketch;
            let generation = Generation {
                incarnation: self.incarnation,
                segment,
            };
            match outline.store(&*self.disk, generation, file_bytes, ending) {
                Ok(()) => {
                    files.outlined.insert(segment);
                }
                Err(error) => {
                    tracing::warn!(%segment, %error, "no outline of a log segment: the next start reads it");
                }
            }
        }
    }

    /// The segment after the active one, of at least `min_bytes`. Waits for the disk only if the
    /// background has not kept up or the size is out of the ordinary.
    pub(crate) fn take_next(&self, min_bytes: u64) -> io::Result<Prepared> {
        {
            let mut desk = self.desk.lock();
            if let Some(ready) = desk.ready.take_if(|ready| ready.bytes >= min_bytes) {
                desk.wanted = ready.id.next();
                drop(desk);
                self.wake();
                return Ok(ready);
            }
        }
        let mut files = self.shelf.lock();
        let (ready, id) = {
            let mut desk = self.desk.lock();
            (desk.ready.take(), desk.wanted)
        };
        let next = match ready {
            Some(ready) if ready.bytes >= min_bytes => Ok(ready),
            other => self.replace(&mut files, other, id, min_bytes),
        };
        self.desk.lock().spares = files.spares.len();
        let next = next?;
        self.desk.lock().wanted = next.id.next();
        self.wake();
        Ok(next)
    }

    /// Makes a segment at once, putting one that is too small back to the spares. For a batch that was accepted, and
    /// that all others wait for, it takes the last bytes of the disk.
    fn replace(
        &self,
        files: &mut Shelf,
        small: Option<Prepared>,
        id: SegmentId,
        min_bytes: u64,
    ) -> io::Result<Prepared> {
        self.shelve_retired(files)?;
        if let Some(small) = small {
            let name = small.id.file_name();
            if small.bytes == self.segment_bytes {
                let spare = files.new_name();
                self.disk.rename(&name, &spare)?;
                files.spares.push(spare);
            } else {
                self.disk.remove(&name)?; // of an earlier setting
            }
        }
        self.prepare(files, id, min_bytes.max(self.segment_bytes))
    }

    /// A file for a segment, of the spares or new.
    fn prepare(&self, files: &mut Shelf, id: SegmentId, bytes: u64) -> io::Result<Prepared> {
        let spare = match files.spares.pop() {
            Some(spare) if bytes == self.segment_bytes => spare,
            kept => {
                files.spares.extend(kept);
                self.create(bytes)?;
                TMP.to_owned()
            }
        };
        self.disk.rename(&spare, &id.file_name())?;
        let file = match self.disk.open_durable(&id.file_name()) {
            // Otherwise each further attempt would use up another spare.
            Err(error) if is_shortage(&error) && spare != TMP => {
                self.disk.rename(&id.file_name(), &spare)?;
                files.spares.push(spare);
                return Err(error);
            }
            opened => opened?,
        };
        self.disk.sync_dir()?;
        Ok(Prepared::new(id, file, bytes))
    }

    fn create(&self, bytes: u64) -> io::Result<()> {
        let _claim = self.account.claim(Priority::Accepted, bytes)?;
        self.disk.allocate(TMP, bytes).map(drop)
    }

    fn shelve_retired(&self, files: &mut Shelf) -> io::Result<()> {
        let mut retired = std::mem::take(&mut self.desk.lock().retired).into_iter();
        while let Some((id, bytes, reuse)) = retired.next() {
            if let Err(error) = self.shelve(files, id, bytes, reuse) {
                let mut desk = self.desk.lock();
                desk.retired.push((id, bytes, reuse));
                desk.retired.extend(retired);
                return Err(error);
            }
        }
        Ok(())
    }

    fn shelve(&self, files: &mut Shelf, id: SegmentId, bytes: u64, reuse: Reuse) -> io::Result<()> {
        let name = id.file_name();
        self.desk.lock().sketches.retain(|s| s.segment != id);
        if files.outlined.contains(&id) {
            let removed = self.disk.remove(&outline::file_name(id));
            removed.or_else(ignore_missing)?;
            files.outlined.remove(&id);
        }
        let fits = bytes == self.segment_bytes && files.spares.len() < self.max_spares;
        if fits && reuse == Reuse::Allowed {
            let spare = files.new_name();
            let renamed = self.disk.rename(&name, &spare);
            if renamed.is_ok() {
                files.spares.push(spare);
            }
            return renamed.or_else(ignore_missing);
        }
        self.disk.remove(&name).or_else(ignore_missing)
    }

    /// One round of the background's work: shelves what was given back, prepares what is next.
    ///
    /// An error leaves the log without a prepared segment, hence without
    /// room; it is tried again at the next round.
    pub(crate) fn turn(&self) -> io::Result<Stock> {
        let mut files = self.shelf.lock();
        let made = self.make_files(&mut files);
        self.desk.lock().spares = files.spares.len();
        drop(files);
        self.is_short.store(made.is_err(), Ordering::Relaxed);
        self.refresh_room();
        self.store_outlines();
        made
    }

    fn make_files(&self, files: &mut Shelf) -> io::Result<Stock> {
        self.shelve_retired(files)?;
        self.account.measure();
        let wanted = {
            let desk = self.desk.lock();
            desk.ready.is_none().then_some(desk.wanted)
        };
        let fits = |priority| self.account.fits(priority, self.segment_bytes);
        if let Some(id) = wanted {
            if files.spares.is_empty() && !fits(Priority::Entries) {
                return Ok(Stock::Lacking);
            }
            let next = self.prepare(files, id, self.segment_bytes)?;
            self.desk.lock().ready = Some(next);
            self.account.measure();
        }
        let is_wanted_back = self.give_back_spares(files)?;
        match files.spares.len() {
            count if count < self.preallocated && !fits(Priority::Entries) => {
                return Ok(Stock::Lacking);
            }
            0 => {}
            1 if self.preallocated == 1 => return Ok(Stock::Complete),
            count if count < self.preallocated && fits(Priority::Spare) && !is_wanted_back => {}
            _ => return Ok(Stock::Optional),
        }
        self.create(self.segment_bytes)?;
        let spare = files.new_name();
        self.disk.rename(TMP, &spare)?;
        files.spares.push(spare);
        Ok(Stock::Growing)
    }

    /// Deletes all spares but one if the account wants them, and returns whether it does.
    fn give_back_spares(&self, files: &mut Shelf) -> io::Result<bool> {
        let is_wanted = self.account.wants_spares(&mut files.refusals);
        while is_wanted && let [_, .., last] = &files.spares[..] {
            self.disk.remove(last).or_else(ignore_missing)?;
            files.spares.pop();
        }
        Ok(is_wanted)
    }

    /// There is something to do for the background.
    pub(crate) fn wake(&self) {
        self.desk.lock().has_news = true;
        self.wake.notify_one();
    }

    /// The background waits until there is something to do, for this time at most.
    pub(crate) fn wait(&self, time: Option<Duration>) {
        let mut desk = self.desk.lock();
        while !desk.stopping && !std::mem::take(&mut desk.has_news) {
            match time {
                Some(time) => {
                    self.wake.wait_for(&mut desk, time);
                    return;
                }
                None => self.wake.wait(&mut desk),
            }
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.desk.lock().stopping
    }

    pub(crate) fn stop(&self) {
        self.desk.lock().stopping = true;
        self.wake.notify_all();
    }
}

/// A file that is to go and is not there: somebody deleted it by hand.
fn ignore_missing(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::NotFound {
        return Ok(());
    }
    Err(error)
}

impl Shelf {
    fn new_name(&mut self) -> String {
        let name = format!("spare-{}.seg", self.next_spare);
        self.next_spare += 1;
        name
    }
}

/// The number of a spare's file name; `None` for other files.
pub(crate) fn spare_number(name: &str) -> Option<u64> {
    name.strip_prefix("spare-")?
        .strip_suffix(".seg")?
        .parse()
        .ok()
}

/// Whether a crash left a half-made file under this name.
pub(crate) fn is_half_made(name: &str) -> bool {
    name == TMP
}
