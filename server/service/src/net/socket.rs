//! A client's connection that sends many answers at once.
//!
//! Each request is a task of its own, and each answer wakes the task that writes to the connection. Would that one write
//! at once: 1. a hundred answers are ready; 2. the first one wakes the writer, which runs next; 3. a hundred system calls
//! send a few bytes each. So a write waits until all tasks that are ready have run, which costs nothing when there are
//! none.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::yield_now;

/// See the module's documentation.
pub struct Socket {
    stream: TcpStream,
    round: Arc<Round>,
    /// The end of this round of tasks was asked for.
    is_asked: bool,
}

/// Until the tasks that are ready have run.
#[derive(Default)]
struct Round {
    is_over: AtomicBool,
    writer: Mutex<Option<Waker>>,
}

impl Wake for Round {
    fn wake(self: Arc<Self>) {
        self.is_over.store(true, Ordering::Release);
        if let Some(writer) = self.writer.lock().take() {
            writer.wake();
        }
    }
}

impl Socket {
    /// Of an accepted connection.
    pub fn new(stream: TcpStream) -> Self {
        Self {
            stream,
            round: Arc::default(),
            is_asked: false,
        }
    }

    /// Ready when all tasks that are ready have run once since the last flush.
    fn poll_round(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.round.is_over.load(Ordering::Acquire) {
            return Poll::Ready(());
        }
        *self.round.writer.lock() = Some(cx.waker().clone());
        if !std::mem::replace(&mut self.is_asked, true) {
            let waker = Waker::from(Arc::clone(&self.round));
            let polled = pin!(yield_now()).poll(&mut Context::from_waker(&waker));
            debug_assert!(polled.is_pending(), "it yields once");
        }
        if self.round.is_over.load(Ordering::Acquire) {
            Poll::Ready(()) // there is no runtime that could wait
        } else {
            Poll::Pending
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_round(cx));
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_round(cx));
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    /// Else h2 sends each answer of some size by itself.
    fn is_write_vectored(&self) -> bool {
        false
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.is_asked = false;
        self.round.is_over.store(false, Ordering::Release);
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test] // one thread: tasks run in the order in which they became ready
    async fn a_write_waits_for_all_tasks_that_are_ready() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let stream = listener.accept().await.unwrap().0;
        let mut socket = Socket::new(stream);
        let order = Arc::new(Mutex::new(Vec::new()));
        for round in 0..3 {
            let told = Arc::clone(&order);
            let writer = tokio::spawn(async move {
                socket.write_all(b"answer").await.unwrap();
                socket.flush().await.unwrap();
                told.lock().push("written");
                socket
            });
            let others: Vec<_> = (0..3)
                .map(|_| Arc::clone(&order))
                .map(|order| tokio::spawn(async move { order.lock().push("ran") }))
                .collect();
            socket = writer.await.unwrap();
            for other in others {
                other.await.unwrap();
            }
            let expected = ["ran", "ran", "ran", "written"];
            assert_eq!(
                std::mem::take(&mut *order.lock()),
                expected,
                "round {round}"
            );
        }
        let mut answers = [0; 18];
        client.read_exact(&mut answers).await.unwrap();
        assert_eq!(&answers, b"answeransweranswer");
    }
}
