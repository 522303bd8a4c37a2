//! A stream wrapper that detects when the peer of a tunnel (a connection that carries calls between two nodes) stops sending.
//! `Links::dial` wraps each tunnel for forwarded calls in it.
//!
//! The peer acknowledges pings, so a healthy tunnel is never silent for long. Any received byte counts, because a ping may wait
//! behind much data on a slow link. Silence is counted in timer ticks, and missed ticks are not made up. A pause of this process
//! therefore does not count as silence of the peer.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior};

/// The number of ticks in an election timeout. A peer that is silent for longer counts as down.
const OVERDUE_TICKS: u32 = 4;
/// The number of silent ticks after which the tunnel is closed. The peer's groups have other leaders by then.
const CLOSE_TICKS: u32 = 2 * OVERDUE_TICKS;

/// A reader that sets `is_down` after [`OVERDUE_TICKS`] ticks without data, and fails after [`CLOSE_TICKS`].
pub(super) struct Monitored<S> {
    stream: S,
    ticks: Interval,
    silent_ticks: u32,
    is_down: watch::Sender<bool>,
}

impl<S> Monitored<S> {
    pub fn new(stream: S, election_time: Duration, is_down: watch::Sender<bool>) -> Self {
        let mut ticks = tokio::time::interval(election_time / OVERDUE_TICKS);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            stream,
            ticks,
            silent_ticks: 0,
            is_down,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Monitored<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(cx, buf) {
            if std::mem::take(&mut self.silent_ticks) > OVERDUE_TICKS {
                self.is_down.send_replace(false);
            }
            return Poll::Ready(read);
        }
        while self.silent_ticks <= CLOSE_TICKS {
            ready!(self.ticks.poll_tick(cx));
            self.silent_ticks += 1;
            if self.silent_ticks > OVERDUE_TICKS {
                self.is_down.send_replace(true);
            }
        }
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}
