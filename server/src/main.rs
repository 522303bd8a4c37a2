//! The `multiraft` program.

#![forbid(unsafe_code)]

use std::process::ExitCode;
use std::thread;
use std::time::Duration;

/// Messages are constantly allocated on one thread and freed on another, which mimalloc handles well.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The interval at which the allocator's free pages return to the kernel.
const PURGE_PERIOD: Duration = Duration::from_secs(2);

fn main() -> ExitCode {
    thread::Builder::new()
        .name("purge".to_owned())
        .spawn(purge_periodically)
        .expect("a new process can start a thread");
    multiraft_server::program::run()
}

/// mimalloc returns free pages after a delay, but checks that delay only during allocations. An idle process would keep its peak.
fn purge_periodically() {
    loop {
        thread::sleep(PURGE_PERIOD);
        mimalloc::collect(/* force */ false);
    }
}
