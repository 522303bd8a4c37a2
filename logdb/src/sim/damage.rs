//! Damage to the last batches of a log on a simulated disk.

use std::ops::Range;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{Inode, SimDisk};
use crate::format::{HEADER_BYTES, Header};
use crate::index_file;
use crate::segment::SegmentId;

/// The most batches that one call damages.
const MAX_BATCHES: usize = 3;

/// A batch in a segment file.
struct Placed {
    /// Its offsets, without the padding.
    bytes: Range<usize>,
    /// The oldest needed segment, according to its header.
    oldest: SegmentId,
}

impl SimDisk {
    /// Damages the last one to three batches of the log on this disk, which no process may have open. Each gets a flipped bit, or is
    /// overwritten with garbage. Returns their number.
    ///
    /// The damage looks like a torn write, so the next start cuts these batches and does not refuse the log. The result is 0 where no such
    /// damage is possible:
    ///
    /// - The log has no batch.
    /// - The last segment has an index file, as after a clean shutdown. A start does not read that segment.
    /// - The log without its last batch needs a segment that is freed.
    pub fn damage_last_batches(&self, seed: u64) -> usize {
        let names = self.names();
        let ids = names.iter().filter_map(|n| SegmentId::from_file_name(n));
        let mut used = ids.rev().map(|id| (id, self.batches_of(id)));
        let Some((id, batches)) = used.find(|(_, batches)| !batches.is_empty()) else {
            return 0;
        };
        if names.contains(&index_file::file_name(id)) {
            return 0;
        }
        let previous = self.batches_of(SegmentId(id.0 - 1));
        let opens_without = |count: &usize| {
            let last_kept = batches[..batches.len() - count].last().or(previous.last());
            let oldest = last_kept.map_or(SegmentId(1), |batch| batch.oldest);
            names.contains(&oldest.file_name())
        };
        let mut rng = SmallRng::seed_from_u64(seed);
        let wanted = rng.random_range(1..=MAX_BATCHES.min(batches.len()));
        let count = (1..=wanted).rfind(opens_without).unwrap_or(0);
        let disk = self.state.lock();
        let mut inode = disk.names[&id.file_name()].lock();
        for (nth, Placed { bytes, .. }) in batches[batches.len() - count..].iter().enumerate() {
            if rng.random_ratio(1, 3) {
                inode.garble(bytes.clone(), &mut rng);
            } else if nth == 0 {
                inode.flip_in(bytes.clone(), &mut rng);
            } else {
                // A valid header would prove that the batch before it was durable.
                inode.flip_in(bytes.start..bytes.start + HEADER_BYTES, &mut rng);
            }
        }
        count
    }

    /// Returns the batches of a segment, which may be missing. Their checksums are not verified.
    fn batches_of(&self, id: SegmentId) -> Vec<Placed> {
        let disk = self.state.lock();
        let Some(inode) = disk.names.get(&id.file_name()) else {
            return Vec::new();
        };
        let file = &inode.lock().cached;
        let (mut batches, mut start) = (Vec::new(), 0);
        while let Some((_, header)) = Header::decode_unverified(&file[start..])
            && header.padded_bytes() <= (file.len() - start) as u64
        {
            batches.push(Placed {
                bytes: start..start + usize::try_from(header.unpadded_bytes()).unwrap(),
                oldest: header.oldest,
            });
            start += usize::try_from(header.padded_bytes()).unwrap();
        }
        batches
    }
}

impl Inode {
    fn garble(&mut self, range: Range<usize>, rng: &mut SmallRng) {
        rng.fill(&mut self.cached[range.clone()]);
        self.durable[range.clone()].copy_from_slice(&self.cached[range]);
    }

    fn flip_in(&mut self, range: Range<usize>, rng: &mut SmallRng) {
        let (at, bit) = (rng.random_range(range), 1_u8 << rng.random_range(0..8));
        self.cached[at] ^= bit;
        self.durable[at] ^= bit;
    }
}
