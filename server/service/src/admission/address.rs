//! Rate limiting by client address, for the work that is not charged to any group. The listener applies it to each connection.
//! Work is *charged to a group* if it counts against that Raft group's own rate limit, as a put or a range does.
//!
//! A client can send malformed calls, calls for no group, or bare HTTP/2 frames. None of these reaches a group's rate limit. Without
//! a limit by address, they would keep the node's threads busy, and all groups would wait.
//!
//! An address is limited only while the node is saturated, or while the address has a quota. A saturated node applies one rate ceiling
//! to all groups and addresses (see `fairness`). At other times, an address's work is recorded, and nothing waits.
//!
//! Work has two measures. A rate limit counts *request units*, where one unit is about one small put. Each connection also has a
//! *balance* (`FrameBalance`), which counts HTTP/2 frames. One unit equals 16 frames.
//!
//! 1. Each frame that is read lowers the balance. So does each call that is not charged to a group.
//! 2. Each call that is charged to a group raises the balance, which refunds the call's frames. The messages of an accepted stream
//!    are refunded too. A connection that does useful work therefore keeps its balance.
//! 3. `FrameLimiter` charges a negative balance to the address's rate limit. It does not read the connection while that charge waits.
//! 4. The balance also refills slowly by itself. An abuser that exhausts the address's rate limit can therefore delay a well-behaved
//!    connection from that address only briefly.
//!
//! An address is also charged for each new connection, before the handshake ([`ConnectionRate`]).
//!
//! `docs/internals/admission.md#addresses` lists the cost of each kind of work, and how long a new connection waits.

use std::net::IpAddr;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::Code;

use super::frames::{DATA, Scanner};
use super::rate::AddressLane;
use super::{Cost, Tenants};

/// The number of frames that cost one request unit.
const FRAMES_PER_UNIT: u32 = 16;
/// The same number in the type of a balance.
const BALANCE_PER_UNIT: i64 = FRAMES_PER_UNIT as i64;
/// The balance of a new connection.
const INITIAL_BALANCE: i64 = 64 * BALANCE_PER_UNIT;
/// The balance of a new connection whose address is throttled for opening too many connections. With the usual initial balance,
/// each new connection would bring more credit than it costs.
const THROTTLED_BALANCE: i64 = 4 * BALANCE_PER_UNIT;
/// Upper bound for a balance. It is large because the frames of many calls arrive before the first call completes.
const MAX_BALANCE: i64 = 1024 * BALANCE_PER_UNIT;
/// A connection gains one frame per interval, for its pings and probes. This equals four units per second.
const REFILL_INTERVAL: Duration = Duration::from_micros(15_625);
/// Upper bound for one charge to a rate-limited address. A larger deficit is charged in several parts, for two reasons:
/// - The address's token bucket caps its debt, so it would forgive part of a larger charge.
/// - The balance may rise while one part waits, and the other parts then need no charge.
const MAX_CHARGE_FRAMES: u32 = 64 * FRAMES_PER_UNIT;
/// Message bytes that cost one request unit, if the message's decoding is not charged to a group.
const DECODED_BYTES_PER_UNIT: usize = 8 << 10;
/// Bytes of HTTP/2 headers or settings, or of HTTP/1 input, that count as one additional frame.
const CONTROL_BYTES_PER_FRAME: usize = 256;
/// Bytes of an HTTP/1 body that count as one frame, as they would in HTTP/2.
const BODY_BYTES_PER_FRAME: usize = 16 << 10;
/// Message bytes for which `FrameBalance::refund_decoding` refunds at most one frame. A group pays one unit (16 frames) for each KiB
/// of a request, which is one frame for 64 bytes. The refund is therefore at most half of what the group has paid.
const BYTES_PER_REFUNDED_FRAME: usize = 128;
/// Bytes of a successful call's request or response for which the balance is credited one frame.
const BYTES_PER_CREDITED_FRAME: usize = 4 << 10;
/// Thread time that costs one request unit, as in [`Cost::of_time`].
const TIME_PER_UNIT: Duration = Duration::from_micros(100);

/// Converts a count to an amount of balance. It saturates at `i32::MAX`, so that sums cannot overflow.
fn to_balance(count: usize) -> i64 {
    i32::try_from(count).unwrap_or(i32::MAX).into()
}

/// Converts thread time to frames.
fn time_to_frames(time: Duration) -> i64 {
    let frames = (time * FRAMES_PER_UNIT).as_micros() / TIME_PER_UNIT.as_micros();
    to_balance(usize::try_from(frames).unwrap_or(usize::MAX))
}

/// Charges an address for each new connection.
pub(crate) struct ConnectionRate {
    /// The rate limits of all groups and client addresses.
    tenants: Arc<Tenants>,
    /// The cost of one connection, in request units.
    units: u32,
    /// The address's wait queue for this kind of connection. Each port has its own.
    lane: AddressLane,
}

impl ConnectionRate {
    /// Returns the rate for the API port, where a connection costs one TLS handshake.
    pub fn of_api(tenants: Arc<Tenants>) -> Self {
        Self {
            tenants,
            units: 4,
            lane: AddressLane::ApiConnections,
        }
    }

    /// Returns the rate for the metrics port, where a connection costs the one page that it serves.
    pub fn of_metrics(tenants: Arc<Tenants>) -> Self {
        Self {
            tenants,
            units: 16,
            lane: AddressLane::MetricsConnections,
        }
    }

    /// Waits for the address's rate limit, and charges one connection. Returns whether the address's connections are throttled.
    pub fn pay(&self, from: IpAddr) -> impl Future<Output = bool> + use<> {
        let (address_limit, cost) = (self.tenants.of_address(from), Cost::of_units(self.units));
        let lane = self.lane;
        async move { address_limit.pay_for_address(lane, cost).await }
    }
}

/// The credit balance of one connection, in frames.
#[derive(Debug)]
pub(crate) struct FrameBalance {
    frames: AtomicI64,
}

impl Default for FrameBalance {
    fn default() -> Self {
        Self {
            frames: AtomicI64::new(INITIAL_BALANCE),
        }
    }
}

impl FrameBalance {
    fn add(&self, frames: i64) {
        self.frames.fetch_add(frames, Relaxed);
    }

    /// Lowers the initial balance, because the connection's address is throttled for opening too many connections.
    pub fn on_throttled(&self) {
        self.frames.store(THROTTLED_BALANCE, Relaxed);
    }

    /// Accounts for a finished call. `bytes` is the size of its largest message.
    pub fn on_call(&self, bytes: usize, outcome: Outcome) {
        self.add(match outcome {
            Outcome::ChargedToGroup => {
                BALANCE_PER_UNIT + to_balance(bytes / BYTES_PER_CREDITED_FRAME)
            }
            Outcome::ChargedOneUnit => -BALANCE_PER_UNIT,
            Outcome::ChargedBySize | Outcome::RejectedAndChargedBySize => {
                -BALANCE_PER_UNIT * (1 + to_balance(bytes / DECODED_BYTES_PER_UNIT))
            }
        });
    }

    /// Refunds one DATA frame that the client has sent on an accepted stream. The frame has `bytes` bytes, and completes `messages`
    /// messages. A small frame that completes no message is not refunded.
    pub fn refund_request_frame(&self, bytes: usize, messages: usize) {
        let is_refunded = messages > 0 || bytes >= BYTES_PER_CREDITED_FRAME;
        self.add(i64::from(is_refunded));
    }

    /// Charges the thread time that decoding a request took before the request reached a group.
    pub fn charge_decoding(&self, time: Duration) {
        self.add(-time_to_frames(time));
    }

    /// Refunds an earlier `charge_decoding` of `time`, because a group has paid for the message. The message's size (`bytes`) caps
    /// the refund.
    pub fn refund_decoding(&self, time: Duration, bytes: usize) {
        self.add(time_to_frames(time).min(to_balance(bytes / BYTES_PER_REFUNDED_FRAME)));
    }

    /// Refunds the overcharge for a range of HTTP/1 body bytes. `FrameCounter` cannot tell a body from headers, and has charged
    /// these bytes at the higher rate for headers. `bytes` holds offsets within the body.
    pub fn on_http1_body(&self, bytes: Range<usize>) {
        let frames = |size| to_balance(bytes.end / size - bytes.start / size);
        self.add(frames(CONTROL_BYTES_PER_FRAME) - frames(BODY_BYTES_PER_FRAME));
    }

    /// Credits in advance the frames, such as `WINDOW_UPDATE`, that a client sends when it receives `bytes` bytes of a response.
    pub fn credit_acknowledgements(&self, bytes: usize) {
        // Three frames for any piece of a response, and more for a large one.
        self.add(3 + to_balance(bytes / BYTES_PER_CREDITED_FRAME));
    }
}

/// How a finished call affects its connection's balance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The call succeeded, and counted against its group's rate limit. It raises the balance.
    ChargedToGroup,
    /// The connection pays one unit, plus one for each `DECODED_BYTES_PER_UNIT` of the call's largest message. This is the price of a
    /// successful call that is not charged to a group: a call with a request stream, or one that accesses no group's data.
    ChargedBySize,
    /// The connection pays one unit, whatever the request's size. This is the price of an HTTP page, and of a failure that well-behaved
    /// clients also see: a cancellation, a timeout, no leader, or no capacity.
    ChargedOneUnit,
    /// The call failed with any other error. The price is that of `ChargedBySize`, because the request may have been decoded at no cost
    /// to a group. Unlike a successful call, it gets no refunds for the frames of its messages.
    RejectedAndChargedBySize,
}

impl Outcome {
    /// Returns the outcome of a call that failed with `code`.
    pub fn of_failure(code: Code) -> Self {
        match code {
            Code::Cancelled
            | Code::DeadlineExceeded
            | Code::ResourceExhausted
            | Code::Unavailable => Self::ChargedOneUnit,
            _ => Self::RejectedAndChargedBySize,
        }
    }
}

/// Counts the frames in a connection's bytes.
#[derive(Debug)]
enum FrameCounter {
    /// HTTP/1 has no frames, so its bytes are converted to frames. The value is the number of bytes that were not converted yet.
    Http1(usize),
    /// Finds the real frame headers.
    Http2(Scanner),
}

impl FrameCounter {
    /// Returns the number of frames to charge for bytes that were just read.
    fn count(&mut self, mut bytes: &[u8]) -> usize {
        let scanner = match self {
            Self::Http2(scanner) => scanner,
            Self::Http1(remainder) => {
                let uncounted_bytes = *remainder + bytes.len();
                *remainder = uncounted_bytes % CONTROL_BYTES_PER_FRAME;
                // Each non-empty read costs at least one frame.
                let min_frames = usize::from(!bytes.is_empty());
                return (uncounted_bytes / CONTROL_BYTES_PER_FRAME).max(min_frames);
            }
        };
        let heads = std::iter::from_fn(|| scanner.next(&mut bytes));
        heads
            // Each frame counts once. A large frame that is not DATA counts more, because its payload must be parsed.
            .map(|head| {
                1 + usize::from(head.kind != DATA) * head.payload_bytes / CONTROL_BYTES_PER_FRAME
            })
            .sum()
    }
}

/// Delays the reads of a connection while its balance is negative.
pub(crate) struct FrameLimiter {
    balance: Arc<FrameBalance>,
    counter: FrameCounter,
    from: IpAddr,
    /// The rate limits of all groups and client addresses.
    tenants: Arc<Tenants>,
    /// The time up to which the periodic refill was credited.
    refilled_at: Instant,
    /// The task that waits for the address's rate limit. It returns the frames to add to the balance, or 0 after a timeout.
    pending_charge: Option<JoinHandle<i64>>,
}

impl FrameLimiter {
    /// Creates a limiter. `preface` is the number of bytes before the first HTTP/2 frame, or `None` for HTTP/1.
    pub fn new(
        balance: Arc<FrameBalance>,
        preface: Option<usize>,
        from: IpAddr,
        tenants: Arc<Tenants>,
    ) -> Self {
        let counter = preface.map_or(FrameCounter::Http1(0), |bytes| {
            FrameCounter::Http2(Scanner::after(bytes))
        });
        Self {
            balance,
            counter,
            from,
            tenants,
            refilled_at: Instant::now(),
            pending_charge: None,
        }
    }

    /// Charges the frames in bytes that were just read.
    pub fn count(&mut self, bytes: &[u8]) {
        self.balance.frames.fetch_min(MAX_BALANCE, Relaxed);
        self.balance.add(-to_balance(self.counter.count(bytes)));
    }

    /// Returns `Ready` when the connection may be read, because its balance is not negative. Charges any deficit to the address.
    pub fn poll_may_read(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            if let Some(pending_charge) = &mut self.pending_charge {
                self.balance
                    .add(ready!(Pin::new(pending_charge).poll(cx)).unwrap_or(0));
                self.pending_charge = None;
            }
            let Some(deficit) = self.refill_and_get_deficit() else {
                return Poll::Ready(());
            };
            let address_limit = self.tenants.of_address(self.from);
            // An address is limited only while it has a quota, or while the node caps all rates because of overload. Without a limit,
            // the charge is recorded and nothing waits.
            let is_limited = address_limit.is_limited();
            let frames = if is_limited {
                deficit.min(MAX_CHARGE_FRAMES)
            } else {
                deficit
            };
            let units = frames.div_ceil(FRAMES_PER_UNIT);
            let (cost, credited_frames) =
                (Cost::of_units(units), i64::from(units) * BALANCE_PER_UNIT);
            if is_limited {
                // The wait runs in a separate task, because this method is not polled while the connection's writes are blocked. An
                // unpolled wait would hold up the other connections in the address's wait queue.
                // The timeout is the time in which the connection's own refill covers these frames.
                self.pending_charge = Some(tokio::spawn(async move {
                    let paid = timeout(
                        frames * REFILL_INTERVAL,
                        address_limit.pay_for_address(AddressLane::Traffic, cost),
                    );
                    paid.await.map_or(0, |_| credited_frames)
                }));
            } else {
                address_limit.charge_address(AddressLane::Traffic, cost);
                self.balance.add(credited_frames);
            }
        }
    }

    /// Applies the periodic refill, and returns the remaining deficit in frames, if there is one.
    fn refill_and_get_deficit(&mut self) -> Option<u32> {
        if self.balance.frames.load(Relaxed) >= 0 {
            return None;
        }
        let intervals = self.refilled_at.elapsed().as_micros() / REFILL_INTERVAL.as_micros();
        let intervals = u32::try_from(intervals).unwrap_or(u32::MAX);
        self.refilled_at += intervals * REFILL_INTERVAL;
        self.balance.add(INITIAL_BALANCE.min(intervals.into()));
        let deficit_frames = (-self.balance.frames.load(Relaxed)).min(u32::MAX.into());
        u32::try_from(deficit_frames)
            .ok()
            .filter(|frames| *frames > 0)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;
    use crate::admission::connection::ConnectionBudgets;
    use crate::methods::Method;

    const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0opaque!!";
    const FROM: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn limiter(tenants: &Arc<Tenants>) -> FrameLimiter {
        FrameLimiter::new(Arc::default(), Some(0), FROM, Arc::clone(tenants))
    }

    fn may_read(limiter: &mut FrameLimiter) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        limiter.poll_may_read(&mut cx).is_ready()
    }

    #[test]
    fn frame_count_does_not_depend_on_chunk_size() {
        let data = [b"\0\x04\0\0\0\0\0\0\x01", &[6; 1024][..]].concat();
        let headers = [b"\0\x04\0\x01\0\0\0\0\x01", &[6; 1024][..]].concat();
        let empty = b"\0\0\0\0\x01\0\0\0\x01";
        let bytes = [b"preface", PING, &data, empty, &headers, PING].concat();
        for size in 1..=bytes.len() {
            let mut counter =
                FrameLimiter::new(Arc::default(), Some(7), FROM, Arc::default()).counter;
            let frames: usize = bytes.chunks(size).map(|part| counter.count(part)).sum();
            // Each frame counts once, and the 1024 bytes of headers count as four more.
            assert_eq!(frames, 1 + 1 + 1 + 5 + 1, "in parts of {size}");
        }
    }

    #[tokio::test]
    async fn flood_does_not_delay_a_well_behaved_connection_at_the_same_address() {
        let tenants = Arc::<Tenants>::default();
        tenants.of_address(FROM).set_quota(1);
        let floods: [fn(&mut FrameLimiter); 3] = [
            |limiter| limiter.count(&PING.repeat(4000)),
            |limiter| (0..200).for_each(|_| limiter.balance.on_call(0, Outcome::ChargedOneUnit)),
            |limiter| {
                limiter
                    .balance
                    .on_call(4 << 20, Outcome::RejectedAndChargedBySize);
            },
        ];
        for flood in floods {
            let mut limiter = limiter(&tenants);
            (0..3).for_each(|_| flood(&mut limiter));
            assert!(!may_read(&mut limiter));
        }
        let mut well_behaved = limiter(&tenants);
        for call in 0..100_000 {
            well_behaved.count(&PING.repeat(4));
            assert!(may_read(&mut well_behaved));
            let outcome = match call % 4 {
                0 => Outcome::of_failure(Code::Unavailable),
                _ => Outcome::ChargedToGroup,
            };
            well_behaved
                .balance
                .on_call(if call % 4 == 0 { 1 << 20 } else { 0 }, outcome);
        }
    }

    #[tokio::test]
    async fn refill_covers_a_small_deficit_while_the_address_is_blocked() {
        let tenants = Arc::<Tenants>::default();
        let address = tenants.of_address(FROM);
        address.set_quota(1);
        address.charge_address(AddressLane::Traffic, Cost::of_units(2));
        let _queue_guard = address.wait_by_index(AddressLane::Traffic as usize).await;
        let mut limiter = limiter(&tenants);
        limiter.count(&PING.repeat(1030));
        let paid = std::future::poll_fn(|cx| limiter.poll_may_read(cx));
        assert!(timeout(Duration::from_secs(60), paid).await.is_ok());
    }

    #[tokio::test]
    async fn throttled_connection_starts_with_a_low_balance() {
        let tenants = Arc::<Tenants>::default();
        tenants.of_address(FROM).set_quota(400);
        let rate = ConnectionRate::of_api(Arc::clone(&tenants));
        assert!(!rate.pay(FROM).await);
        tenants
            .of_address(FROM)
            .charge_address(AddressLane::ApiConnections, Cost::of_units(800));
        let throttled = async { while !rate.pay(FROM).await {} };
        assert!(timeout(Duration::from_secs(60), throttled).await.is_ok());
        let mut limiter = limiter(&tenants);
        limiter.balance.on_throttled();
        limiter.count(&PING.repeat(1000));
        assert!(limiter.refill_and_get_deficit().is_some());
    }

    #[tokio::test]
    async fn metrics_connections_do_not_wait_behind_api_connections() {
        let tenants = Arc::<Tenants>::default();
        tenants.of_address(FROM).set_quota(1);
        let is_paid = |rate: ConnectionRate| {
            let mut cx = Context::from_waker(Waker::noop());
            std::pin::pin!(rate.pay(FROM)).poll(&mut cx).is_ready()
        };
        while is_paid(ConnectionRate::of_api(Arc::clone(&tenants))) {}
        assert!(is_paid(ConnectionRate::of_metrics(tenants)));
    }

    #[test]
    fn balance_has_an_upper_bound() {
        let mut limiter = limiter(&Arc::default());
        (0..100_000).for_each(|_| limiter.balance.on_call(0, Outcome::ChargedToGroup));
        limiter.count(&PING.repeat(20_000));
        assert!(limiter.refill_and_get_deficit().is_some());
    }

    #[test]
    fn address_is_charged_only_for_json_that_is_not_charged_to_a_group() {
        const VALUE_BYTES: usize = 512 << 10;
        for (outcome, decoded, is_free) in [
            (Outcome::ChargedToGroup, VALUE_BYTES, true),
            (Outcome::ChargedToGroup, 10, false), // the rest is padding
            (Outcome::RejectedAndChargedBySize, VALUE_BYTES, false),
        ] {
            let usage = ConnectionBudgets::new(8, 8, 8 << 20, 4 << 20).new_usage(FROM);
            let mut limiter =
                FrameLimiter::new(Arc::clone(&usage.balance), None, FROM, Arc::default());
            let (packet, mut lowest) = ([b'x'; 1300], 0);
            for _ in 0..10 {
                let call = usage.open(Method::of("/etcdserverpb.KV/Put"));
                for at in (0..VALUE_BYTES * 4 / 3).step_by(packet.len()) {
                    limiter.count(&packet);
                    call.balance().on_http1_body(at..at + packet.len());
                    assert!(call.try_reserve_if_large(at));
                }
                call.on_decoding(Duration::from_millis(4), decoded);
                lowest = lowest.min(limiter.balance.frames.load(Relaxed));
                call.set_outcome(outcome);
            }
            assert_eq!(lowest == 0, is_free, "{outcome:?}, {decoded}: {lowest}");
        }
    }
}
