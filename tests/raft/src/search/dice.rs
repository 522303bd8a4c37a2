//! A fuzzer's bytes as random numbers.

use std::convert::Infallible;

use rand::{Rng, TryRng};

/// Each draw takes one byte, so a changed byte changes one choice. The draws after the last byte are zero.
pub struct ByteDice<'a>(&'a [u8]);

impl<'a> ByteDice<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    pub fn is_spent(&self) -> bool {
        self.0.is_empty()
    }

    fn byte(&mut self) -> u8 {
        self.0.split_off_first().copied().unwrap_or(0)
    }
}

impl TryRng for ByteDice<'_> {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(u32::from_le_bytes([self.byte(); 4]))
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(u64::from_le_bytes([self.byte(); 8]))
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        bytes.fill_with(|| self.byte());
        Ok(())
    }
}

/// A number below `end`, by one draw.
pub fn below(rng: &mut impl Rng, end: usize) -> usize {
    ((u64::from(rng.next_u32()) * end as u64) >> 32) as usize
}

/// True once in so many draws.
pub fn one_in(rng: &mut impl Rng, draws: usize) -> bool {
    below(rng, draws) == 0
}

pub fn pick<T: Copy>(rng: &mut impl Rng, choices: &[T]) -> T {
    choices[below(rng, choices.len())]
}
