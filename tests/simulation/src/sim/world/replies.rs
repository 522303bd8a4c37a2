//! Who asked a node for something, and waits for its answer.

use std::sync::Arc;

use super::World;
use super::settle::SETTLE_TICKS;

/// An answer that is neither given nor dropped keeps a share of this.
#[derive(Default)]
pub(super) struct Replies(Arc<()>);

impl Replies {
    /// Somebody waits from now on.
    pub(super) fn wait<T>(&self) -> Box<dyn FnOnce(T) + Send> {
        let open = Arc::clone(&self.0);
        Box::new(move |_| drop(open))
    }

    fn open(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

impl World {
    /// Nobody waits for ever, also in groups in which nothing happens any more.
    pub(super) fn answer_everybody(&mut self) {
        let start = self.tick;
        while self.replies.open() > 0 {
            assert!(
                self.tick < start + SETTLE_TICKS,
                "{} requests for another membership are never answered",
                self.replies.open()
            );
            self.advance();
        }
    }
}
