//! A file system on a disk that forgets what was not synced: the real log writes to it by the kernel, with its own
//! flags and system calls, and below is the simulated disk.
//!
//! ```text
//! log ─ pwrite, fdatasync, rename … ─▶ kernel ─ FUSE ─▶ here ─▶ SimDisk: each unsynced sector is kept, lost or garbage
//! ```
//! A shut-down file system keeps what `O_DIRECT` has written, whether it was synced or not; this one does not. So a
//! missing `O_DSYNC`, `fdatasync` or sync of a directory shows.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    BackgroundSession, Config, Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem,
    FopenFlags, Generation, INodeNo, LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyLseek, ReplyStatfs,
    ReplyWrite, Request, SecurityContext, SetAttr, Whence, WriteFlags, spawn_mount,
};
use multiraft_logdb::sim::SimDisk;
use multiraft_logdb::{Disk, DiskFile};
use parking_lot::Mutex;

use super::{Impossible, Machine};

/// Nothing is remembered by the kernel: names change behind its back when power fails.
const TTL: Duration = Duration::ZERO;
const BLOCK_BYTES: u32 = 4096;
/// `O_DSYNC` of Linux; `O_SYNC` contains it.
const O_DSYNC: i32 = 0o10_000;

/// What `O_DSYNC` and `fdatasync` do, by which the log makes its batches durable. `fsync`, for files that are made, and
/// syncs of the directory are always honoured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Syncs {
    /// They make durable what was written.
    Honoured,
    /// Nothing, as if the log had forgotten them: for a test that has to fail.
    Ignored,
}

/// The machine whose power fails.
pub(super) struct Forgetful {
    disk: Arc<SimDisk>,
    at: PathBuf,
    syncs: Syncs,
    /// Whether the file system has `fallocate`. Each power cut draws it anew.
    reserves: bool,
    session: Option<BackgroundSession>,
}

impl Forgetful {
    pub(super) fn new(at: &Path, syncs: Syncs) -> Result<Self, Impossible> {
        let mut machine = Self {
            disk: SimDisk::new(),
            at: at.to_owned(),
            syncs,
            reserves: true,
            session: None,
        };
        machine.mount()?;
        Ok(machine)
    }

    fn mount(&mut self) -> Result<(), Impossible> {
        let files = Files::of(Arc::clone(&self.disk), self.syncs, self.reserves);
        let session = spawn_mount(files, &self.at, &Config::default());
        let session = session.map_err(|error| Impossible(format!("mounting by FUSE: {error}")))?;
        self.session = Some(session);
        Ok(())
    }

    fn unmount(&mut self) {
        if let Some(session) = self.session.take() {
            session.umount_and_join().expect("nobody uses it any more");
        }
    }
}

impl Machine for Forgetful {
    fn log(&self) -> PathBuf {
        self.at.clone()
    }

    fn forget_log(&mut self) {
        self.unmount();
        self.disk = SimDisk::new();
        self.mount().expect("it worked before");
    }

    fn cut(&self) {
        self.disk.fail_from(self.disk.operations());
    }

    fn restore(&mut self, seed: u64) {
        self.unmount();
        self.disk.crash(seed);
        self.reserves = !seed.is_multiple_of(3);
        self.mount().expect("it worked before");
    }
}

/// The one directory that there is.
struct Files {
    disk: Arc<SimDisk>,
    syncs: Syncs,
    reserves: bool,
    inodes: Mutex<Inodes>,
}

#[derive(Default)]
struct Inodes {
    names: BTreeMap<String, INodeNo>,
    files: BTreeMap<u64, Arc<dyn DiskFile>>,
}

impl Inodes {
    fn add(&mut self, name: &str, file: Arc<dyn DiskFile>) -> INodeNo {
        let last = self
            .files
            .last_key_value()
            .map_or(INodeNo::ROOT.0, |f| *f.0);
        let inode = INodeNo(last + 1);
        self.files.insert(inode.0, file);
        self.names.insert(name.to_owned(), inode);
        inode
    }
}

fn errno(error: &io::Error) -> Errno {
    match error.kind() {
        io::ErrorKind::StorageFull => Errno::ENOSPC,
        io::ErrorKind::NotFound => Errno::ENOENT,
        io::ErrorKind::AlreadyExists => Errno::EEXIST,
        _ => Errno::EIO,
    }
}

fn attributes(inode: INodeNo, kind: FileType, size: u64) -> FileAttr {
    FileAttr {
        ino: inode,
        size,
        blocks: size.div_ceil(512),
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind,
        perm: 0o700,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: BLOCK_BYTES,
        flags: 0,
    }
}

impl Files {
    fn of(disk: Arc<SimDisk>, syncs: Syncs, reserves: bool) -> Self {
        let mut inodes = Inodes::default();
        for name in disk.names() {
            let file = disk.open(&name).expect("it was listed");
            inodes.add(&name, file);
        }
        Self {
            disk,
            syncs,
            reserves,
            inodes: Mutex::new(inodes),
        }
    }

    fn file(&self, inode: INodeNo) -> Result<Arc<dyn DiskFile>, Errno> {
        let inodes = self.inodes.lock();
        inodes.files.get(&inode.0).cloned().ok_or(Errno::ENOENT)
    }

    fn attributes(&self, inode: INodeNo) -> Result<FileAttr, Errno> {
        if inode == INodeNo::ROOT {
            return Ok(attributes(inode, FileType::Directory, 0));
        }
        let bytes = self.file(inode)?.len().map_err(|e| errno(&e))?;
        Ok(attributes(inode, FileType::RegularFile, bytes))
    }

    fn create(&self, name: &OsStr) -> Result<FileAttr, Errno> {
        let name = name.to_str().ok_or(Errno::EINVAL)?;
        let file = self.disk.create_growing(name).map_err(|e| errno(&e))?;
        let inode = self.inodes.lock().add(name, file);
        self.attributes(inode)
    }

    /// An emptied file is another one under the same name and number.
    fn empty(&self, inode: INodeNo) -> Result<(), Errno> {
        let mut inodes = self.inodes.lock();
        let name = inodes.names.iter().find(|(_, found)| **found == inode);
        let name = name.ok_or(Errno::ENOENT)?.0.clone();
        let emptied = self.disk.remove(&name);
        let emptied = emptied.and_then(|()| self.disk.create_growing(&name));
        let file = emptied.map_err(|e| errno(&e))?;
        inodes.files.insert(inode.0, file);
        Ok(())
    }

    fn sync_batch(&self, file: &dyn DiskFile) -> Result<(), Errno> {
        match self.syncs {
            Syncs::Honoured => file.sync_data().map_err(|e| errno(&e)),
            Syncs::Ignored => Ok(()),
        }
    }

    fn sync(&self, inode: INodeNo, is_data_only: bool) -> Result<(), Errno> {
        let file = self.file(inode)?;
        if is_data_only {
            return self.sync_batch(&*file);
        }
        file.sync_data().map_err(|e| errno(&e))
    }

    fn write(&self, inode: INodeNo, at: u64, bytes: &[u8], flags: i32) -> Result<u32, Errno> {
        let file = self.file(inode)?;
        file.write_all_at(bytes, at).map_err(|e| errno(&e))?;
        if flags & O_DSYNC != 0 {
            self.sync_batch(&*file)?;
        }
        u32::try_from(bytes.len()).map_err(|_| Errno::EINVAL)
    }

    fn rename(&self, from: &OsStr, to: &OsStr) -> Result<(), Errno> {
        let (from, to) = from.to_str().zip(to.to_str()).ok_or(Errno::EINVAL)?;
        self.disk.rename(from, to).map_err(|e| errno(&e))?;
        let mut inodes = self.inodes.lock();
        let inode = inodes.names.remove(from).ok_or(Errno::ENOENT)?;
        inodes.names.insert(to.to_owned(), inode);
        Ok(())
    }

    fn remove(&self, name: &OsStr) -> Result<(), Errno> {
        let name = name.to_str().ok_or(Errno::EINVAL)?;
        self.disk.remove(name).map_err(|e| errno(&e))?;
        self.inodes.lock().names.remove(name);
        Ok(()) // the file lives on for who has it open
    }
}

fn answer(done: Result<(), Errno>, reply: ReplyEmpty) {
    match done {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

impl Filesystem for Files {
    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let inode = name
            .to_str()
            .and_then(|name| self.inodes.lock().names.get(name).copied());
        match inode
            .ok_or(Errno::ENOENT)
            .and_then(|inode| self.attributes(inode))
        {
            Ok(found) => reply.entry(&TTL, &found, Generation(0)),
            Err(error) => reply.error(error),
        }
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.attributes(inode) {
            Ok(found) => reply.attr(&TTL, &found),
            Err(error) => reply.error(error),
        }
    }

    fn setattr(
        &self,
        _: &Request,
        inode: INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let done = match changes.size {
            None => Ok(()),
            Some(0) => self.empty(inode),
            Some(_) => Err(Errno::EINVAL), // the log never does it
        };
        match done.and_then(|()| self.attributes(inode)) {
            Ok(found) => reply.attr(&TTL, &found),
            Err(error) => reply.error(error),
        }
    }

    fn create(
        &self,
        _: &Request,
        _: INodeNo,
        name: &OsStr,
        _: Mode,
        _: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        match self.create(name) {
            Ok(made) => {
                let (handle, flags) = (FileHandle(0), FopenFlags::empty());
                reply.created(&TTL, &made, Generation(0), handle, flags);
            }
            Err(error) => reply.error(error),
        }
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let read = || {
            let file = self.file(inode)?;
            let left = file.len().map_err(|e| errno(&e))?.saturating_sub(offset);
            let count = usize::try_from(left.min(size.into())).map_err(|_| Errno::EINVAL)?;
            let mut bytes = vec![0; count];
            let read = file.read_exact_at(&mut bytes, offset);
            read.map(|()| bytes).map_err(|e| errno(&e))
        };
        match read() {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(error),
        }
    }

    fn write(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        bytes: &[u8],
        _: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.write(inode, offset, bytes, flags.0) {
            Ok(count) => reply.written(count),
            Err(error) => reply.error(error),
        }
    }

    fn fallocate(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        _: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        if !self.reserves {
            return reply.error(Errno::EOPNOTSUPP);
        }
        let zeros = vec![0; usize::try_from(length).unwrap()];
        answer(self.write(inode, offset, &zeros, 0).map(drop), reply);
    }

    /// Reports all of each file as a hole: the log must lose nothing by a wrong response.
    fn lseek(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        _: Whence,
        reply: ReplyLseek,
    ) {
        reply.offset(offset);
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        is_data_only: bool,
        reply: ReplyEmpty,
    ) {
        answer(self.sync(inode, is_data_only), reply);
    }

    fn fsyncdir(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        answer(self.disk.sync_dir().map_err(|e| errno(&e)), reply);
    }

    fn readdir(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let inodes = self.inodes.lock();
        let entries = (1..).zip(&inodes.names);
        for (next, (name, inode)) in entries.skip_while(|entry| entry.0 <= offset) {
            if reply.add(*inode, next, FileType::RegularFile, name) {
                break;
            }
        }
        reply.ok();
    }

    fn unlink(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        answer(self.remove(name), reply);
    }

    fn rename(
        &self,
        _: &Request,
        _: INodeNo,
        name: &OsStr,
        _: INodeNo,
        new_name: &OsStr,
        _: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        answer(self.rename(name, new_name), reply);
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let free = self.disk.free_bytes().unwrap_or(0) / u64::from(BLOCK_BYTES);
        reply.statfs(free, free, free, 0, 0, BLOCK_BYTES, 255, BLOCK_BYTES);
    }
}
