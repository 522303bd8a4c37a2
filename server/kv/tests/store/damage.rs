//! Single flipped bits in the files of a store.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};

/// Bytes of a file that are searched for a header.
const WINDOW_BYTES: u64 = 4 << 20;

/// Flips one bit, and gives its file and position. `None`: the file is gone, as after a merge.
pub fn flip_bit(store: &Path, random: &mut StdRng) -> Option<(PathBuf, u64)> {
    let mut all = files(store);
    all.sort();
    let is_journal = |path: &&PathBuf| path.extension().is_some_and(|e| e == "jnl");
    let journals: Vec<&PathBuf> = all.iter().filter(is_journal).collect();
    // A full journal exists only for a while, and holds the only copy of rarely written rows.
    let path = match journals[..] {
        [full, _, ..] if random.random_bool(0.8) => full,
        [active, ..] if random.random_bool(0.3) => active,
        _ => all.choose(random)?,
    };
    let file = File::options().read(true).write(true).open(path).ok()?;
    let bytes = file.metadata().ok()?.len();
    let anywhere = random.random_range(0..bytes.max(1));
    let at = header_near(&file, anywhere, random).unwrap_or(anywhere);
    let (mut byte, bit) = ([0], random.random_range(0..8));
    file.read_exact_at(&mut byte, at).ok()?;
    file.write_all_at(&[byte[0] ^ (1 << bit)], at).unwrap();
    Some((path.clone(), at * 8 + bit))
}

/// A position in the header of a journal's record. Most bytes of a store are under a checksum; these are not.
fn header_near(file: &File, at: u64, random: &mut StdRng) -> Option<u64> {
    let begin = at - at % WINDOW_BYTES;
    let mut window = vec![0; usize::try_from(WINDOW_BYTES).unwrap()];
    let read = file.read_at(&mut window, begin).ok()?;
    let is_header = |bytes: &[u8]| matches!(bytes, [2, 0, 0, 1..=9, 0, 0, 0, 0, 0, 0, 0]);
    let found = window[..read].windows(11).enumerate();
    let headers = found.filter(|(_, bytes)| is_header(bytes));
    let (header, _) = headers.choose(random)?;
    // The kind of the record, or any of its fields, or the start of its batch.
    let offset = match random.random_range(0..4) {
        0 | 1 => header + random.random_range(0..3),
        2 => header + random.random_range(3..21),
        _ => header.checked_sub(random.random_range(1..14))?,
    };
    Some(begin + offset as u64)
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
