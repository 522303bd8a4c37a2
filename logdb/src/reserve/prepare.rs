//! Creates the files for future segments. The log is a series of segment files, and its writer thread appends to the *active* one.
//!
//! Two kinds of unused files are kept ready:
//!
//! - The *prepared segment* follows the active one, and already has its final name. It is made by erasing and renaming a spare, if one exists.
//! - A *spare* is a file of a segment's size. It is either new, or *recycled* from a *retired* segment, which the log no longer needs.
//!   Spares beyond the first are optional, and are deleted as soon as other work needs their space.
//!
//! A new file is created as `new.tmp`, and renamed once its length is synced.
//!
//! `Reserve` owns these files. Its background thread normally makes them in advance (`make_files`). The writer takes the prepared
//! segment when the active one is full (`take_next`), and makes a file itself only if no suitable one is ready. The two threads share:
//!
//! - `queue`, which holds the prepared segment. Its lock is never held during I/O.
//! - `pool`, which holds the spares. Its lock is held while files are made.
//!
//! `account` tracks the disk's free space. Each kind of work has a `Priority`, and a lower priority must leave more space free. The
//! priorities used here are, from low to high: `Spare` for optional files, `Entries` for the usual files, and `Accepted`, which may use
//! all free space.

use std::io;

use multiraft_engine::shortage::is_shortage;
use multiraft_engine::space::Priority;

use super::pool::{FilePool, TMP, ignore_missing};
use super::{PoolStatus, Prepared, Reserve};
use crate::segment::SegmentId;

impl Reserve {
    /// Returns the segment after the active one, with a size of at least `min_bytes`. Blocks on I/O only if the background thread
    /// has fallen behind, or the prepared file is too small.
    pub(crate) fn take_next(&self, min_bytes: u64) -> io::Result<Prepared> {
        {
            let mut queue = self.queue.lock();
            if let Some(next) = queue.prepared.take_if(|next| next.bytes >= min_bytes) {
                queue.next_id = next.id.next();
                drop(queue);
                self.wake();
                return Ok(next);
            }
        }
        // The background thread may prepare the segment while this thread waits for the pool's lock, so the check is repeated.
        let mut pool = self.pool.lock();
        let (prepared, id) = {
            let mut queue = self.queue.lock();
            (queue.prepared.take(), queue.next_id)
        };
        let next = match prepared {
            Some(next) if next.bytes >= min_bytes => Ok(next),
            too_small => self.prepare_for_writer(&mut pool, too_small, id, min_bytes),
        };
        self.queue.lock().spare_count = pool.spares.len();
        let next = next?;
        self.queue.lock().next_id = next.id.next();
        self.wake();
        Ok(next)
    }

    /// Prepares segment `id` on the writer's thread, because no suitable file is ready. `too_small` is the prepared file, if any, which
    /// becomes a spare or is deleted. The new file may use the last free bytes of the disk, because the log has already accepted
    /// the write that waits for the file, and that write blocks all later ones.
    fn prepare_for_writer(
        &self,
        pool: &mut FilePool,
        too_small: Option<Prepared>,
        id: SegmentId,
        min_bytes: u64,
    ) -> io::Result<Prepared> {
        self.recycle_retired(pool)?;
        if let Some(small) = too_small {
            let name = small.id.file_name();
            if small.bytes == self.segment_bytes {
                let spare = pool.new_name();
                self.disk.rename(&name, &spare)?;
                pool.spares.push(spare);
            } else {
                self.disk.remove(&name)?; // its size is from an earlier configuration
            }
        }
        self.prepare(pool, id, min_bytes.max(self.segment_bytes))
    }

    /// Prepares the file of segment `id`, from a spare if possible.
    fn prepare(&self, pool: &mut FilePool, id: SegmentId, bytes: u64) -> io::Result<Prepared> {
        let old_name = match pool.spares.pop() {
            Some(spare) if bytes == self.segment_bytes => self.erase_spare(pool, spare)?,
            unsuitable => {
                pool.spares.extend(unsuitable); // a spare, if any, is too small for `bytes`, and goes back into the pool
                self.create_tmp(bytes)?;
                TMP.to_owned()
            }
        };
        self.disk.rename(&old_name, &id.file_name())?;
        let file = match self.disk.open_durable(&id.file_name()) {
            // The process is out of file descriptors or memory. The rename is undone, or each retry would use up another spare.
            Err(error) if is_shortage(&error) && old_name != TMP => {
                self.disk.rename(&id.file_name(), &old_name)?;
                pool.spares.push(old_name);
                return Err(error);
            }
            opened => opened?,
        };
        self.disk.sync_dir()?;
        Ok(Prepared::new(id, file, bytes))
    }

    /// Durably replaces the contents of a spare by zeroes, and returns its name. After an error, the spare is back in the pool, unless
    /// its file is gone.
    ///
    /// Recovery takes any other byte behind the last batch for a lost write. Without the zeroes:
    ///
    /// 1. The log continues in a reused file, and the process is killed.
    /// 2. Recovery finds the file's earlier contents, and reports that all groups may have forgotten writes.
    /// 3. The groups wait for all their voters, although nothing is lost.
    fn erase_spare(&self, pool: &mut FilePool, spare: String) -> io::Result<String> {
        // The sync keeps a crash from giving a half-erased file the name of its former segment again.
        let erased = self.disk.sync_dir().and_then(|()| self.disk.erase(&spare));
        if let Err(error) = erased {
            if error.kind() != io::ErrorKind::NotFound {
                pool.spares.push(spare);
            }
            return Err(error);
        }
        Ok(spare)
    }

    /// Allocates a file of `bytes` under the name [`TMP`]. That space is claimed in the account during the allocation.
    fn create_tmp(&self, bytes: u64) -> io::Result<()> {
        let _claim = self.account.claim(Priority::Accepted, bytes)?;
        self.disk.allocate(TMP, bytes).map(drop)
    }

    /// Recycles the retired segments, prepares the next segment if it is missing, and creates at most one spare. The result tells the
    /// background thread what remains to do:
    ///
    /// - `Growing`: This call has created a spare, and the next call may create another.
    /// - `NoSpace`: A file is missing, and the disk has no space for it.
    /// - `Optional`: The required files exist. Further spares come and go with the free space, which needs periodic checks.
    /// - `Complete`: The required files exist, and no further spares are configured.
    pub(super) fn make_files(&self, pool: &mut FilePool) -> io::Result<PoolStatus> {
        self.recycle_retired(pool)?;
        self.account.measure();
        let id_to_prepare = {
            let queue = self.queue.lock();
            queue.prepared.is_none().then_some(queue.next_id)
        };
        let fits = |priority| self.account.fits(priority, self.segment_bytes);
        if let Some(id) = id_to_prepare {
            if pool.spares.is_empty() && !fits(Priority::Entries) {
                return Ok(PoolStatus::NoSpace);
            }
            let next = self.prepare(pool, id, self.segment_bytes)?;
            self.queue.lock().prepared = Some(next);
            self.account.measure();
        }
        let is_space_needed = self.delete_extra_spares(pool)?;
        // `preallocated` is the configured number of spares.
        let status = match pool.spares.len() {
            count if count < self.preallocated && !fits(Priority::Entries) => PoolStatus::NoSpace,
            0 => PoolStatus::Growing, // the first spare is required, and `preallocated` is at least 1
            1 if self.preallocated == 1 => PoolStatus::Complete,
            // A further spare is optional, and is created only while space is plentiful.
            count if count < self.preallocated && fits(Priority::Spare) && !is_space_needed => {
                PoolStatus::Growing
            }
            _ => PoolStatus::Optional,
        };
        if status == PoolStatus::Growing {
            self.create_spare(pool)?;
        }
        Ok(status)
    }

    /// Creates a new file, and adds it to the spares.
    fn create_spare(&self, pool: &mut FilePool) -> io::Result<()> {
        self.create_tmp(self.segment_bytes)?;
        let spare = pool.new_name();
        self.disk.rename(TMP, &spare)?;
        pool.spares.push(spare);
        Ok(())
    }

    /// Deletes all spares but one if other work needs disk space. Returns whether other work needs it.
    fn delete_extra_spares(&self, pool: &mut FilePool) -> io::Result<bool> {
        // Space is needed if little is free, or if the account has refused a request since the last check. `pool.refusals` remembers the
        // account's count of refusals at that check.
        let is_space_needed = self.account.should_free_space(&mut pool.refusals);
        while is_space_needed && let [_required, .., last] = &pool.spares[..] {
            self.disk.remove(last).or_else(ignore_missing)?;
            pool.spares.pop();
        }
        Ok(is_space_needed)
    }
}
