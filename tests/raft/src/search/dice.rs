//! A fuzzer's bytes as random numbers.

use rand::RngCore;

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

impl RngCore for ByteDice<'_> {
    fn next_u32(&mut self) -> u32 {
        u32::from_le_bytes([self.byte(); 4])
    }

    fn next_u64(&mut self) -> u64 {
        u64::from_le_bytes([self.byte(); 8])
    }

    fn fill_bytes(&mut self, bytes: &mut [u8]) {
        bytes.fill_with(|| self.byte());
    }
}

/// A number below `end`, by one draw.
pub fn below(rng: &mut impl RngCore, end: usize) -> usize {
    ((u64::from(rng.next_u32()) * end as u64) >> 32) as usize
}

/// True once in so many draws.
pub fn one_in(rng: &mut impl RngCore, draws: usize) -> bool {
    below(rng, draws) == 0
}

pub fn pick<T: Copy>(rng: &mut impl RngCore, choices: &[T]) -> T {
    choices[below(rng, choices.len())]
}
