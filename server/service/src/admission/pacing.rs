//! Applies backpressure to bursts of HTTP/2 frames. The listener passes each HTTP/2 connection's input through a `Pacer`.
//!
//! The `h2` library reads a socket until it is empty. It ends the connection when about 2,000 small DATA frames are unread, or
//! when too many streams were reset before they were accepted. Ordinary clients reach both limits: etcd's Go client sends one
//! frame for each lease that needs a renewal, and one reset for each call that has timed out.
//!
//! A connection's frames are therefore passed to `h2` in *batches* of limited size:
//!
//! ```text
//! one poll of the connection's task: at most BATCH_FRAMES to h2 ─▶ new calls are accepted ─▶ request streams are drained ─▶ yield
//! ```
//! The remainder of a burst waits in the socket. The same task drains the request streams, so their frames cannot pile up,
//! however the threads are scheduled.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;

use super::frames::{RST_STREAM, Scanner};

/// Frames that `h2` receives in one poll of its task.
pub(crate) const BATCH_FRAMES: usize = 256;
/// More stream resets than this within [`RESET_PERIOD`] are a flood (CVE-2023-44487).
const MAX_RESETS: usize = 16 << 10;
const RESET_PERIOD: Duration = Duration::from_secs(10);

/// Polls a connection one batch of frames at a time, and drains its request streams after each batch.
///
/// The connection's task runs [`Self::drive`]. The socket's [`Pacer`] counts the frames of the batch, and calls add their readers.
#[derive(Default)]
pub(crate) struct BatchDriver {
    /// The number of frames that the current batch may still contain.
    frames_left: AtomicUsize,
    /// The futures that drain the connection's request streams.
    readers: Mutex<FuturesUnordered<BoxFuture<'static, ()>>>,
}

impl BatchDriver {
    /// Polls `connection`, with one batch of frames for each poll.
    pub fn drive<F: Future>(self: Arc<Self>, connection: F) -> impl Future<Output = F::Output> {
        let mut connection = Box::pin(connection);
        poll_fn(move |cx| {
            self.frames_left.store(BATCH_FRAMES, Relaxed);
            let polled = connection.as_mut().poll(cx);
            let mut readers = self.readers.lock();
            while readers.poll_next_unpin(cx) == Poll::Ready(Some(())) {}
            polled
        })
    }

    /// Adds a *reader*: a future that drains one request stream, and is polled after each batch.
    ///
    /// This method must be called from the future that [`Self::drive`] polls.
    pub fn add_reader(&self, reader: BoxFuture<'static, ()>) {
        self.readers.lock().push(reader);
    }
}

/// Splits the bytes of a socket into batches of frames.
pub(crate) struct Pacer {
    batch_driver: Arc<BatchDriver>,
    /// Finds the frame boundaries.
    frames: Scanner,
    /// The start of the period in which `resets` were counted.
    reset_period_start: Instant,
    resets: usize,
    /// Whether another node forwards calls on this connection. Its resets are not counted here: they come from many clients, and
    /// that node limits each client separately.
    is_tunnel: bool,
}

impl Pacer {
    pub fn new(batch_driver: Arc<BatchDriver>, preface_bytes: usize, is_tunnel: bool) -> Self {
        Self {
            batch_driver,
            frames: Scanner::after(preface_bytes),
            reset_period_start: Instant::now(),
            resets: 0,
            is_tunnel,
        }
    }

    /// Returns `Ready` while the batch has room for a frame. Otherwise the task yields, and is scheduled again at once.
    pub fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<()> {
        if self.batch_driver.frames_left.load(Relaxed) > 0 {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Counts the frames in `bytes`, and returns how many of the bytes fit into the current batch.
    pub fn admit(&mut self, bytes: &[u8]) -> usize {
        if self.resets > 0 && self.reset_period_start.elapsed() >= RESET_PERIOD {
            self.resets = 0;
        }
        let (mut rest, mut frames_allowed) = (bytes, self.batch_driver.frames_left.load(Relaxed));
        while frames_allowed > 0
            && let Some(head) = self.frames.next(&mut rest)
        {
            if head.kind == RST_STREAM && !self.is_tunnel {
                if self.resets == 0 {
                    self.reset_period_start = Instant::now();
                }
                self.resets += 1;
            }
            // A flood of resets lifts the batch limit. `h2` then hits its own limit, and disconnects with ENHANCE_YOUR_CALM.
            frames_allowed -= usize::from(self.resets <= MAX_RESETS);
        }
        self.batch_driver.frames_left.store(frames_allowed, Relaxed);
        bytes.len() - rest.len()
    }
}
