//! What this process takes of its machine.

use std::fs::read_to_string;
use std::path::Path;
use std::time::Duration;

use multiraft_logdb::raise_open_files;
use rustix::time::{ClockId, clock_gettime};

/// What a process may open where the system does not say.
const USUAL_FILES: u64 = 1024;

/// The files that clients of the API may take. A quarter is left to log, store and peers.
pub(crate) fn files_for_clients() -> usize {
    let files = raise_open_files().unwrap_or(USUAL_FILES);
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
    memory_limit_below(Path::new("/"))
}

fn memory_limit_below(root: &Path) -> Option<u64> {
    let mut limits = Vec::from_iter(kibibytes_in(&root.join("proc/meminfo"), "MemTotal:"));
    let cgroups = read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    for (hierarchy, path) in cgroups.lines().filter_map(|line| line.split_once(":/")) {
        let (mount, file) = match hierarchy.split_once(':') {
            Some((_, "")) => ("sys/fs/cgroup", "memory.max"),
            Some((_, "memory")) => ("sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => continue,
        };
        let files = Path::new(path)
            .ancestors()
            .map(|cgroup| root.join(mount).join(cgroup).join(file));
        limits
            .extend(files.filter_map(|file| read_to_string(file).ok()?.trim().parse::<u64>().ok()));
    }
    limits.into_iter().min()
}

/// The bytes in a line such as `VmRSS: 1024 kB`.
fn kibibytes_in(file: &Path, field: &str) -> Option<u64> {
    let text = read_to_string(file).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(field))?;
    Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_machine_and_cgroups_counts() -> std::io::Result<()> {
        let root = tempfile::tempdir()?;
        for (file, text, limit) in [
            ("proc/meminfo", "MemFree: 1 kB\nMemTotal:   8 kB\n", 8192),
            ("proc/self/cgroup", "4:memory:/old\n0::/slice/unit\n", 8192),
            ("sys/fs/cgroup/slice/unit/memory.max", "max\n", 8192),
            ("sys/fs/cgroup/slice/memory.max", "7000\n", 7000),
            ("sys/fs/cgroup/memory.max", "6000\n", 6000),
            (
                "sys/fs/cgroup/memory/old/memory.limit_in_bytes",
                "5000\n",
                5000,
            ),
        ] {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap_or(root.path()))?;
            std::fs::write(path, text)?;
            assert_eq!(memory_limit_below(root.path()), Some(limit), "{file}");
        }
        Ok(())
    }
}
