//! A cgroup with a limit of memory, in which the kernel kills a node that takes more.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

/// It exists while this lives.
#[derive(Debug)]
pub struct MemoryCgroup {
    folder: PathBuf,
}

impl MemoryCgroup {
    /// Creates one below `parent`, or else below this process's cgroup of version 1.
    pub fn create(parent: Option<&Path>, limit_bytes: u64) -> io::Result<Self> {
        static CREATED: AtomicU32 = AtomicU32::new(0);
        let parent = parent.map_or_else(own_folder, |it| Ok(it.to_owned()))?;
        let number = CREATED.fetch_add(1, Ordering::Relaxed);
        let folder = parent.join(format!("multiraft-test-{}-{number}", std::process::id()));
        fs::create_dir(&folder)?;
        let cgroup = Self { folder };
        let files = [
            ("memory.limit_in_bytes", "memory.swappiness"),
            ("memory.max", "memory.swap.max"),
        ];
        let (limit, swap) = files
            .into_iter()
            .map(|(limit, swap)| (cgroup.folder.join(limit), cgroup.folder.join(swap)))
            .find(|(limit, _)| limit.exists())
            .ok_or_else(|| io::Error::other("the cgroup has no memory controller"))?;
        fs::write(limit, limit_bytes.to_string())?;
        if swap.exists() {
            fs::write(swap, "0")?;
        }
        Ok(cgroup)
    }

    /// A command that enters the cgroup, and then becomes the program.
    pub fn command(&self, program: &Path) -> Command {
        let mut shell = Command::new("sh");
        shell.args(["-c", r#"echo $$ >"$0/cgroup.procs" && exec "$@""#]);
        shell.arg(&self.folder).arg(program);
        shell
    }

    /// The number of processes that the kernel has killed in it.
    pub fn kills(&self) -> io::Result<u64> {
        let events = fs::read_to_string(self.folder.join("memory.oom_control"))
            .or_else(|_| fs::read_to_string(self.folder.join("memory.events")))?;
        let count = events.lines().find_map(|it| it.strip_prefix("oom_kill "));
        count.unwrap_or_default().parse().map_err(io::Error::other)
    }
}

fn own_folder() -> io::Result<PathBuf> {
    let memberships = fs::read_to_string("/proc/self/cgroup")?;
    let own = memberships
        .lines()
        .find_map(|it| it.split_once(":memory:/"));
    let (_, path) = own.ok_or_else(|| io::Error::other("cgroups of version 2 need --cgroup"))?;
    Ok(Path::new("/sys/fs/cgroup/memory").join(path))
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.folder) {
            eprintln!("{}: {error}", self.folder.display());
        }
    }
}
