//! One write for all that a connection's task produces in one poll.
//!
//! The `h2` library flushes after each DATA frame of a KiB or more. A response of 2 KiB would take three system calls and three
//! packets, and its watch event two more.

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A write waits while this many bytes are buffered.
const MOST_BYTES: usize = 32 << 10;
const FIRST_BYTES: usize = 8 << 10;

/// A stream whose flushes take effect at the end of each poll of [`Self::drive`].
pub(super) struct Corked<S>(Arc<Mutex<Shared<S>>>);

struct Shared<S> {
    stream: S,
    /// An idle connection keeps no buffer.
    buffer: BytesMut,
}

impl<S: AsyncWrite + Unpin> Shared<S> {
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
    /// The stream, and a handle for [`Self::drive`].
    pub fn pair(stream: S) -> (Self, Self) {
        let buffer = BytesMut::new();
        let shared = Arc::new(Mutex::new(Shared { stream, buffer }));
        (Self(Arc::clone(&shared)), Self(shared))
    }

    /// Polls the stream's user until it ends or a write fails. A user that needs its last bytes delivered shuts the stream down.
    pub fn drive(self, mut user: impl Future<Output = ()> + Unpin) -> impl Future<Output = ()> {
        poll_fn(move |cx| {
            let polled = Pin::new(&mut user).poll(cx);
            if let Poll::Ready(Err(error)) = self.0.lock().poll_drain(cx) {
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
        if shared.buffer.len() >= MOST_BYTES {
            ready!(shared.poll_drain(cx))?;
        }
        let taken = buf.len().min(MOST_BYTES);
        if shared.buffer.is_empty() && taken >= 1 << 10 {
            shared.buffer.reserve(FIRST_BYTES);
        }
        shared.buffer.extend_from_slice(&buf[..taken]);
        Poll::Ready(Ok(taken))
    }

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

    #[tokio::test]
    async fn flushes_take_effect_together_at_the_end_of_a_poll() {
        let (mut stream, cork) = Corked::pair(Vec::new());
        let user = async {
            for part in [b"head", b"body"] {
                stream.write_all(part).await.unwrap();
                stream.flush().await.unwrap();
                assert_eq!(stream.0.lock().stream, b"");
            }
            tokio::task::yield_now().await;
            assert_eq!(stream.0.lock().stream, b"headbody");
            assert_eq!(stream.0.lock().buffer.capacity(), 0);
        };
        cork.drive(Box::pin(user)).await;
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
            assert!(stream.0.lock().buffer.len() < 2 * MOST_BYTES);
            stream.shutdown().await.unwrap();
        };
        let ((), read) = tokio::join!(cork.drive(Box::pin(user)), far.read_to_end(&mut received));
        assert!(read.is_ok() && received == sent);
    }
}
