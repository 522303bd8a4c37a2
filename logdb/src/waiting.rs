//! Lets the callers of the log wait until their appends are durable.
//!
//! The log writes appends in *batches*, which have consecutive sequence numbers. Each caller sleeps on a futex word (a 32-bit
//! atomic on which threads can block), and is woken once, when its batch is durable.
//!
//! The thread that has written a batch wakes all callers of that batch itself. This does not reduce throughput, because the next
//! batch fills meanwhile. Letting the callers wake each other instead would cost latency and CPU time.

use super::sync::{AtomicU32, Ordering, sleep_on, wake_all};

/// The bit of a futex word that is set once no further batch can become durable.
const FENCED_BIT: u32 = 1;

/// Publishes the sequence number of the newest durable batch to waiting threads.
///
/// While batch n is being written, about half of the callers wait for it, and the others for batch n + 1. Even and odd batches have
/// separate futex words, so that the completion of batch n does not wake the callers of batch n + 1.
///
/// The upper 31 bits of a word hold the sequence number of its newest durable batch. The lowest bit is `FENCED_BIT`.
#[derive(Debug, Default)]
pub(crate) struct DurableSignal {
    words: [AtomicU32; 2],
}

/// The error of a wait: the log has failed or was closed ("fenced"), so the batch will never become durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fenced;

impl DurableSignal {
    /// Creates the signal for a log whose newest durable batch is `durable`.
    pub(crate) fn new(durable: u64) -> Self {
        let signal = Self::default();
        for sequence in [durable.saturating_sub(1), durable] {
            let (word, value) = signal.word_and_value(sequence);
            word.store(value, Ordering::Relaxed);
        }
        signal
    }

    /// Returns a batch's futex word, and the value that the word has when that batch is the newest durable one. Sequence numbers
    /// wrap at 2^31, which is safe because no caller sleeps for that many batches.
    fn word_and_value(&self, sequence: u64) -> (&AtomicU32, u32) {
        let low = u32::try_from(sequence & 0x7fff_ffff).expect("31 bits");
        (&self.words[(sequence & 1) as usize], low << 1)
    }

    /// Marks batch `sequence` as durable, and wakes its callers.
    pub(crate) fn advance(&self, sequence: u64) {
        let (word, value) = self.word_and_value(sequence);
        word.store(value, Ordering::Release);
        wake_all(word);
    }

    /// Marks the log as fenced, and wakes all callers.
    pub(crate) fn fence(&self) {
        for word in &self.words {
            word.fetch_or(FENCED_BIT, Ordering::Release);
            wake_all(word);
        }
    }

    /// Blocks until batch `sequence` is durable, or the log is fenced.
    pub(crate) fn wait(&self, sequence: u64) -> Result<(), Fenced> {
        let (word, wanted) = self.word_and_value(sequence);
        loop {
            let value = word.load(Ordering::Acquire);
            // The batch is durable if the word has reached or passed `wanted`. If it has passed, the subtraction wraps around, and gives
            // a result in the upper half of the range.
            let distance = wanted.wrapping_sub(value & !FENCED_BIT);
            if distance == 0 || distance > u32::MAX / 2 {
                return Ok(());
            }
            if value & FENCED_BIT != 0 {
                return Err(Fenced);
            }
            sleep_on(word, value);
        }
    }
}
