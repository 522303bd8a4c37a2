//! Reads the memory and CPU limits that cgroups of version 1 or 2 impose on this process. The memory and saturation tasks use them.
//!
//! The limit of each visible ancestor cgroup applies too, and the other processes in that ancestor count against its limit.

use std::collections::BTreeSet;
use std::fs::read_to_string;
use std::path::{Path, PathBuf};

use super::process::{number_in, proc_field_bytes};

/// The fields of `memory.stat` that the kernel cannot reclaim without swap. The page cache and mapped files are not among them.
const UNRECLAIMABLE_V1: &[&str] = &["total_rss", "total_shmem"];
const UNRECLAIMABLE_V2: &[&str] = &[
    "anon",
    "shmem",
    "sock",
    "kernel_stack",
    "pagetables",
    "slab_unreclaimable",
];

/// The directory of one cgroup in the file system.
#[derive(Debug)]
enum Cgroup {
    V1(PathBuf),
    V2(PathBuf),
}

/// Returns the process's cgroups for one controller, each followed by its ancestors. In a container, only the root cgroup's
/// directory exists, and reads of the others return `None`.
fn cgroups(root: &Path, controller: &str) -> Vec<Cgroup> {
    let mount = root.join("sys/fs/cgroup");
    let memberships = read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    let mut found = Vec::new();
    for (hierarchy, path) in memberships.lines().filter_map(|line| line.split_once(":/")) {
        let paths = Path::new(path).ancestors();
        match hierarchy.split_once(':') {
            // Each line is `ID:CONTROLLERS:/PATH`. Version 2 lists no controllers.
            Some((_, "")) => found.extend(paths.map(|path| Cgroup::V2(mount.join(path)))),
            Some((_, names)) if names.split(',').any(|name| name == controller) => {
                found.extend(paths.map(|path| Cgroup::V1(mount.join(controller).join(path))));
            }
            // A hierarchy of other controllers.
            Some(_) | None => {}
        }
    }
    found
}

impl Cgroup {
    fn read(&self, file: &str) -> Option<String> {
        let (Self::V1(folder) | Self::V2(folder)) = self;
        read_to_string(folder.join(file)).ok()
    }

    fn number(&self, file: &str) -> Option<u64> {
        self.read(file)?.trim().parse().ok()
    }

    fn memory_limit(&self) -> Option<u64> {
        match self {
            Self::V1(_) => {
                // `hierarchical_memory_limit` includes the limits of ancestors that a container cannot see.
                let stat = self.read("memory.stat").unwrap_or_default();
                number_in(&stat, "hierarchical_memory_limit")
                    .or_else(|| self.number("memory.limit_in_bytes"))
            }
            // Above `memory.high`, the kernel stalls the process instead of killing it.
            Self::V2(_) => ["memory.max", "memory.high"]
                .into_iter()
                .filter_map(|file| self.number(file))
                .min(),
        }
    }

    fn unreclaimable_bytes(&self) -> Option<u64> {
        let fields = match self {
            Self::V1(_) => UNRECLAIMABLE_V1,
            Self::V2(_) => UNRECLAIMABLE_V2,
        };
        let stat = self.read("memory.stat")?;
        Some(
            fields
                .iter()
                .filter_map(|field| number_in(&stat, field))
                .sum(),
        )
    }

    /// Returns the CPU quota in cores, or `None` if the cgroup has none.
    #[expect(clippy::cast_precision_loss, reason = "microseconds of one period")]
    fn cores(&self) -> Option<f64> {
        let (quota, period) = match self {
            Self::V1(_) => (
                self.number("cpu.cfs_quota_us")?,
                self.number("cpu.cfs_period_us")?,
            ),
            Self::V2(_) => {
                let text = self.read("cpu.max")?;
                let (quota, period) = text.trim().split_once(' ')?;
                (quota.parse().ok()?, period.parse().ok()?)
            }
        };
        Some(quota as f64 / period as f64)
    }
}

/// The memory limits at one moment. They can change while the process runs.
#[derive(Debug)]
pub(crate) struct MemoryLimit {
    /// The lowest limit, or else the machine's memory. `None` if the system reports neither.
    pub bytes: Option<u64>,
    /// The cgroups whose limit is below the machine's memory, each with that limit in bytes.
    limited: Vec<(Cgroup, u64)>,
    /// The path of `/proc/self/status`.
    process_status: PathBuf,
}

impl MemoryLimit {
    /// Reads the limits. `stated` is a further limit from the settings, which this process may be unable to see.
    pub fn read(stated: Option<u64>) -> Self {
        let mut limit = Self::read_under(Path::new("/"));
        limit.bytes = limit.bytes.into_iter().chain(stated).min();
        limit
    }

    /// Reads the limits from the file system at `root`, which tests replace.
    fn read_under(root: &Path) -> Self {
        let machine_bytes = proc_field_bytes(&root.join("proc/meminfo"), "MemTotal:");
        let limited: Vec<_> = cgroups(root, "memory")
            .into_iter()
            .filter_map(|cgroup| cgroup.memory_limit().map(|limit| (cgroup, limit)))
            .filter(|(_, limit)| machine_bytes.is_none_or(|machine_bytes| *limit < machine_bytes))
            .collect();
        Self {
            bytes: limited
                .iter()
                .map(|(_, limit)| *limit)
                .min()
                .or(machine_bytes),
            limited,
            process_status: root.join("proc/self/status"),
        }
    }

    /// Returns the bytes that the process can still allocate before it reaches a limit. An unreadable file counts as zero usage.
    ///
    /// Memory usage outside the limited cgroups is ignored, because some caches, such as that of ZFS, appear as used but shrink
    /// on demand.
    pub fn available_bytes(&self) -> u64 {
        let process_bytes = proc_field_bytes(&self.process_status, "RssAnon:").unwrap_or(0);
        self.limited
            .iter()
            .filter_map(|(cgroup, limit)| Some(limit.saturating_sub(cgroup.unreclaimable_bytes()?)))
            .fold(
                self.bytes.unwrap_or(u64::MAX).saturating_sub(process_bytes),
                u64::min,
            )
    }
}

/// Returns the number of online processors in the process's affinity mask. The standard library's count would not do, because it
/// rounds a quota of 1.9 cores down to 1.
fn allowed_processors(root: &Path) -> Option<f64> {
    // A list has numbers and ranges, as in `0-3,8`.
    let parse = |list: &str| -> Option<BTreeSet<u32>> {
        let mut processors = BTreeSet::new();
        for range in list.trim().split(',') {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            processors.extend(first.parse::<u32>().ok()?..=last.parse().ok()?);
        }
        Some(processors)
    };
    let status = read_to_string(root.join("proc/self/status")).ok()?;
    let mut lines = status.lines();
    let mut allowed = parse(lines.find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?)?;
    let online = read_to_string(root.join("sys/devices/system/cpu/online")).ok();
    if let Some(online) = online.as_deref().and_then(parse) {
        allowed.retain(|processor| online.contains(processor));
    }
    u32::try_from(allowed.len().max(1)).ok().map(f64::from)
}

/// The CPU quotas at one moment.
#[derive(Debug)]
pub(crate) struct CpuLimit {
    /// The lowest quota, in cores, or the number of processors that the process may run on. It is infinite if neither is known.
    pub cores: f64,
    /// The cgroups that have a CPU quota.
    limited: Vec<Cgroup>,
}

impl CpuLimit {
    pub fn read() -> Self {
        Self::read_under(Path::new("/"))
    }

    /// Reads the quotas from the file system at `root`, which tests replace.
    fn read_under(root: &Path) -> Self {
        let mut limited = cgroups(root, "cpu");
        limited.retain(|cgroup| cgroup.cores().is_some());
        let quotas = limited.iter().filter_map(Cgroup::cores);
        Self {
            cores: (quotas.chain(allowed_processors(root))).fold(f64::INFINITY, f64::min),
            limited,
        }
    }

    /// Returns for each quota the number of throttled periods, and the total number of periods.
    pub fn throttled_periods(&self) -> impl Iterator<Item = (u64, u64)> {
        self.limited.iter().map(|cgroup| {
            let stat = cgroup.read("cpu.stat").unwrap_or_default();
            let count = |field| number_in(&stat, field).unwrap_or(0);
            (count("nr_throttled"), count("nr_periods"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBERSHIPS: &str =
        "5:cpuset:/other\n4:memory:/old\n3:cpu,cpuacct:/old\n0::/slice/unit\n";

    fn write(root: &Path, file: &str, text: &str) {
        let path = root.join(file);
        std::fs::create_dir_all(path.parent().expect("it is below the root")).expect("a folder");
        std::fs::write(path, text).expect("a file");
    }

    fn machine() -> tempfile::TempDir {
        let root = tempfile::tempdir().expect("a folder");
        write(
            root.path(),
            "proc/meminfo",
            "MemFree: 1 kB\nMemTotal:   8 kB\n",
        );
        write(
            root.path(),
            "proc/self/status",
            "VmRSS:\t7 kB\nRssAnon:\t1 kB\n",
        );
        write(root.path(), "proc/self/cgroup", MEMBERSHIPS);
        root
    }

    #[test]
    fn the_lowest_memory_limit_applies_and_the_page_cache_counts_as_available() {
        let root = machine();
        let stat_v2 = "anon_thp 9\nanon 3000\nfile 3900\nfile_mapped 2000\nshmem 100\nsock 10\n";
        let stat_v1 = "rss 1\nhierarchical_memory_limit 4000\ntotal_cache 2000\ntotal_rss 1500\n";
        // Each row adds one file to those of the earlier rows.
        for (file, text, limit, available) in [
            ("slice/unit/memory.max", "max\n", 8192, 7168),
            (
                "memory/memory.limit_in_bytes",
                "9223372036854771712\n",
                8192,
                7168,
            ),
            ("slice/memory.max", "7000\n", 7000, 5976),
            ("memory.max", "6500\n", 6500, 5476),
            ("slice/memory.high", "max\n", 6500, 5476),
            ("memory.high", "6000\n", 6000, 4976),
            ("slice/memory.stat", stat_v2, 6000, 3890),
            ("memory/old/memory.limit_in_bytes", "5000\n", 5000, 3890),
            ("memory/old/memory.stat", stat_v1, 4000, 2500),
        ] {
            write(&root.path().join("sys/fs/cgroup"), file, text);
            let found = MemoryLimit::read_under(root.path());
            assert_eq!(
                (found.bytes, found.available_bytes()),
                (Some(limit), available),
                "{file}"
            );
        }
    }

    #[test]
    fn a_quota_above_one_core_keeps_its_fraction_unless_the_processors_are_fewer() {
        let root = machine();
        write(root.path(), "sys/fs/cgroup/slice/cpu.max", "190000 100000");
        write(root.path(), "sys/devices/system/cpu/online", "0-3\n");
        for (allowed, cores) in [("0-63", "1.9"), ("0,2", "1.9"), ("3-9", "1")] {
            let status = format!("Cpus_allowed_list:\t{allowed}\n");
            write(root.path(), "proc/self/status", &status);
            assert_eq!(CpuLimit::read_under(root.path()).cores.to_string(), cores);
        }
    }

    #[test]
    fn the_lowest_cpu_quota_applies_even_below_one_core() {
        let root = machine();
        // Each row adds or overwrites one file, and keeps those of the earlier rows.
        for (file, text, cores) in [
            ("slice/unit/cpu.max", "max 100000\n", "inf"),
            ("cpu/old/cpu.cfs_period_us", "100000\n", "inf"),
            ("cpu/old/cpu.cfs_quota_us", "-1\n", "inf"),
            ("slice/cpu.max", "25000 50000\n", "0.5"),
            ("cpu/old/cpu.cfs_quota_us", "15000\n", "0.15"),
            ("slice/cpu.stat", "nr_periods 9\nnr_throttled 4\n", "0.15"),
        ] {
            write(&root.path().join("sys/fs/cgroup"), file, text);
            assert_eq!(
                CpuLimit::read_under(root.path()).cores.to_string(),
                cores,
                "{file}"
            );
        }
        let periods: Vec<_> = CpuLimit::read_under(root.path())
            .throttled_periods()
            .collect();
        assert_eq!(periods, [(0, 0), (4, 9)]);
    }
}
