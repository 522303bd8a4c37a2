//! Where the chances of a run come from: a seed, or the bytes of a fuzzer.

use std::convert::Infallible;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng, TryRng};

/// Bytes decide first, one for each chance, then the seed does.
pub struct Dice {
    bytes: std::vec::IntoIter<u8>,
    rest: SmallRng,
}

impl Dice {
    /// Everything comes from the seed.
    pub fn seeded(seed: u64) -> Self {
        Self::with_bytes(seed, Vec::new())
    }

    /// The first chances come from these bytes.
    pub fn with_bytes(seed: u64, bytes: Vec<u8>) -> Self {
        Self {
            bytes: bytes.into_iter(),
            rest: SmallRng::seed_from_u64(seed),
        }
    }
}

impl TryRng for Dice {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        let rest = self.rest.next_u32();
        let byte = self.bytes.next();
        // The highest byte alone decides almost everything: ranges are drawn from the top.
        Ok(byte.map_or(rest, |byte| u32::from(byte) << 24 | rest >> 8))
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        let rest = self.rest.next_u64();
        let byte = self.bytes.next();
        Ok(byte.map_or(rest, |byte| u64::from(byte) << 56 | rest >> 8))
    }

    fn try_fill_bytes(&mut self, into: &mut [u8]) -> Result<(), Infallible> {
        self.rest.try_fill_bytes(into)
    }
}
