//! Generates incompressible payloads for the benchmarks' log entries, without allocating memory for each payload.
//!
//! The payloads are deterministic, so a benchmark can verify the entries that it reads back.

use std::sync::LazyLock;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

/// The largest payload of a benchmark, in bytes.
pub(crate) const MAX_PAYLOAD_BYTES: u32 = 1 << 20;
const POOL_BYTES: usize = 4 << 20;

/// Returns the payload of entry `index` of `group`. It is a slice of one random pool, at an offset derived from both numbers.
pub(super) fn payload(group: u32, index: u64, bytes: u32) -> Bytes {
    let bytes = bytes.min(MAX_PAYLOAD_BYTES) as usize;
    // Any well-mixed hash will do. These multipliers are large odd constants.
    let mut hash = u64::from(group)
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        .wrapping_add(index.wrapping_mul(0xc2b2_ae3d_27d4_eb4f));
    hash ^= hash >> 29;
    let offset_count = (POOL_BYTES - bytes) as u64;
    let start = usize::try_from(hash % offset_count).expect("within the pool");
    Bytes::from_static(&POOL[start..start + bytes])
}

static POOL: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut pool = vec![0; POOL_BYTES];
    SmallRng::seed_from_u64(1).fill_bytes(&mut pool);
    pool
});
