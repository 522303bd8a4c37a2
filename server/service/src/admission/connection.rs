//! Tracks the calls and memory that one connection uses, and decides when to close an idle, slow or flooding connection.
//! The request dispatcher (`net::dispatch`) opens each call here.
//!
//! A call and its request's memory are counted from the first header until the last byte of the response is sent. Each call needs a
//! *slot* in a budget of open calls, and is refused if none is free.
//!
//! [`ConnectionUsage::monitor`] checks the connection at a fixed interval, the *period*. It measures how long responses stay unread
//! with *tokens*, which are empty `Arc`s that serve only as reference counts:
//! 1. Each period has its own token.
//! 2. A response holds a clone of the current token while it waits for the client.
//! 3. A past period's token that is still alive therefore shows that a response from that period is unread.
//!
//! Each call also updates the connection's *balance*, a credit from which every received HTTP/2 frame is deducted (see
//! [`super::address`]). A call that counts against a Raft group's own rate limit ("is charged to a group") gets its frames refunded.
//! Other work, such as a malformed call, lowers the balance further.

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

use super::address::{FrameBalance, Outcome};
use super::budget::{Budget, Reservation, attach_guard};
use super::responses::ResponseReservation;
use crate::methods::Method;
use crate::telemetry::counts::GroupCounts;

/// Requests up to this size are not counted against the memory budget, because any open call uses about as much.
pub(super) const SMALL_BYTES: usize = 4 << 10;
/// The rate at which a client must read once a response has waited for a whole period.
const MIN_READ_BYTES_PER_SECOND: u64 = 16 << 10;
/// The number of periods for which a response may stay unread even if the client reads other responses fast.
const MAX_UNREAD_PERIODS: usize = 30;
/// A connection is closed after this many periods without a call.
const MAX_IDLE_PERIODS: usize = 30;
/// Upper bound for the responses to refused calls (*refusals*) that one client has not read yet. Those responses use memory too.
const MAX_UNSENT_REFUSALS: usize = 1024;

/// The budgets that all connections share. Each budget tracks its reservations by client address.
#[derive(Debug)]
pub(crate) struct ConnectionBudgets {
    /// Slots for open calls, except for long-lived streams.
    calls: Arc<Budget<IpAddr>>,
    /// Slots for long-lived streams, which stay open for hours. In the budget for calls, idle watches could crowd out writes.
    streams: Arc<Budget<IpAddr>>,
    /// The bytes of requests that are being received.
    request_memory: Arc<Budget<IpAddr>>,
    /// The size of the largest message that a service accepts.
    message_bytes: usize,
}

/// The resource usage of one connection.
pub(crate) struct ConnectionUsage {
    /// The connection's rate limit credit, counted in HTTP/2 frames.
    pub balance: Arc<FrameBalance>,
    from: IpAddr,
    budgets: Arc<ConnectionBudgets>,
    /// This connection's own limit for request bytes, which applies in addition to its address's limit in `budgets`.
    own_request_memory: Arc<Budget<()>>,
    /// This connection's own limit for long-lived streams.
    own_streams: Arc<Budget<()>>,
    /// The token of the current period.
    period_token: Mutex<Arc<()>>,
    /// The number of calls that were opened in the current period.
    calls_in_period: AtomicU64,
    /// Each refusal holds a clone until it is sent, so the reference count tracks the number of unsent refusals.
    refusal_token: Arc<()>,
    /// Notified when more than [`MAX_UNSENT_REFUSALS`] refusals are unsent.
    flooded: Notify,
}

/// The reason for closing a connection.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CloseReason {
    #[error("the connection is idle")]
    Idle,
    #[error("the client does not read its answers")]
    Unread,
    #[error("the client goes on with too many calls")]
    Flood,
}

/// What a call holds while it is open.
enum Slot {
    /// An ordinary call's reservation in its address's budget.
    Call { _of_address: Reservation<IpAddr> },
    /// A long-lived stream's reservations in the budgets of its address and of its connection.
    Stream {
        _of_address: Reservation<IpAddr>,
        _of_connection: Reservation<()>,
    },
    /// No slot was free. The call holds a clone of `ConnectionUsage::refusal_token` instead.
    Refused { _token: Arc<()> },
}

/// The work of decoding a call's JSON or gzip.
#[derive(Clone, Copy, Default)]
struct Decoding {
    time: Duration,
    /// The size of the decoded messages.
    bytes: usize,
}

/// The resource usage of one open call.
pub(crate) struct OpenCall {
    usage: Arc<ConnectionUsage>,
    slot: Slot,
    /// The request's memory, reserved in its connection's budget and in its address's budget.
    request_memory: Mutex<Option<(Reservation<()>, Reservation<IpAddr>)>>,
    /// The largest number of bytes that the request has tried to reserve.
    peak_request_bytes: AtomicUsize,
    decoding: Mutex<Decoding>,
    /// The call's effect on the connection's balance. It is `Failed` until the response's headers are ready.
    outcome: Mutex<Outcome>,
    /// The counters of the call's group, once the group is known.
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
            request_memory: Budget::new(request_bytes),
            message_bytes,
        })
    }

    pub(super) fn resize(&self, request_bytes: usize) {
        self.request_memory.resize(request_bytes);
    }

    /// Starts tracking a new connection.
    ///
    /// A `Budget` grants one holder at most three quarters of its limit. The connection is the only holder of its own budgets, so it
    /// may use three quarters of the request memory that its address may use.
    pub fn new_usage(self: &Arc<Self>, from: IpAddr) -> Arc<ConnectionUsage> {
        Arc::new(ConnectionUsage {
            balance: Arc::default(),
            from,
            budgets: Arc::clone(self),
            own_request_memory: Budget::new(self.request_memory.max_per_holder()),
            own_streams: Budget::new(self.calls.limit()),
            period_token: Mutex::default(),
            calls_in_period: AtomicU64::new(0),
            refusal_token: Arc::default(),
            flooded: Notify::new(),
        })
    }
}

impl ConnectionUsage {
    /// Opens a call, and reserves a slot for it if one is available. See [`OpenCall::has_slot`].
    pub fn open(self: &Arc<Self>, method: Method) -> Arc<OpenCall> {
        self.calls_in_period.fetch_add(1, Relaxed);
        if Arc::strong_count(&self.refusal_token) > MAX_UNSENT_REFUSALS {
            self.flooded.notify_one();
        }
        let slot = self.take_slot(method).unwrap_or_else(|| Slot::Refused {
            _token: Arc::clone(&self.refusal_token),
        });
        Arc::new(OpenCall {
            usage: Arc::clone(self),
            slot,
            request_memory: Mutex::default(),
            peak_request_bytes: AtomicUsize::new(0),
            decoding: Mutex::default(),
            outcome: Mutex::new(Outcome::ChargedOneUnit),
            group: OnceLock::new(),
        })
    }

    /// Reserves a slot for a call, or returns `None` if none is free.
    fn take_slot(&self, method: Method) -> Option<Slot> {
        if !method.is_long_lived() {
            return Some(Slot::Call {
                _of_address: self.budgets.calls.take(self.from, 1)?,
            });
        }
        let of_connection = self.own_streams.take((), 1)?;
        Some(Slot::Stream {
            _of_address: self.budgets.streams.take(self.from, 1)?,
            _of_connection: of_connection,
        })
    }

    /// Checks the connection once per `period`, and completes when the connection must be closed.
    ///
    /// The connection must not have any calls yet. `written` counts the bytes sent to the client, and each check resets the count.
    pub fn monitor(
        self: Arc<Self>,
        period: Duration,
        written: Arc<AtomicU64>,
    ) -> impl Future<Output = CloseReason> {
        // Each open call holds a reference to `self`, so a higher count later means that a call is open.
        let idle_references = Arc::strong_count(&self);
        async move {
            // The tokens of past periods, from the oldest one that still has an unread response.
            let (mut past_periods, mut idle_periods) = (VecDeque::<Weak<()>>::new(), 0);
            // Each timeout ends a period. A notification of a flood ends the loop.
            while tokio::time::timeout(period, self.flooded.notified())
                .await
                .is_err()
            {
                while past_periods
                    .front()
                    .is_some_and(|period_token| period_token.strong_count() == 0)
                {
                    past_periods.pop_front();
                }
                let is_slow =
                    written.swap(0, Relaxed) / MIN_READ_BYTES_PER_SECOND < period.as_secs().max(1);
                // The length of `past_periods` is the number of whole periods that the oldest unread response has waited.
                let max_unread_periods = if is_slow { 1 } else { MAX_UNREAD_PERIODS };
                if past_periods.len() >= max_unread_periods {
                    return CloseReason::Unread;
                }
                // The next period gets a fresh token. The old one stays alive only while a response holds it.
                let old_token = Arc::downgrade(&std::mem::take(&mut *self.period_token.lock()));
                past_periods.push_back(old_token);
                let is_used = self.calls_in_period.swap(0, Relaxed) > 0
                    || Arc::strong_count(&self) > idle_references;
                idle_periods = if is_used { 0 } else { idle_periods + 1 };
                if idle_periods == MAX_IDLE_PERIODS {
                    return CloseReason::Idle;
                }
            }
            CloseReason::Flood
        }
    }
}

impl OpenCall {
    /// Returns whether the call got a slot. A call without a slot must be refused.
    pub fn has_slot(&self) -> bool {
        !matches!(self.slot, Slot::Refused { .. })
    }

    /// Returns the size of the largest message that a service accepts.
    pub fn message_bytes(&self) -> usize {
        self.usage.budgets.message_bytes
    }

    /// Like [`Self::try_reserve`], but reserves nothing for a small request.
    pub fn try_reserve_if_large(&self, bytes: usize) -> bool {
        bytes <= SMALL_BYTES || self.try_reserve(bytes)
    }

    /// Grows the request's memory reservation to `bytes`. Returns false if a budget does not allow it.
    pub fn try_reserve(&self, bytes: usize) -> bool {
        let ConnectionUsage {
            from,
            budgets,
            own_request_memory,
            ..
        } = &*self.usage;
        self.peak_request_bytes.fetch_max(bytes, Relaxed);
        let mut reservations = self.request_memory.lock();
        let (of_connection, of_address) = reservations.get_or_insert_with(|| {
            (
                own_request_memory.empty_reservation(()),
                budgets.request_memory.empty_reservation(*from),
            )
        });
        of_connection.grow_to(bytes) && of_address.grow_to(bytes)
    }

    /// Records that decoding JSON or gzip took `time` and produced `bytes`.
    ///
    /// The time is charged to the connection, and refunded later if the call is charged to a group.
    pub fn on_decoding(&self, time: Duration, bytes: usize) {
        self.balance().charge_decoding(time);
        let mut decoding = self.decoding.lock();
        decoding.time += time;
        decoding.bytes += bytes;
    }

    /// Sets the outcome that is applied to the connection's balance when the call ends.
    pub fn set_outcome(&self, outcome: Outcome) {
        *self.outcome.lock() = outcome;
    }

    /// Returns the balance of the call's connection.
    pub fn balance(&self) -> &FrameBalance {
        &self.usage.balance
    }

    /// Returns the connection's balance if the call is *accepted*: its gRPC response has started, and the headers report no error.
    /// Only an accepted call gets refunds for the frames of its messages.
    pub fn balance_if_accepted(&self) -> Option<&FrameBalance> {
        matches!(
            *self.outcome.lock(),
            Outcome::ChargedToGroup | Outcome::ChargedBySize
        )
        .then(|| self.balance())
    }

    /// Returns a clone of the current period's token, for a response that now waits for the client.
    fn period_token(&self) -> Arc<()> {
        Arc::clone(&self.usage.period_token.lock())
    }

    /// Wraps a response so that the call stays open until the response is sent.
    pub fn keep_open_until_sent(self: Arc<Self>, mut response: Response<Body>) -> Response<Body> {
        let period_token = self.period_token();
        if response.body().is_end_stream() {
            // The response has no body that could own the call, so a header value owns it until the headers are sent. `attach_guard`
            // returns the same bytes, and keeps its second argument alive until those bytes are dropped.
            let header_value = attach_guard(Bytes::from_static(b"multiraft"), (self, period_token));
            let mut header_value =
                HeaderValue::from_maybe_shared(header_value).expect("the value is ASCII");
            header_value.set_sensitive(true); // otherwise the HPACK table would keep the value, and with it the call
            response.headers_mut().insert(header::SERVER, header_value);
            return response;
        }
        // The response's memory reservation moves from the extensions into the body. The extensions get the handle with which
        // `progress::track` records that the client keeps reading.
        let reservation = response.extensions_mut().remove();
        if let Some(progress) = reservation.as_ref().and_then(ResponseReservation::progress) {
            response.extensions_mut().insert(progress);
        }
        response.map(|body| {
            Body::new(ResponseBody {
                body,
                call: self,
                reservation,
                unread_period_token: Some(period_token),
            })
        })
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        let (bytes, outcome) = (*self.peak_request_bytes.get_mut(), *self.outcome.get_mut());
        self.balance().on_call(bytes, outcome);
        let decoding = *self.decoding.get_mut();
        if outcome == Outcome::ChargedToGroup && decoding.bytes > 0 {
            self.balance()
                .refund_decoding(decoding.time, decoding.bytes);
        }
    }
}

/// A response body that keeps its call open and counts the bytes sent.
struct ResponseBody {
    body: Body,
    call: Arc<OpenCall>,
    reservation: Option<ResponseReservation>,
    /// A period's token, which the body holds while it waits for the HTTP layer to ask for the next frame. `None` while the body waits
    /// for the service to produce that frame, because the client is not to blame for that delay.
    unread_period_token: Option<Arc<()>>,
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        self.unread_period_token = None;
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let count_and_guard = |bytes: Bytes| {
            if let Some(balance) = self.call.balance_if_accepted() {
                balance.credit_acknowledgements(bytes.len());
            }
            if let Some(group) = self.call.group.get() {
                group.sent_bytes.fetch_add(bytes.len() as u64, Relaxed);
            }
            self.unread_period_token = Some(self.call.period_token());
            attach_guard(
                bytes,
                (
                    Arc::clone(&self.call),
                    self.reservation.clone(),
                    self.unread_period_token.clone(),
                ),
            )
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(count_and_guard))))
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
    async fn a_connection_is_closed_when_idle_or_unread_but_not_during_a_call() {
        for reason in [CloseReason::Idle, CloseReason::Unread] {
            let usage =
                ConnectionBudgets::new(8, 8, 1 << 20, 1 << 20).new_usage([127, 0, 0, 1].into());
            let mut monitored =
                pin!(Arc::clone(&usage).monitor(Duration::from_millis(1), Arc::default()));
            let call = usage.open(Method::of("/"));
            tokio::time::timeout(Duration::from_millis(200), &mut monitored)
                .await
                .unwrap_err();
            // The response keeps the call open while it is held unread. Dropping it leaves the connection idle.
            let _unread = (reason == CloseReason::Unread)
                .then_some(call.keep_open_until_sent(Response::default()));
            assert_eq!(monitored.await, reason);
        }
    }
}
