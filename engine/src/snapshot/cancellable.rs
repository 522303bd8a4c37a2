//! Wraps the view, the writer and the reader of a snapshot, so that the state machine's I/O fails once the node stops.

use std::io;

use super::{SnapshotIn, SnapshotOut, SnapshotView};

/// The most bytes that are written between two checks.
const PIECE_BYTES: usize = 1 << 20;

/// Returns whether a snapshot task must end.
pub(crate) type IsCancelled<'a> = &'a (dyn Fn() -> bool + Sync);

/// A view, a writer or a reader that fails once `is_cancelled` returns true.
pub(super) struct Cancellable<'a, T: ?Sized> {
    pub inner: &'a mut T,
    pub is_cancelled: IsCancelled<'a>,
}

impl<T: ?Sized> Cancellable<'_, T> {
    fn check(&self) -> io::Result<()> {
        if (self.is_cancelled)() {
            // The kind is not `Interrupted`, because callers repeat such a call.
            return Err(io::Error::other("the node is stopping"));
        }
        Ok(())
    }
}

impl<T: SnapshotView + ?Sized> SnapshotView for Cancellable<'_, T> {
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()> {
        self.inner.write_to(&mut Cancellable {
            inner: out,
            is_cancelled: self.is_cancelled,
        })?;
        self.check() // a view that has ignored a failed write must not leave a partial snapshot
    }
}

impl<T: SnapshotOut + ?Sized> io::Write for Cancellable<'_, T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for piece in bytes.chunks(PIECE_BYTES) {
            self.check()?;
            self.inner.write_all(piece)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<T: SnapshotOut + ?Sized> SnapshotOut for Cancellable<'_, T> {
    fn begin_file(&mut self, name: &str) -> io::Result<()> {
        self.check()?;
        self.inner.begin_file(name)
    }
}

impl<T: SnapshotIn + ?Sized> io::Read for Cancellable<'_, T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.check()?;
        self.inner.read(buffer)
    }
}

impl<T: SnapshotIn + ?Sized> SnapshotIn for Cancellable<'_, T> {
    fn next_file(&mut self) -> io::Result<Option<String>> {
        self.check()?;
        self.inner.next_file()
    }
}
