//! A small disk that can be filled: a tmpfs of its own, or ext4 on a loop device.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use multiraft_engine::space::Volume;
use rustix::fs::{FallocateFlags, fallocate, statvfs};

use super::Problem;

/// Enough for a node that keeps 256 MiB free, as long as nobody fills it.
const DISK_BYTES: u64 = 512 << 20;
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

    /// Mounts a volume of a fixed size. The files of a tmpfs would count against their writer's limit of memory.
    pub fn mount_ext4(at: &Path, bytes: u64) -> Result<Self, Problem> {
        std::fs::create_dir_all(at)?;
        // The loop device keeps the deleted image until the volume is unmounted.
        let image = tempfile::NamedTempFile::new_in(at.with_file_name(""))?;
        image.as_file().set_len(bytes)?;
        let mut format = Command::new("mkfs.ext4");
        run(format.args(["-q", "-m0", "-b4096"]).arg(image.path())).map_err(Problem)?;
        run(Command::new("mount")
            .arg("-oloop")
            .arg(image.path())
            .arg(at))
        .map_err(Problem)?;
        Ok(Self { at: at.to_owned() })
    }

    /// Grows the ballast until at most so many bytes are free, or their share on a small volume.
    pub fn occupy(&self, free_of_large: u64) -> std::io::Result<()> {
        let disk = statvfs(&self.at)?;
        let volume = Volume::of_blocks(disk.f_blocks, disk.f_bavail, disk.f_frsize);
        let surplus = volume
            .free_bytes
            .saturating_sub(volume.scale(free_of_large));
        if surplus > 0 {
            let ballast = self.open_ballast()?;
            fallocate(
                &ballast,
                FallocateFlags::empty(),
                ballast.metadata()?.len(),
                surplus,
            )?;
        }
        Ok(())
    }

    /// Changes the size of a tmpfs, so that this many bytes are free. Free bytes take no memory.
    pub fn leave_free(&self, bytes: u64) -> Result<(), String> {
        let disk = statvfs(&self.at).map_err(|error| error.to_string())?;
        let used_bytes = (disk.f_blocks - disk.f_bfree) * disk.f_frsize;
        self.resize(used_bytes + bytes)
    }

    pub fn resize(&self, bytes: u64) -> Result<(), String> {
        mount(&self.at, &format!("remount,size={bytes}"))
    }

    fn ballast(&self) -> PathBuf {
        self.at.join("ballast")
    }

    fn open_ballast(&self) -> std::io::Result<File> {
        File::options()
            .create(true)
            .append(true)
            .open(self.ballast())
    }

    /// Writes until there is no room, beside what was written before.
    ///
    /// # Errors
    /// Any error but that there is no room.
    pub fn fill(&self) -> std::io::Result<()> {
        let mut ballast = self.open_ballast()?;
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
    run(&mut mount)
}

fn run(command: &mut Command) -> Result<(), String> {
    let output = command.output().map_err(|error| error.to_string())?;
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
