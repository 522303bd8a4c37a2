//! Single flipped bits in the files of a store.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

const EDGE_BYTES: u64 = 256;

/// Flips one bit, and gives its file and position. `None`: the file is gone, as after a merge.
pub fn flip_bit(store: &Path, random: &mut StdRng) -> Option<(PathBuf, u64)> {
    let mut all = files(store);
    all.sort();
    let path = all.choose(random)?;
    let file = File::options().read(true).write(true).open(path).ok()?;
    let bytes = file.metadata().ok()?.len().max(1);
    // Headers, indexes and trailers lie at the two ends of a file.
    let near = random.random_range(0..bytes.min(EDGE_BYTES));
    let at = match random.random_range(0..3) {
        0 => near,
        1 => bytes - 1 - near,
        _ => random.random_range(0..bytes),
    };
    let (mut byte, bit) = ([0], random.random_range(0..8));
    file.read_exact_at(&mut byte, at).ok()?;
    file.write_all_at(&[byte[0] ^ (1 << bit)], at).unwrap();
    Some((path.clone(), at * 8 + bit))
}

/// The files below a directory. Without the version mark: a store with another one is refused, not replaced.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(about) if about.is_dir() => found.extend(files(&entry.path())),
            Ok(about) if about.len() > 0 && entry.file_name() != "version" => {
                found.push(entry.path());
            }
            Ok(_) | Err(_) => {}
        }
    }
    found
}
