//! A small disk that can be filled: a tmpfs of its own.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Enough for a node that keeps 256 MiB free, as long as nobody fills it.
const DISK_BYTES: u64 = 512 << 20;
/// The free space of a healthy disk, about which `top` does not warn.
pub const ROOM_BYTES: u64 = 8 << 30;
const PIECE_BYTES: usize = 1 << 20;

/// Whether there can be small disks here.
///
/// # Errors
/// Why not.
pub fn check_small_disks() -> Result<(), String> {
    let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
    SmallDisk::mount(dir.path()).map(drop)
}

/// Mounted while this lives.
#[derive(Debug)]
pub struct SmallDisk {
    at: PathBuf,
}

impl SmallDisk {
    /// Mounts one at a directory that is made for it.
    ///
    /// # Errors
    /// Only root may.
    pub fn mount(at: &Path) -> Result<Self, String> {
        std::fs::create_dir_all(at).map_err(|error| error.to_string())?;
        mount(at, &format!("size={DISK_BYTES},mode=700"))?;
        Ok(Self { at: at.to_owned() })
    }

    /// Changes its size, so that this many bytes are free. Free bytes take no memory.
    pub fn leave_free(&self, bytes: u64) -> Result<(), String> {
        let disk = rustix::fs::statvfs(&self.at).map_err(|error| error.to_string())?;
        let used_bytes = (disk.f_blocks - disk.f_bfree) * disk.f_frsize;
        self.resize(used_bytes + bytes)
    }

    pub fn resize(&self, bytes: u64) -> Result<(), String> {
        mount(&self.at, &format!("remount,size={bytes}"))
    }

    fn ballast(&self) -> PathBuf {
        self.at.join("ballast")
    }

    /// Writes until there is no room, beside what was written before.
    ///
    /// # Errors
    /// Any error but that there is no room.
    pub fn fill(&self) -> std::io::Result<()> {
        let mut ballast = File::options()
            .create(true)
            .append(true)
            .open(self.ballast())?;
        let mut piece = vec![1; PIECE_BYTES];
        while !piece.is_empty() {
            match ballast.write(&piece) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::StorageFull => {
                    piece.truncate(piece.len() / 2);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// There is room again. Faults overlap: another one may have made it already.
    ///
    /// # Errors
    /// Any error but that nothing fills it.
    pub fn free(&self) -> std::io::Result<()> {
        match std::fs::remove_file(self.ballast()) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}

fn mount(at: &Path, options: &str) -> Result<(), String> {
    let mut mount = Command::new("mount");
    mount
        .args(["-t", "tmpfs", "-o", options, "multiraft-test"])
        .arg(at);
    let output = mount.output().map_err(|error| error.to_string())?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
    }
    Ok(())
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        for _ in 0..100 {
            let unmounted = Command::new("umount").arg(&self.at).output();
            if unmounted.is_ok_and(|output| output.status.success()) {
                return;
            }
            std::thread::sleep(Duration::from_millis(50)); // a killed process may hold it for a moment
        }
        eprintln!("{} is still mounted", self.at.display());
    }
}
