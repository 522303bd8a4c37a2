//! What one connection holds of the node, and when the connection is ended for it.
//!
//! A call counts from its first header until the last byte of its answer has left. So does its request's memory.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::http::{HeaderValue, Response, header};
use bytes::Bytes;
use hyper::body::{Body as _, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::Status;
use tonic::body::Body;

use super::address::{FrameCredit, Outcome};
use super::budget::{Budget, Reservation, keeping};
use super::responses::ResponseReservation;
use crate::methods::Method;
use crate::telemetry::counts::GroupCounts;

/// Smaller requests are not counted: an open call takes as much in any case.
pub(super) const SMALL_BYTES: usize = 4 << 10;
/// Bytes a second that a client must read while an answer has waited for a whole period.
const MIN_READ_BYTES_PER_SECOND: u64 = 16 << 10;
/// Periods that any answer may wait, and that a connection may be without calls.
const MAX_PERIODS: usize = 30;
/// Refusals that may wait for one client: they take memory too.
const MAX_UNSENT_REFUSALS: usize = 1024;

/// What all connections share, by address.
#[derive(Debug)]
pub(crate) struct ConnectionBudgets {
    calls: Arc<Budget<IpAddr>>,
    /// Streams stay open for hours. In the budget of calls, idle watches would leave no room for a write.
    streams: Arc<Budget<IpAddr>>,
    uploads: Arc<Budget<IpAddr>>,
    /// The largest message that a service takes.
    message_bytes: usize,
}

/// One connection.
pub(crate) struct ConnectionUsage {
    pub balance: Arc<FrameCredit>,
    from: IpAddr,
    budgets: Arc<ConnectionBudgets>,
    uploads: Arc<Budget<()>>,
    streams: Arc<Budget<()>>,
    /// Each answer that begins to wait for the client holds the mark of that period.
    period: Mutex<Arc<()>>,
    calls: AtomicU64,
    /// Each refusal holds this until it has left.
    refusals: Arc<()>,
    flooded: Notify,
}

/// Why a connection ends.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CloseReason {
    #[error("the connection is idle")]
    Idle,
    #[error("the client does not read its answers")]
    Unread,
    #[error("the client goes on with too many calls")]
    Flood,
}

/// A call's part of its address's budget and, for a stream, of its connection's.
type Slot = (Reservation<IpAddr>, Option<Reservation<()>>);

/// One call.
pub(crate) struct OpenCall {
    usage: Arc<ConnectionUsage>,
    slot: Result<Slot, Arc<()>>,
    request: Mutex<Option<(Reservation<()>, Reservation<IpAddr>)>>,
    /// The most that the request has wanted to take.
    bytes: AtomicUsize,
    /// The time spent on JSON or gzip, and the bytes of messages that it gave.
    decoding: Mutex<(Duration, usize)>,
    outcome: Mutex<Outcome>,
    /// The counters of its group, once that is known.
    pub group: OnceLock<Arc<GroupCounts>>,
}

impl ConnectionBudgets {
    pub(super) fn new(
        calls: usize,
        streams: usize,
        request_bytes: usize,
        message_bytes: usize,
    ) -> Arc<Self> {
        Arc::new(Self {
            calls: Budget::new(calls),
            streams: Budget::new(streams),
            uploads: Budget::new(request_bytes),
            message_bytes,
        })
    }

    pub(super) fn resize(&self, request_bytes: usize) {
        self.uploads.resize(request_bytes);
    }

    /// A connection may have three quarters of what its address may have.
    pub fn new_usage(self: &Arc<Self>, from: IpAddr) -> Arc<ConnectionUsage> {
        Arc::new(ConnectionUsage {
            balance: Arc::default(),
            from,
            budgets: Arc::clone(self),
            uploads: Budget::new(self.uploads.max_per_holder()),
            streams: Budget::new(self.calls.limit()),
            period: Mutex::default(),
            calls: AtomicU64::new(0),
            refusals: Arc::default(),
            flooded: Notify::new(),
        })
    }
}

impl ConnectionUsage {
    /// One more call, with a place if there is one.
    pub fn open(self: &Arc<Self>, method: Method) -> Arc<OpenCall> {
        self.calls.fetch_add(1, Relaxed);
        if Arc::strong_count(&self.refusals) > MAX_UNSENT_REFUSALS {
            self.flooded.notify_one();
        }
        let slot = if method.is_long_lived() {
            let own = self.streams.take((), 1);
            own.and_then(|own| Some((self.budgets.streams.take(self.from, 1)?, Some(own))))
        } else {
            self.budgets
                .calls
                .take(self.from, 1)
                .map(|call| (call, None))
        };
        let slot = slot.ok_or_else(|| Arc::clone(&self.refusals));
        Arc::new(OpenCall {
            usage: Arc::clone(self),
            slot,
            request: Mutex::default(),
            bytes: AtomicUsize::new(0),
            decoding: Mutex::default(),
            outcome: Mutex::new(Outcome::Failed),
            group: OnceLock::new(),
        })
    }

    /// Looks at the connection once a period, until it is to end. It has no calls yet when this is called.
    pub fn monitor(
        self: Arc<Self>,
        period: Duration,
        written: Arc<AtomicU64>,
    ) -> impl Future<Output = CloseReason> {
        let idle_references = Arc::strong_count(&self);
        async move {
            let (mut earlier, mut idle) = (VecDeque::<Weak<()>>::new(), 0);
            while tokio::time::timeout(period, self.flooded.notified())
                .await
                .is_err()
            {
                while earlier.front().is_some_and(|period_token| period_token.strong_count() == 0) {
                    earlier.pop_front();
                }
                let is_slow = written.swap(0, Relaxed) / MIN_READ_BYTES_PER_SECOND < period.as_secs().max(1);
                if earlier.len() >= if is_slow { 1 } else { MAX_PERIODS } {
                    return CloseReason::Unread;
                }
                earlier.push_back(Arc::downgrade(&std::mem::take(&mut *self.period.lock())));
                let is_used =
                    self.calls.swap(0, Relaxed) > 0 || Arc::strong_count(&self) > idle_references;
                idle = if is_used { 0 } else { idle + 1 };
                if idle == MAX_PERIODS {
                    return CloseReason::Idle;
                }
            }
            CloseReason::Flood
        }
    }
}

impl OpenCall {
    pub fn has_slot(&self) -> bool {
        self.slot.is_ok()
    }

    /// The largest message that a service takes.
    pub fn message_bytes(&self) -> usize {
        self.usage.budgets.message_bytes
    }

    /// As [`Self::may_take`], but a few bytes are not counted.
    pub fn may_hold(&self, bytes: usize) -> bool {
        bytes <= SMALL_BYTES || self.may_take(bytes)
    }

    /// Whether the request may take so many bytes.
    pub fn may_take(&self, bytes: usize) -> bool {
        let ConnectionUsage {
            from,
            budgets,
            uploads,
            ..
        } = &*self.usage;
        self.bytes.fetch_max(bytes, Relaxed);
        let mut request = self.request.lock();
        let (own, shared) =
            request.get_or_insert_with(|| (uploads.empty_reservation(()), budgets.uploads.empty_reservation(*from)));
        own.grow_to(bytes) && shared.grow_to(bytes)
    }

    /// A thread has decoded so many bytes from JSON or gzip. The connection pays for the time until the call's group has paid.
    pub fn on_decoding(&self, time: Duration, bytes: usize) {
        self.balance().on_work(time);
        let mut sum = self.decoding.lock();
        *sum = (sum.0 + time, sum.1 + bytes);
    }

    /// The call is answered so.
    pub fn settle(&self, outcome: Outcome) {
        *self.outcome.lock() = outcome;
    }

    /// The balance of the call's connection.
    pub fn balance(&self) -> &FrameCredit {
        &self.usage.balance
    }

    /// The same, if the call is served: its messages earn nothing otherwise.
    pub fn earning(&self) -> Option<&FrameCredit> {
        matches!(*self.outcome.lock(), Outcome::Paid | Outcome::Served).then(|| self.balance())
    }

    fn period_token(&self) -> Arc<()> {
        Arc::clone(&self.usage.period.lock())
    }

    /// The same answer, which keeps the call open until it has left.
    pub fn follow(self: Arc<Self>, mut response: Response<Body>) -> Response<Body> {
        let period_token = self.period_token();
        if response.body().is_end_stream() {
            let name = attach_guard(Bytes::from_static(b"multiraft"), (self, period_token));
            let mut name = HeaderValue::from_maybe_shared(name).expect("it is plain text");
            name.set_sensitive(true); // else the table of HPACK would keep it
            response.headers_mut().insert(header::SERVER, name);
            return response;
        }
        let held = response.extensions_mut().remove();
        if let Some(progress) = held.as_ref().and_then(ResponseReservation::progress) {
            response.extensions_mut().insert(progress);
        }
        response.map(|body| {
            Body::new(ResponseBody {
                body,
                call: self,
                held,
                waiting: Some(period_token),
            })
        })
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        let (bytes, outcome) = (*self.bytes.get_mut(), *self.outcome.get_mut());
        self.balance().on_call(bytes, outcome);
        if let (Outcome::Paid, (time, decoded @ 1..)) = (outcome, *self.decoding.get_mut()) {
            self.balance().on_paid_work(time, decoded);
        }
    }
}

/// The body of an answer.
struct ResponseBody {
    body: Body,
    call: Arc<OpenCall>,
    held: Option<ResponseReservation>,
    /// Since when HTTP has not asked for more.
    waiting: Option<Arc<()>>,
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.waiting = None;
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let counted = |bytes: Bytes| {
            if let Some(balance) = self.call.earning() {
                balance.on_response(bytes.len());
            }
            if let Some(group) = self.call.group.get() {
                group.sent_bytes.fetch_add(bytes.len() as u64, Relaxed);
            }
            self.waiting = Some(self.call.period_token());
            attach_guard(
                bytes,
                (
                    Arc::clone(&self.call),
                    self.held.clone(),
                    self.waiting.clone(),
                ),
            )
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(counted))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
mod tests {
    use std::pin::pin;

    use super::*;

    #[tokio::test]
    async fn a_quiet_call_keeps_its_connection_and_an_unread_answer_ends_it() {
        for reason in [CloseReason::Idle, CloseReason::Unread] {
            let usage =
                ConnectionBudgets::new(8, 8, 1 << 20, 1 << 20).new_usage([127, 0, 0, 1].into());
            let mut monitored =
                pin!(Arc::clone(&usage).monitor(Duration::from_millis(1), Arc::default()));
            let call = usage.open(Method::of("/"));
            tokio::time::timeout(Duration::from_millis(200), &mut monitored)
                .await
                .unwrap_err();
            let _unread =
                Some(call.follow(Response::default())).filter(|_| reason == CloseReason::Unread);
            assert_eq!(monitored.await, reason);
        }
    }
}
