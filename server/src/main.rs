//! The `multiraft` program.

#![forbid(unsafe_code)]

use std::process::ExitCode;

/// Messages are constantly allocated on one thread and freed on another, which mimalloc handles well.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    multiraft_server::program::run()
}
