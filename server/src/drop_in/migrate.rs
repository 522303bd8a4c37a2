//! Converts the data directories that earlier releases of `multiraft etcd` have left.
//!
//! | Release | What it stored | Conversion |
//! |---|---|---|
//! | 0.1.2 | The node's files directly in `--data-dir` (the *flat layout*) | They move into `member`. |
//! | 0.1.2 | A placeholder file at the path `member` | It is removed. |
//! | 0.1.2 | Self-signed certificates at `fixtures/FLAG.pem`, with their keys at `FLAG.key` | They move to etcd's paths. |
//! | 0.2.0 | A directory as the placeholder `member/snap/db` | A file replaces it. |
//!
//! If the process is killed during a conversion, the next start completes it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use multiraft_transport::CertificateFiles;

use super::auto_tls::has_content;
use super::data_dir::{DataDir, NODE_FILES, create, has_raft_log, move_entry};

/// Whether the directory has the flat layout. Fails if it also has a node's data in `member`.
pub(super) fn has_flat_layout(dir: &DataDir) -> io::Result<bool> {
    let is_flat = has_raft_log(&dir.root)?;
    if is_flat && has_raft_log(&dir.member())? {
        return Err(io::Error::other(
            "both log and member/log have a member's data: move member away, or log, kv and snapshots",
        ));
    }
    Ok(is_flat)
}

/// Moves the node's files from the flat layout into `member`, if that is possible. Returns the node's data directory.
pub(super) fn move_node_files(dir: &DataDir) -> io::Result<PathBuf> {
    if !is_movable(&dir.root)? {
        tracing::warn!(dir = %dir.root.display(), "a part of the data is a link or a mount point, so the data stays outside `member`");
        return Ok(dir.root.clone());
    }
    let _lock = lock_log(&dir.root)?;
    let member = dir.member();
    remove_member_file(&member)?;
    create(&member)?;
    NODE_FILES
        .iter()
        .try_for_each(|name| move_entry(name, &dir.root, &member))?;
    tracing::info!(dir = %member.display(), "the data has moved below `member`");
    Ok(member)
}

/// Whether the node's files can be renamed into `member`. That is not possible if one is a symbolic link or a mount point.
fn is_movable(root: &Path) -> io::Result<bool> {
    let (device, root) = (root.metadata()?.dev(), root.canonicalize()?);
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default(); // a bind mount may have the same device
    let is_link_or_mount_point = |path: PathBuf| {
        path.symlink_metadata().is_ok_and(|metadata| {
            metadata.is_symlink() || (metadata.is_dir() && metadata.dev() != device)
        }) || mounts.split(' ').any(|word| Path::new(word) == path)
    };
    Ok(!NODE_FILES
        .iter()
        .map(|name| root.join(name))
        .any(is_link_or_mount_point))
}

/// Locks the log of the flat layout, so that it is not moved while another process uses it.
fn lock_log(root: &Path) -> io::Result<File> {
    let file = File::options()
        .append(true)
        .create(true)
        .open(root.join("log/LOCK"))?;
    file.try_lock()
        .map_err(|error| io::Error::other(format!("another process uses it: log/LOCK: {error}")))?;
    Ok(file)
}

/// Removes the placeholder file of release 0.1.2 at the path `member`, if it exists.
pub(super) fn remove_member_file(member: &Path) -> io::Result<()> {
    if member.is_file() {
        fs::remove_file(member)?;
    }
    Ok(())
}

/// Fails if the placeholder directory of release 0.2.0 is not empty. `cp FILE member/snap/db` puts the file inside it.
pub(super) fn check_database_directory(database: &Path) -> io::Result<()> {
    if fs::read_dir(database).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(io::Error::other(
            "a file was copied into the placeholder member/snap/db, which restores nothing: take it out, and run `etcdutl \
            snapshot restore` with an empty directory",
        ));
    }
    Ok(())
}

/// Removes the placeholder directory of release 0.2.0, if it exists.
pub(super) fn remove_database_directory(database: &Path) -> io::Result<()> {
    if database.is_dir() {
        fs::remove_dir(database)?;
    }
    Ok(())
}

/// Moves a self-signed certificate of release 0.1.2, and its key, from `fixtures` to the paths in `files`.
pub(super) fn move_certificate(fixtures: &Path, files: &CertificateFiles) -> io::Result<()> {
    let stem = files.certificate.name.trim_start_matches('-');
    let [certificate, key] = ["pem", "key"].map(|end| fixtures.join(format!("{stem}.{end}")));
    if !has_content(&certificate) {
        return Ok(());
    }
    // The key moves first. After an interrupted move, it is therefore at its new path already.
    if has_content(&key) {
        fs::remove_file(&files.certificate.path).ok(); // a crash must not leave another certificate beside this key
        fs::rename(key, &files.key.path)?;
    }
    if has_content(&files.key.path) {
        fs::rename(certificate, &files.certificate.path)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::drop_in::auto_tls::SelfSigned;

    const FLAT_LAYOUT: [&str; 4] = [
        "client-addresses",
        "snapshots/OWNER",
        "kv/version",
        "log/IDENTITY",
    ];

    fn with_files(files: &[&str]) -> io::Result<(tempfile::TempDir, DataDir)> {
        let root = tempfile::tempdir()?;
        for file in files {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap_or(&path))?;
            fs::write(path, file)?;
        }
        let dir = DataDir::new(root.path().to_owned(), None);
        Ok((root, dir))
    }

    #[test]
    fn a_move_is_completed_after_a_kill_at_any_step() -> io::Result<()> {
        for steps in 0..=2 + NODE_FILES.len() {
            let (_root, dir) = with_files(&FLAT_LAYOUT)?;
            // Step 0 is the layout of release 0.1.2. Step 1 removes its placeholder, step 2 creates `member`, and each later step
            // moves one entry.
            match steps {
                0 => fs::write(dir.member(), "a placeholder")?,
                1 => {}
                _ => create(&dir.member())?,
            }
            for name in &NODE_FILES[..steps.saturating_sub(2)] {
                move_entry(name, &dir.root, &dir.member())?;
            }
            assert_eq!(dir.prepare()?, dir.member());
            for file in FLAT_LAYOUT {
                assert_eq!(fs::read_to_string(dir.member().join(file))?, file);
            }
            assert_eq!(fs::read_dir(&dir.root)?.count(), 1);
        }
        Ok(())
    }

    #[test]
    fn locked_symlinked_or_ambiguous_data_is_not_moved() -> io::Result<()> {
        for other in [
            "member/log/IDENTITY",
            "member/snap/db",
            "member/snap/db/backup.db",
            "member/wal/0-0.wal",
        ] {
            let (_root, dir) = with_files(&[&FLAT_LAYOUT[..], &[other]].concat())?;
            assert!(
                dir.prepare().is_err() && dir.root.join("kv").exists(),
                "{other}"
            );
        }
        let (_root, dir) = with_files(&FLAT_LAYOUT)?;
        let lock = lock_log(&dir.root)?;
        assert!(dir.prepare().is_err() && !dir.member().exists());
        drop(lock);
        fs::rename(dir.root.join("log"), dir.root.join("fast"))?;
        std::os::unix::fs::symlink("fast", dir.root.join("log"))?;
        assert_eq!(dir.prepare()?, dir.root);
        Ok(())
    }

    #[test]
    fn a_certificate_is_moved_after_a_kill_at_any_step() -> io::Result<()> {
        let (old_certificate, old_key) = ("peer-auto-tls.pem", "peer-auto-tls.key");
        for key in [old_key, "peer/key.pem"] {
            let (_root, dir) = with_files(&[old_certificate, key])?;
            let hosts = vec!["localhost".to_owned()];
            let self_signed = SelfSigned::new("--peer-auto-tls", &dir.root, hosts, 1);
            self_signed.make().map_err(io::Error::other)?;
            let read = |name| fs::read_to_string(dir.root.join(name));
            assert_eq!(read("peer/cert.pem")?, old_certificate);
            assert_eq!(read("peer/key.pem")?, key);
            assert!(read(old_certificate).is_err() && read(old_key).is_err());
        }
        Ok(())
    }

    #[test]
    fn half_a_pair_is_not_moved() -> io::Result<()> {
        for half in ["auto-tls.pem", "auto-tls.key"] {
            let (_root, dir) = with_files(&[half])?;
            let self_signed = SelfSigned::new("--auto-tls", &dir.root, Vec::new(), 1);
            self_signed.make().map_err(io::Error::other)?;
            for name in ["client/cert.pem", "client/key.pem"] {
                assert!(fs::read_to_string(dir.root.join(name))?.starts_with("-----BEGIN"));
            }
        }
        Ok(())
    }
}
