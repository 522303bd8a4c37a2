//! Handles a fault (SIGBUS) in a memory-mapped log segment: prints the file's name to standard error, and aborts the process.
//!
//! A segment is one file of the log. A read from its memory map faults if the file was truncated, or if the device cannot read it.
//! The process cannot continue then, because a read from a borrowed slice cannot return an error.
//!
//! The handler is installed when the first segment is mapped. It passes any other SIGBUS to the previous handler.

use std::collections::BTreeMap;
use std::ffi::{c_int, c_void};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::{io, mem, ptr};

/// The handler must not block on the registry, so it tries the lock at most this many times.
const LOCK_ATTEMPTS: usize = 100_000;

/// The existing memory maps, as `start address -> (end address, message to print after a fault)`.
type Registry = BTreeMap<usize, (usize, String)>;

/// This is the standard library's mutex, because it is a bare futex and allocates nothing in a signal handler.
static MAPS: Mutex<Registry> = Mutex::new(BTreeMap::new());
/// The SIGBUS handler that [`install`] has replaced.
static PREVIOUS: OnceLock<libc::sigaction> = OnceLock::new();

/// Keeps a map in the registry until it is dropped. The field is the map's start address.
pub(super) struct Registration(usize);

impl Registration {
    pub(super) fn new(memory: &[u8], file: &File) -> Self {
        PREVIOUS.get_or_init(install);
        // The file may have been renamed since it was opened, so the kernel is asked for its current name.
        let path = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()));
        let report = format!(
            "fatal: SIGBUS in log segment {}: the file was truncated, or the device cannot read it. \
             Check the disk, then run `multiraft log verify`.\n",
            path.unwrap_or_else(|_| "of unknown name".into()).display()
        );
        let start = memory.as_ptr().addr();
        registry().insert(start, (start + memory.len(), report));
        Self(start)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        registry().remove(&self.0);
    }
}

fn registry() -> MutexGuard<'static, Registry> {
    MAPS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Installs the handler and returns the previous one.
fn install() -> libc::sigaction {
    // SAFETY: a `sigaction` of zeros is valid: the default action with an empty mask. Both pointers are to live
    // values, and the handler has the signature that `SA_SIGINFO` asks for.
    unsafe {
        let [mut action, mut previous]: [libc::sigaction; 2] = mem::zeroed();
        action.sa_sigaction = on_fault as *const () as libc::sighandler_t;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        if libc::sigaction(libc::SIGBUS, &raw const action, &raw mut previous) != 0 {
            let error = io::Error::last_os_error();
            tracing::warn!(%error, "a fault in a mapped segment will not name its file");
        }
        previous
    }
}

extern "C" fn on_fault(signal: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    // SAFETY: the kernel passes a valid `info`, which has an address if its code is positive. The pointers given to
    // `write` and `sigaction` are to live values. All calls are async-signal-safe: nothing allocates or waits for a lock.
    unsafe {
        let address = ((*info).si_code > 0).then(|| (*info).si_addr().addr());
        let try_lock = |_| {
            MAPS.try_lock()
                .inspect_err(|_| std::thread::yield_now())
                .ok()
        };
        if let Some(address) = address
            && let Some(maps) = (0..LOCK_ATTEMPTS).find_map(try_lock)
            && let Some((_, (end, report))) = maps.range(..=address).next_back()
            && address < *end
        {
            libc::write(libc::STDERR_FILENO, report.as_ptr().cast(), report.len());
            libc::abort();
        }
        // No segment was found for this signal. Restore the previous handler, so that it receives the signal when it recurs.
        if let Some(previous) = PREVIOUS.get() {
            libc::sigaction(signal, previous, ptr::null_mut());
        }
        // A faulting instruction runs again after this handler returns. A signal from another process must be raised again.
        if address.is_none() {
            libc::raise(signal);
        }
    }
}
