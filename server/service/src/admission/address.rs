//! A client's address pays for the work that no group pays for.
//!
//! Else no rate holds: 1. a client sends malformed calls, calls for no group, or bare frames of HTTP/2; 2. none of them gets as
//! far as a group's rate; 3. the node's threads are busy with them, and all groups wait.
//!
//! Each connection has a balance. Frames and such calls lower it, and a group's calls raise it. A connection with a deficit is
//! not read until its address has paid, at the rate of a busy group, or until its own allowance has. So a neighbour behind the same
//! address can hold up a sound connection only for a moment. A new connection is paid for before its handshake ([`ConnectionRate`]).
//!
//! `docs/internals/admission.md#addresses` lists what each kind of work costs, and how long a new connection waits.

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

/// A balance is counted in frames. So many are one request unit.
const UNIT_FRAMES: u32 = 16;
const UNIT: i64 = UNIT_FRAMES as i64;
/// What a new connection has.
const INITIAL_BALANCE: i64 = 64 * UNIT;
/// What it has instead if its address opens connections as fast as its rate allows. Else each would bring more than it costs.
const THROTTLED_BALANCE: i64 = 4 * UNIT;
/// What a connection can save. The frames of many calls arrive before the first call is answered.
const MAX_BALANCE: i64 = 1024 * UNIT;
/// A connection gets one frame in this time, for its pings and probes: four units a second.
const REFILL_INTERVAL: Duration = Duration::from_micros(15_625);
/// The most that one payment covers under a rate. A bucket forgives a larger debt, and the balance may rise meanwhile.
const MAX_CHARGE_FRAMES: u32 = 64 * UNIT_FRAMES;
/// So many bytes that are decoded for no group are one unit.
const DECODED_BYTES: usize = 8 << 10;
/// So many bytes of headers, of settings or of HTTP/1 count as one more frame.
const CONTROL_BYTES: usize = 256;
/// So many bytes of a body in HTTP/1 count as one frame, as in HTTP/2.
const BODY_BYTES: usize = 16 << 10;
/// A group's payment for so many bytes covers one frame of their decoding. That is half of what the group pays.
const COVERED_BYTES: usize = 128;
/// Data that is served covers one frame for so many bytes.
const DATA_BYTES: usize = 4 << 10;
/// A thread's time that is one unit, as in [`Cost::of_time`].
const UNIT_TIME: Duration = Duration::from_micros(100);

fn signed(count: usize) -> i64 {
    i32::try_from(count).unwrap_or(i32::MAX).into()
}

fn frames_of(time: Duration) -> i64 {
    let frames = (time * UNIT_FRAMES).as_micros() / UNIT_TIME.as_micros();
    signed(usize::try_from(frames).unwrap_or(usize::MAX))
}

/// What an address pays for a new connection.
pub(crate) struct ConnectionRate {
    tenants: Arc<Tenants>,
    units: u32,
    lane: AddressLane,
}

impl ConnectionRate {
    /// At the API's port: a handshake of TLS.
    pub fn of_api(tenants: Arc<Tenants>) -> Self {
        Self {
            tenants,
            units: 4,
            lane: AddressLane::ApiConnections,
        }
    }

    /// At the port for metrics: the connection's one page.
    pub fn of_metrics(tenants: Arc<Tenants>) -> Self {
        Self {
            tenants,
            units: 16,
            lane: AddressLane::MetricsConnections,
        }
    }

    /// Waits until the address has paid. Returns whether its connections are throttled.
    pub fn pay(&self, from: IpAddr) -> impl Future<Output = bool> + use<> {
        let (address, cost) = (self.tenants.of_address(from), Cost::of_units(self.units));
        let lane = self.lane;
        async move { address.pay_for_address(lane, cost).await }
    }
}

/// One connection's balance.
#[derive(Debug)]
pub(crate) struct FrameCredit(AtomicI64);

impl Default for FrameCredit {
    fn default() -> Self {
        Self(AtomicI64::new(INITIAL_BALANCE))
    }
}

impl FrameCredit {
    fn add(&self, frames: i64) {
        self.0.fetch_add(frames, Relaxed);
    }

    /// The new connection's address opens many.
    pub fn on_throttled(&self) {
        self.0.store(THROTTLED_BALANCE, Relaxed);
    }

    /// A call has ended, whose largest message had so many bytes.
    pub fn on_call(&self, bytes: usize, outcome: Outcome) {
        self.add(match outcome {
            Outcome::Paid => UNIT + signed(bytes / DATA_BYTES),
            Outcome::Failed => -UNIT,
            Outcome::Served | Outcome::Rejected => -UNIT * (1 + signed(bytes / DECODED_BYTES)),
        });
    }

    /// A stream that is served has brought a frame of so many bytes, in which so many messages end.
    pub fn on_upload(&self, bytes: usize, messages: usize) {
        self.add((messages > 0 || bytes >= DATA_BYTES).into());
    }

    /// A thread has worked so long on a request before it reached a group.
    pub fn on_work(&self, time: Duration) {
        self.add(-frames_of(time));
    }

    /// A group has paid for a message of so many bytes, whose decoding took this time.
    pub fn on_paid_work(&self, time: Duration, bytes: usize) {
        self.add(frames_of(time).min(signed(bytes / COVERED_BYTES)));
    }

    /// These bytes of a body have arrived in HTTP/1. The socket's count has taken them for headers.
    pub fn on_http1_body(&self, bytes: Range<usize>) {
        let frames = |size| signed(bytes.end / size - bytes.start / size);
        self.add(frames(CONTROL_BYTES) - frames(BODY_BYTES));
    }

    /// So many bytes of an answer leave. A client acknowledges them by frames.
    pub fn on_response(&self, bytes: usize) {
        self.add(3 + signed(bytes / DATA_BYTES));
    }
}

/// What a call is for its connection's balance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Its group has paid.
    Paid,
    /// A stream, or a call of the node's own services.
    Served,
    /// A page, or a call that a sound client makes too: it has timed out, or found no leader or no room.
    Failed,
    /// The request may have been decoded before any group has paid for its bytes.
    Rejected,
}

impl Outcome {
    /// Of a call that has ended with this code.
    pub fn of_failure(code: Code) -> Self {
        match code {
            Code::Cancelled
            | Code::DeadlineExceeded
            | Code::ResourceExhausted
            | Code::Unavailable => Self::Failed,
            _ => Self::Rejected,
        }
    }
}

/// Counts the frames in a connection's bytes.
#[derive(Debug)]
enum Frames {
    /// With the bytes that are not counted yet.
    Http1(usize),
    Http2(Scanner),
}

impl Frames {
    fn count(&mut self, mut bytes: &[u8]) -> usize {
        let scanner = match self {
            Self::Http2(scanner) => scanner,
            Self::Http1(remainder) => {
                let all = *remainder + bytes.len();
                *remainder = all % CONTROL_BYTES;
                return (all / CONTROL_BYTES).max((!bytes.is_empty()).into());
            }
        };
        let heads = std::iter::from_fn(|| scanner.next(&mut bytes));
        heads
            .map(|head| 1 + usize::from(head.kind != DATA) * head.payload_bytes / CONTROL_BYTES)
            .sum()
    }
}

/// Stands before a connection's reads.
pub(crate) struct FrameLimiter {
    balance: Arc<FrameCredit>,
    frames: Frames,
    from: IpAddr,
    tenants: Arc<Tenants>,
    /// Up to when the allowance was given.
    refilled_at: Instant,
    /// It gives the frames that the address has paid for.
    pending_charge: Option<JoinHandle<i64>>,
}

impl FrameLimiter {
    /// `preface`: the bytes before the first frame, if the connection speaks HTTP/2.
    pub fn new(
        balance: Arc<FrameCredit>,
        preface: Option<usize>,
        from: IpAddr,
        tenants: Arc<Tenants>,
    ) -> Self {
        let frames = preface.map_or(Frames::Http1(0), |bytes| {
            Frames::Http2(Scanner::after(bytes))
        });
        Self {
            balance,
            frames,
            from,
            tenants,
            refilled_at: Instant::now(),
            pending_charge: None,
        }
    }

    /// These bytes were read.
    pub fn count(&mut self, bytes: &[u8]) {
        self.balance.0.fetch_min(MAX_BALANCE, Relaxed);
        self.balance.add(-signed(self.frames.count(bytes)));
    }

    /// Ready when the connection may be read.
    pub fn poll_paid(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            if let Some(pending_charge) = &mut self.pending_charge {
                self.balance
                    .add(ready!(Pin::new(pending_charge).poll(cx)).unwrap_or(0));
                self.pending_charge = None;
            }
            let Some(frames) = self.deficit() else {
                return Poll::Ready(());
            };
            let address = self.tenants.of_address(self.from);
            let is_limited = address.is_limited();
            let frames = if is_limited {
                frames.min(MAX_CHARGE_FRAMES)
            } else {
                frames
            };
            let units = frames.div_ceil(UNIT_FRAMES);
            let (cost, covered) = (Cost::of_units(units), i64::from(units) * UNIT);
            if is_limited {
                // A task of its own: a connection that cannot write is not polled, and would keep its address's turn.
                self.pending_charge = Some(tokio::spawn(async move {
                    let paid = timeout(
                        frames * REFILL_INTERVAL,
                        address.pay_for_address(AddressLane::Traffic, cost),
                    );
                    paid.await.map_or(0, |_| covered)
                }));
            } else {
                address.charge_address(AddressLane::Traffic, cost);
                self.balance.add(covered);
            }
        }
    }

    /// The frames that the balance lacks after its allowance.
    fn deficit(&mut self) -> Option<u32> {
        if self.balance.0.load(Relaxed) >= 0 {
            return None;
        }
        let periods = self.refilled_at.elapsed().as_micros() / REFILL_INTERVAL.as_micros();
        let periods = u32::try_from(periods).unwrap_or(u32::MAX);
        self.refilled_at += periods * REFILL_INTERVAL;
        self.balance.add(INITIAL_BALANCE.min(periods.into()));
        let missing = (-self.balance.0.load(Relaxed)).min(u32::MAX.into());
        u32::try_from(missing).ok().filter(|frames| *frames > 0)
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

    fn meter(tenants: &Arc<Tenants>) -> FrameLimiter {
        FrameLimiter::new(Arc::default(), Some(0), FROM, Arc::clone(tenants))
    }

    fn is_read(meter: &mut FrameLimiter) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        meter.poll_paid(&mut cx).is_ready()
    }

    #[test]
    fn frames_are_found_however_their_bytes_are_cut() {
        let data = [b"\0\x04\0\0\0\0\0\0\x01", &[6; 1024][..]].concat();
        let headers = [b"\0\x04\0\x01\0\0\0\0\x01", &[6; 1024][..]].concat();
        let empty = b"\0\0\0\0\x01\0\0\0\x01";
        let bytes = [b"preface", PING, &data, empty, &headers, PING].concat();
        for size in 1..=bytes.len() {
            let mut frames =
                FrameLimiter::new(Arc::default(), Some(7), FROM, Arc::default()).frames;
            let counted: usize = bytes.chunks(size).map(|part| frames.count(part)).sum();
            assert_eq!(counted, 1 + 1 + 1 + 5 + 1, "in parts of {size}");
        }
    }

    #[tokio::test]
    async fn a_flood_waits_and_a_sound_connection_of_its_address_does_not() {
        let tenants = Arc::<Tenants>::default();
        tenants.of_address(FROM).set_quota(1);
        let floods: [fn(&mut FrameLimiter); 3] = [
            |meter| meter.count(&PING.repeat(4000)),
            |meter| (0..200).for_each(|_| meter.balance.on_call(0, Outcome::Failed)),
            |meter| meter.balance.on_call(4 << 20, Outcome::Rejected),
        ];
        for flood in floods {
            let mut meter = meter(&tenants);
            (0..3).for_each(|_| flood(&mut meter));
            assert!(!is_read(&mut meter));
        }
        let mut sound = meter(&tenants);
        for call in 0..100_000 {
            sound.count(&PING.repeat(4));
            assert!(is_read(&mut sound));
            let outcome = match call % 4 {
                0 => Outcome::of_failure(Code::Unavailable),
                _ => Outcome::Paid,
            };
            sound
                .balance
                .on_call(if call % 4 == 0 { 1 << 20 } else { 0 }, outcome);
        }
    }

    #[tokio::test]
    async fn a_small_deficit_does_not_wait_for_the_debts_of_its_neighbours() {
        let tenants = Arc::<Tenants>::default();
        let address = tenants.of_address(FROM);
        address.set_quota(1);
        address.charge_address(AddressLane::Traffic, Cost::of_units(2));
        let _neighbours_turn = address.wait_in(AddressLane::Traffic as usize).await;
        let mut meter = meter(&tenants);
        meter.count(&PING.repeat(1030));
        let paid = std::future::poll_fn(|cx| meter.poll_paid(cx));
        assert!(timeout(Duration::from_secs(60), paid).await.is_ok());
    }

    #[tokio::test]
    async fn a_connection_that_had_to_wait_begins_with_little() {
        let tenants = Arc::<Tenants>::default();
        tenants.of_address(FROM).set_quota(400);
        let toll = ConnectionRate::of_api(Arc::clone(&tenants));
        assert!(!toll.pay(FROM).await);
        tenants
            .of_address(FROM)
            .charge_address(AddressLane::ApiConnections, Cost::of_units(800));
        let throttled = async { while !toll.pay(FROM).await {} };
        assert!(timeout(Duration::from_secs(60), throttled).await.is_ok());
        let mut meter = meter(&tenants);
        meter.balance.on_throttled();
        meter.count(&PING.repeat(1000));
        assert!(meter.deficit().is_some());
    }

    #[tokio::test]
    async fn a_probe_does_not_wait_behind_the_connections_of_the_api() {
        let tenants = Arc::<Tenants>::default();
        tenants.of_address(FROM).set_quota(1);
        let is_paid = |toll: ConnectionRate| {
            let mut cx = Context::from_waker(Waker::noop());
            std::pin::pin!(toll.pay(FROM)).poll(&mut cx).is_ready()
        };
        while is_paid(ConnectionRate::of_api(Arc::clone(&tenants))) {}
        assert!(is_paid(ConnectionRate::of_metrics(tenants)));
    }

    #[test]
    fn a_connection_saves_only_so_much() {
        let mut meter = meter(&Arc::default());
        (0..100_000).for_each(|_| meter.balance.on_call(0, Outcome::Paid));
        meter.count(&PING.repeat(20_000));
        assert!(meter.deficit().is_some());
    }

    #[test]
    fn an_address_pays_only_for_the_json_that_no_group_pays_for() {
        const VALUE_BYTES: usize = 512 << 10;
        for (outcome, decoded, is_free) in [
            (Outcome::Paid, VALUE_BYTES, true),
            (Outcome::Paid, 10, false), // the rest is padding
            (Outcome::Rejected, VALUE_BYTES, false),
        ] {
            let account = ConnectionBudgets::new(8, 8, 8 << 20, 4 << 20).account(FROM);
            let mut meter =
                FrameLimiter::new(Arc::clone(&account.balance), None, FROM, Arc::default());
            let (packet, mut lowest) = ([b'x'; 1300], 0);
            for _ in 0..10 {
                let call = account.open(Method::of("/etcdserverpb.KV/Put"));
                for at in (0..VALUE_BYTES * 4 / 3).step_by(packet.len()) {
                    meter.count(&packet);
                    call.balance().on_http1_body(at..at + packet.len());
                    assert!(call.may_hold(at));
                }
                call.on_decoding(Duration::from_millis(4), decoded);
                lowest = lowest.min(meter.balance.0.load(Relaxed));
                call.settle(outcome);
            }
            assert_eq!(lowest == 0, is_free, "{outcome:?}, {decoded}: {lowest}");
        }
    }
}
