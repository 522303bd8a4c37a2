//! Combines all ready responses of a connection into one socket write, like `TCP_CORK`. Each client connection is wrapped
//! in this way.
//!
//! Two effects would otherwise cause many system calls:
//! - The `h2` library flushes after each DATA frame of a KiB or more, so a response of 2 KiB would take three writes.
//! - Each response wakes the connection's task, and Tokio runs that task next, so a hundred responses would take a hundred writes.
//!
//! The bytes are therefore buffered until all runnable tasks have run.

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use bytes::{Buf, BytesMut};
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::yield_now;

/// A write waits while this many bytes are buffered.
const MAX_BUFFER_BYTES: usize = 32 << 10;
const INITIAL_BUFFER_BYTES: usize = 8 << 10;

/// A stream that buffers its writes. Only [`Self::drive`] flushes them.
pub(super) struct Corked<S>(Arc<Mutex<Shared<S>>>);

struct Shared<S> {
    stream: S,
    /// The unwritten bytes. An idle connection keeps no allocation.
    buffer: BytesMut,
}

/// Signals that all runnable tasks have run. It is a separate waker, because each new response also wakes the connection's task,
/// and such a wake-up must not trigger the write.
#[derive(Default)]
struct YieldSignal {
    has_fired: AtomicBool,
    /// Wakes the connection's task, which then writes the buffer.
    writer: AtomicWaker,
}

impl Wake for YieldSignal {
    fn wake(self: Arc<Self>) {
        self.has_fired.store(true, Ordering::Release);
        self.writer.wake();
    }
}

impl<S: AsyncWrite + Unpin> Shared<S> {
    /// Writes all buffered bytes to the stream, and flushes it.
    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.buffer))? {
                0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                written => self.buffer.advance(written),
            }
        }
        self.buffer = BytesMut::new();
        Pin::new(&mut self.stream).poll_flush(cx)
    }
}

impl<S: AsyncWrite + Unpin> Corked<S> {
    /// Wraps `stream`, and returns it with a second handle for [`Self::drive`].
    pub fn pair(stream: S) -> (Self, Self) {
        let buffer = BytesMut::new();
        let shared = Arc::new(Mutex::new(Shared { stream, buffer }));
        (Self(Arc::clone(&shared)), Self(shared))
    }

    /// Polls `connection`, the future that uses the stream, until it ends or a write fails. To have its last bytes delivered,
    /// `connection` must shut the stream down.
    pub fn drive(
        self,
        mut connection: impl Future<Output = ()> + Unpin,
    ) -> impl Future<Output = ()> {
        let signal = Arc::<YieldSignal>::default();
        let mut has_yielded = false;
        poll_fn(move |cx| {
            let polled = Pin::new(&mut connection).poll(cx);
            let mut shared = self.0.lock();
            // Delay the write until the other runnable tasks have run.
            if polled.is_pending() && !shared.buffer.is_empty() {
                signal.writer.register(cx.waker());
                if !has_yielded {
                    has_yielded = true;
                    signal.has_fired.store(false, Ordering::Release);
                    // `yield_now` makes Tokio call its waker after the other runnable tasks have run. That waker is the `YieldSignal`.
                    let waker = Waker::from(Arc::clone(&signal));
                    _ = pin!(yield_now()).poll(&mut Context::from_waker(&waker));
                }
                if !signal.has_fired.load(Ordering::Acquire) {
                    return Poll::Pending;
                }
            }
            let drained = shared.poll_drain(cx);
            // Once the buffer is empty, the next write must yield again.
            has_yielded &= !shared.buffer.is_empty();
            if let Poll::Ready(Err(error)) = drained {
                tracing::debug!(%error, "a write to a client has failed");
                return Poll::Ready(());
            }
            polled
        })
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Corked<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Corked<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut shared = self.0.lock();
        if shared.buffer.len() >= MAX_BUFFER_BYTES {
            ready!(shared.poll_drain(cx))?;
        }
        let accepted = buf.len().min(MAX_BUFFER_BYTES);
        if shared.buffer.is_empty() {
            shared.buffer.reserve(INITIAL_BUFFER_BYTES);
        }
        shared.buffer.extend_from_slice(&buf[..accepted]);
        Poll::Ready(Ok(accepted))
    }

    /// Does nothing, because [`Corked::drive`] flushes.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut shared = self.0.lock();
        ready!(shared.poll_drain(cx))?;
        Pin::new(&mut shared.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test] // one thread: tasks run in the order in which they became ready
    async fn flushes_are_combined_until_all_ready_tasks_have_run() {
        let (near, mut far) = duplex(1000);
        let (mut stream, cork) = Corked::pair(near);
        let shared = Arc::clone(&cork.0);
        let (responses, mut ready) = tokio::sync::mpsc::unbounded_channel::<u8>();
        tokio::spawn(cork.drive(Box::pin(async move {
            while let Some(response) = ready.recv().await {
                stream.write_all(&[response]).await.unwrap();
                stream.flush().await.unwrap();
            }
        })));
        for _ in 0..3 {
            let (responses, shared) = (responses.clone(), Arc::clone(&shared));
            responses.send(1).unwrap();
            let second = tokio::spawn(async move {
                assert_eq!(shared.lock().buffer[..], [1]);
                responses.send(2).unwrap();
            });
            let mut received = [0; 8];
            let length = far.read(&mut received).await.unwrap();
            second.await.unwrap();
            assert_eq!(received[..length], [1, 2]);
        }
        assert_eq!(shared.lock().buffer.capacity(), 0);
    }

    #[tokio::test]
    async fn a_slow_reader_gets_all_bytes_through_a_bounded_buffer() {
        let (near, mut far) = duplex(1000);
        let (mut stream, cork) = Corked::pair(near);
        let (sent, mut received) = (
            (0..=250).cycle().take(1 << 20).collect::<Vec<u8>>(),
            Vec::new(),
        );
        let user = async {
            stream.write_all(&sent).await.unwrap();
            assert!(stream.0.lock().buffer.len() < 2 * MAX_BUFFER_BYTES);
            stream.shutdown().await.unwrap();
        };
        let ((), read) = tokio::join!(cork.drive(Box::pin(user)), far.read_to_end(&mut received));
        assert!(read.is_ok() && received == sent);
    }
}
