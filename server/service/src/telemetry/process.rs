//! What this process takes of its machine.

use std::fs::read_to_string;
use std::path::Path;
use std::time::Duration;

use multiraft_logdb::raise_open_files;
use rustix::time::{ClockId, clock_gettime};

use super::cgroup::MemoryLimit;

/// What a process may open where the system does not say.
const DEFAULT_FILE_LIMIT: u64 = 1024;

/// The files that clients of the API may take. A quarter is left to log, store and peers.
pub(crate) fn files_for_clients() -> usize {
    let files = raise_open_files().unwrap_or(DEFAULT_FILE_LIMIT);
    usize::try_from(files - files / 4).unwrap_or(usize::MAX)
}

pub fn resident_bytes() -> Option<u64> {
    kibibytes_in(Path::new("/proc/self/status"), "VmRSS:")
}

pub(crate) fn virtual_bytes() -> Option<u64> {
    kibibytes_in(Path::new("/proc/self/status"), "VmSize:")
}

/// The start of this process, in seconds since 1970.
pub(crate) fn start_seconds() -> Option<u64> {
    const TICKS_PER_SECOND: u64 = 100; // USER_HZ
    let (machine, own) = (
        read_to_string("/proc/stat").ok()?,
        read_to_string("/proc/self/stat").ok()?,
    );
    let boot = machine
        .lines()
        .find_map(|line| line.strip_prefix("btime "))?;
    let ticks = own.rsplit_once(')')?.1.split_whitespace().nth(19)?; // field 22, behind the program's name
    Some(boot.parse::<u64>().ok()? + ticks.parse::<u64>().ok()? / TICKS_PER_SECOND)
}

/// The machine's memory, or the lowest limit of this process's cgroup and its parents.
pub fn memory_limit() -> Option<u64> {
    MemoryLimit::read().bytes
}

/// The bytes in a line such as `VmRSS: 1024 kB`.
pub(super) fn kibibytes_in(file: &Path, field: &str) -> Option<u64> {
    Some(number_in(&read_to_string(file).ok()?, field)? << 10)
}

/// The number behind the word `field` at the start of a line.
pub(super) fn number_in(text: &str, field: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        words.next().filter(|name| *name == field)?;
        words.next()?.parse().ok()
    })
}

/// The busy and the total time of the machine's processors, in ticks.
pub(crate) fn machine_ticks() -> Option<(u64, u64)> {
    let stat = read_to_string("/proc/stat").ok()?;
    // user, nice, system, idle, iowait, irq, softirq, steal
    let fields = stat.split_whitespace().skip(1).take(8);
    let ticks: Vec<u64> = fields
        .map(|field| field.parse().ok())
        .collect::<Option<_>>()?;
    let total: u64 = ticks.iter().sum();
    Some((total - ticks.get(3)? - ticks.get(4)?, total))
}

pub fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}
