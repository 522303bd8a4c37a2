//! Reads this process's resource usage and limits: memory, processor time and file descriptors.

use std::fs::read_to_string;
use std::path::Path;
use std::time::Duration;

use multiraft_logdb::raise_open_files;
use rustix::time::{ClockId, clock_gettime};

/// The assumed limit for open files, if the system reports none.
const DEFAULT_FILE_LIMIT: u64 = 1024;

/// Returns the number of file descriptors that API clients may use. A quarter of the limit is left for the log, the
/// store and peers.
pub(crate) fn files_for_clients() -> usize {
    let files = raise_open_files().unwrap_or(DEFAULT_FILE_LIMIT);
    usize::try_from(files - files / 4).unwrap_or(usize::MAX)
}

/// Returns the physical memory that this process uses.
pub fn resident_bytes() -> Option<u64> {
    proc_field_bytes(Path::new("/proc/self/status"), "VmRSS:")
}

pub(crate) fn virtual_bytes() -> Option<u64> {
    proc_field_bytes(Path::new("/proc/self/status"), "VmSize:")
}

/// Returns the start time of this process, in seconds since 1970.
pub(crate) fn start_seconds() -> Option<u64> {
    const TICKS_PER_SECOND: u64 = 100; // USER_HZ
    let (system_stat, process_stat) = (
        read_to_string("/proc/stat").ok()?,
        read_to_string("/proc/self/stat").ok()?,
    );
    let boot_seconds = system_stat
        .lines()
        .find_map(|line| line.strip_prefix("btime "))?;
    let ticks = process_stat
        .rsplit_once(')')?
        .1
        .split_whitespace()
        .nth(19)?; // field 22; the program's name is field 2
    Some(boot_seconds.parse::<u64>().ok()? + ticks.parse::<u64>().ok()? / TICKS_PER_SECOND)
}

/// Returns the value of a line such as `VmRSS: 1024 kB`, in bytes.
pub(super) fn proc_field_bytes(file: &Path, field: &str) -> Option<u64> {
    Some(number_in(&read_to_string(file).ok()?, field)? << 10)
}

/// Returns the number that follows the word `field` at the start of a line.
pub(super) fn number_in(text: &str, field: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        words.next().filter(|name| *name == field)?;
        words.next()?.parse().ok()
    })
}

/// Returns the busy time and the total time of the machine's processors, in ticks.
pub(crate) fn machine_ticks() -> Option<(u64, u64)> {
    let stat = read_to_string("/proc/stat").ok()?;
    // user, nice, system, idle, iowait, irq, softirq, steal
    let fields = stat.split_whitespace().skip(1).take(8);
    let ticks: Vec<u64> = fields
        .map(|field| field.parse().ok())
        .collect::<Option<_>>()?;
    let total: u64 = ticks.iter().sum();
    // The busy time is the total without idle and iowait.
    Some((total - ticks.get(3)? - ticks.get(4)?, total))
}

/// Returns the processor time that this process has used.
pub fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}
