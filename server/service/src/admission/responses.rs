//! Bounds the memory of responses that clients have not read yet.
//!
//! A response stays in the node's memory until its client has read it. A client that requests much data and reads none could
//! therefore exhaust the memory that all groups need. To prevent this, each response reserves its size in a budget:
//!
//! - All responses start in the *main budget*. One group may reserve at most three quarters of it, which is the group's *share*.
//! - A *large read* is a read whose response exceeds a whole share. Its reservation *moves* to the *budget for large reads*, whose size
//!   depends on the node's memory. Smaller responses never use that budget, so their memory stays small on any machine.
//! - The response to a write uses a *fallback budget* if the main budget is used up, because a client cannot request that response again.
//!
//! The size of a read's response is not known in advance, so a read reserves its memory gradually:
//! 1. `begin_read` returns a `PartialResponse` with an empty reservation.
//! 2. The read calls `add` for the data that it finds, and the reservation grows.
//! 3. If `add` fails, the read stops. `wait_for` waits until `retry_bytes` can be reserved, and the read starts again.
//! 4. `end` returns the final reservation, and `counted` attaches that reservation to the reply.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use bytesize::ByteSize;
use futures_util::future::OptionFuture;
use multiraft_engine::types::GroupId;
use prost::Message;
use tonic::{Response as Reply, Status};

use super::budget::{Budget, Reservation, attach_guard};
use super::concurrency::ConcurrencyLimit;
use super::progress::{PIECE_BYTES, Progress, ProgressTimes, STUCK_TIME};
use crate::error::BackendError;

/// The step in which a reservation grows. A smaller response reserves nothing, because any open call uses about as much memory.
const UNIT_BYTES: usize = 4 << 10;
/// The amount that a group may always reserve, whatever other groups have reserved.
const FLOOR_BYTES: usize = 64 << 10;
/// A write whose response may contain values starts only if this much is available in the fallback budget. The amount exceeds the
/// largest value that the default `--max-request-bytes` allows.
const WRITE_RESPONSE_BYTES: usize = 2 << 20;
/// A response above this size is assumed to have many keys. Such a *multi-key response* has a lower priority than a single-key read.
const MAX_SINGLE_KEY_BYTES: usize = WRITE_RESPONSE_BYTES;
/// How long the read at the head of the queue may block the others before it moves to the back.
const QUEUE_TIME_SLICE: Duration = Duration::from_millis(100);
/// The interval at which a waiting read tries to reserve its memory again.
const POLL_PERIOD: Duration = Duration::from_millis(5);

/// The node's memory budget for unread responses, divided among groups.
///
/// | Method | Reserves memory for | If the main budget is exhausted |
/// |---|---|---|
/// | [`Self::hold`], [`Self::reply`] | A response of known size | Fails |
/// | [`Self::begin`] | A response that is still growing | [`PartialResponse::add`] fails |
/// | [`Self::reply_to_write`] | The response to a completed write | Uses the fallback budget |
/// | [`Self::room_for`] | Stream data that does not exist yet, such as encoded watch events | Fails |
/// | [`Self::count`] | Bytes that are already in memory | Exceeds the budget |
#[derive(Debug, Clone)]
pub struct ResponseBudget {
    /// The main budget, which all responses use first.
    main_budget: Arc<Budget<GroupId>>,
    /// The budget for responses to writes when `main_budget` is exhausted.
    write_fallback: Arc<Budget<GroupId>>,
    /// The budget for reads that exceed a group's share of `main_budget`.
    large_budget: Arc<Budget<GroupId>>,
    /// The size of the *deposit*: a fixed amount that each read in `large_budget` also reserves in `main_budget`. The deposit keeps
    /// both budgets from filling at once. It is 0 on a node that has enough memory for both.
    deposit_bytes: Arc<AtomicUsize>,
    /// The queues of reads that wait for memory. A read first passes its group's queue (key `Some(group)`), and then the node's queue
    /// (key `None`). The node's queue thus has at most one read of each group, and serves the groups in turn.
    queues: Arc<ConcurrencyLimit<Option<GroupId>>>,
    /// The time at which each group's clients last received a piece of a response.
    progress_times: ProgressTimes,
}

/// The memory reservation of a response. It is stored in the reply's extensions, and later attached to the encoded bytes until they
/// are sent.
#[derive(Debug, Clone)]
pub struct ResponseReservation(Arc<ReservedMemory>);

#[derive(Debug)]
struct ReservedMemory {
    reservation: Reservation<GroupId>,
    /// Records when the client receives data, which distinguishes a slow client from a client that has stopped reading.
    progress: Progress,
    /// A large read's deposit in the main budget.
    _deposit: Option<Reservation<GroupId>>,
}

impl ResponseReservation {
    /// Returns the handle with which [`super::progress::track`] records that the client is reading. A response that is sent
    /// in one piece has none.
    pub(super) fn progress(&self) -> Option<Progress> {
        let ReservedMemory {
            reservation,
            progress,
            ..
        } = &*self.0;
        (reservation.amount() > PIECE_BYTES).then(|| progress.clone())
    }
}

/// The growing memory reservation of a response that is still being read from the store.
pub struct PartialResponse {
    /// The reservation in the response's *current budget*. That is the main budget, until `move_to_large` replaces it.
    reservation: Reservation<GroupId>,
    progress: Progress,
    /// The size of the response so far.
    bytes: usize,
    /// The largest size that the current budget allows.
    current_max_bytes: usize,
    /// The reservation and the limits that apply if the response moves to the budget for large reads. `None` if the response may not
    /// move, or has already moved.
    possible_move: Option<MoveToLarge>,
    /// The deposit in the main budget. `None` until the response has moved to the budget for large reads.
    deposit: Option<Reservation<GroupId>>,
}

/// What a response needs to move to the budget for large reads.
struct MoveToLarge {
    /// The reservation in that budget, which stays empty until the move.
    reservation: Reservation<GroupId>,
    /// The largest size that the response may reach after the move.
    max_bytes: usize,
    /// The amount that stays reserved in the main budget after the move.
    deposit_bytes: usize,
}

impl ResponseBudget {
    /// Creates a budget of `bytes` for all groups together.
    pub fn new(bytes: usize) -> Self {
        Self {
            large_budget: Budget::new(0),
            deposit_bytes: Arc::default(),
            main_budget: Budget::with_floor(bytes, FLOOR_BYTES),
            write_fallback: Budget::with_floor(bytes / 4, WRITE_RESPONSE_BYTES),
            queues: Arc::new(ConcurrencyLimit::new(1)),
            progress_times: Arc::default(),
        }
    }

    /// Resizes the main budget. The fallback for writes has a quarter of its size.
    pub(super) fn resize(&self, bytes: usize) {
        self.main_budget.resize(bytes);
        self.write_fallback.resize(bytes / 4);
    }

    /// Sizes the budget for large reads so that one read of `bytes` fits, and sets the size of the deposit.
    pub(super) fn resize_large(&self, bytes: usize, deposit_bytes: usize) {
        self.deposit_bytes.store(deposit_bytes, Ordering::Relaxed);
        // One group may reserve only three quarters of a budget, so the budget must be a third larger than the read.
        self.large_budget.resize(bytes + bytes / 3);
    }

    fn progress(&self, group: GroupId) -> Progress {
        let times = Arc::clone(&self.progress_times);
        Progress { group, times }
    }

    /// Starts an empty reservation in the main budget, for a response whose size is not known yet.
    pub fn begin(&self, group: GroupId) -> PartialResponse {
        PartialResponse {
            reservation: self.main_budget.empty_reservation(group),
            progress: self.progress(group),
            bytes: 0,
            current_max_bytes: self.main_budget.max_per_holder(),
            possible_move: None,
            deposit: None,
        }
    }

    /// Like [`Self::begin`], but the response may grow beyond a group's share by moving to the budget for large reads.
    pub(crate) fn begin_read(&self, group: GroupId) -> PartialResponse {
        let max_bytes = self.large_budget.max_per_holder();
        PartialResponse {
            possible_move: (max_bytes > self.most()).then(|| MoveToLarge {
                reservation: self.large_budget.empty_reservation(group),
                max_bytes,
                deposit_bytes: self.deposit_bytes.load(Ordering::Relaxed),
            }),
            ..self.begin(group)
        }
    }

    /// Waits until the budget can hold a response of `bytes`, and reserves that memory.
    ///
    /// Fails if the group is *stuck*, which means that all of the following have been true for `STUCK_TIME`:
    /// - The group has at least half of its share reserved.
    /// - That reserved amount has not changed.
    /// - The group has made no progress: its clients have received no data.
    pub(crate) async fn wait_for(
        &self,
        group: GroupId,
        bytes: usize,
    ) -> Result<PartialResponse, Status> {
        let (mut reserved_bytes, mut stuck_timer_start) =
            (self.main_budget.reserved_by(group), Instant::now());
        // Only a multi-key response enters the queues, so that a single-key read never waits behind one.
        let queue = |group| {
            OptionFuture::from((bytes > MAX_SINGLE_KEY_BYTES).then(|| self.queues.take(group)))
        };
        let _group_queue_permit = queue(Some(group)).await;
        loop {
            let _node_queue_permit = queue(None).await;
            let mut partial = self.begin_read(group); // the budget may have shrunk since the last attempt
            let slice_start = Instant::now();
            while slice_start.elapsed() < QUEUE_TIME_SLICE {
                if partial.reserve(bytes.min(partial.overall_max_bytes())) {
                    if bytes > MAX_SINGLE_KEY_BYTES {
                        // A successful reservation counts as progress. If this response replaces one of equal size, the group's
                        // reserved amount does not change, and its other waiting reads would otherwise consider the group stuck.
                        partial.progress.record();
                    }
                    return Ok(partial);
                }
                let previously_reserved =
                    std::mem::replace(&mut reserved_bytes, self.main_budget.reserved_by(group));
                // Check whether the group is stuck. `most()` is the size of its share.
                if reserved_bytes != previously_reserved || reserved_bytes < self.most() / 2 {
                    stuck_timer_start = Instant::now();
                } else if stuck_timer_start.elapsed() > STUCK_TIME && !partial.progress.is_recent()
                {
                    return Err(BackendError::Busy.into());
                }
                tokio::time::sleep(POLL_PERIOD).await;
            }
        }
    }

    /// Reserves `bytes` in the main budget for a response, or fails without waiting. Returns `Ok(None)` if the response is too small to
    /// need a reservation.
    pub fn hold(
        &self,
        group: GroupId,
        bytes: usize,
    ) -> Result<Option<ResponseReservation>, Status> {
        let mut partial = self.begin(group);
        if partial.add(bytes) {
            Ok(partial.end())
        } else {
            Err(partial.refusal())
        }
    }

    /// Reserves memory for `response` as [`Self::hold`] does. The returned reply keeps the reservation until the client has read it.
    pub fn reply<T: Message>(&self, group: GroupId, response: T) -> Result<Reply<T>, Status> {
        let reservation = self.hold(group, response.encoded_len())?;
        Ok(counted(response, reservation))
    }

    /// Returns a group's share: the maximum number of bytes that one group can reserve in the main budget.
    pub fn most(&self) -> usize {
        self.main_budget.max_per_holder()
    }

    /// Checks that the fallback budget (the "reserve") has room for a write's response that contains values, as with `prev_kv`.
    ///
    /// The check reserves nothing. It must run before the write, because a client cannot request that response again.
    pub fn check_reserve(&self, group: GroupId) -> Result<(), BackendError> {
        self.write_fallback
            .can_take(group, WRITE_RESPONSE_BYTES)
            .then_some(())
            .ok_or(BackendError::Busy)
    }

    /// Like [`Self::reply`], for a write that has taken effect. Uses the fallback budget if the main budget is
    /// exhausted. Returns `None` if neither budget has room.
    pub fn reply_to_write<T: Message>(&self, group: GroupId, response: T) -> Option<Reply<T>> {
        let bytes = response.encoded_len();
        let reservation = match self.hold(group, bytes) {
            Ok(reservation) => reservation,
            Err(_) => Some(ResponseReservation(Arc::new(ReservedMemory {
                reservation: self.write_fallback.take(group, bytes)?,
                progress: self.progress(group),
                _deposit: None,
            }))),
        };
        Some(counted(response, reservation))
    }

    /// Reserves memory in the main budget for the data of a stream, such as watch events. Returns `None` if too little is left.
    ///
    /// - The reservation is capped at a quarter of a group's share, even if `bytes` is larger. A client cannot request events in smaller
    ///   pages, so oversized events must still get a reservation.
    /// - A reservation of 32 KiB or more must leave 1/64 of the share free, so that watchers that do not read cannot starve the others.
    pub fn room_for(&self, group: GroupId, bytes: usize) -> Option<Reservation<GroupId>> {
        let bytes = bytes.min(self.most() / 4);
        if bytes >= FLOOR_BYTES / 2 && !self.main_budget.can_take(group, bytes + self.most() / 64) {
            return None;
        }
        self.main_budget.take(group, bytes)
    }

    /// Charges `bytes` to the group until the returned `Bytes` and all its clones and slices are dropped. The charge may exceed the main
    /// budget, because the memory is already in use.
    pub fn count(&self, group: GroupId, bytes: Bytes) -> Bytes {
        let reservation = self.main_budget.force_take(group, bytes.len());
        attach_guard(bytes, reservation)
    }
}

impl PartialResponse {
    /// Adds `bytes` to the response's size. Returns false if the budget cannot hold the new size.
    pub fn add(&mut self, bytes: usize) -> bool {
        self.bytes += bytes;
        self.bytes <= self.overall_max_bytes() && self.reserve(self.bytes / UNIT_BYTES * UNIT_BYTES)
    }

    /// Returns the largest size that this response may reach in any budget.
    fn overall_max_bytes(&self) -> usize {
        self.possible_move
            .as_ref()
            .map_or(self.current_max_bytes, |large| large.max_bytes)
    }

    /// Grows the reservation to `bytes`, and returns whether the budget allowed it. A multi-key response must leave some
    /// headroom free for its group's single-key reads.
    fn reserve(&mut self, bytes: usize) -> bool {
        if bytes > self.current_max_bytes && !self.move_to_large(bytes) {
            return false;
        }
        // The headroom is 1/64 of the maximum size. It shrinks for a response near that maximum, which could otherwise never fit.
        let headroom = if bytes > MAX_SINGLE_KEY_BYTES {
            (self.current_max_bytes - bytes).min(self.current_max_bytes / 64)
        } else {
            0
        };
        self.reservation.grow_leaving(bytes, headroom)
    }

    /// Moves the response to the budget for large reads, and returns whether it has moved. The move needs two reservations: `bytes` in
    /// that budget, and the deposit in the main budget. If either fails, nothing changes.
    fn move_to_large(&mut self, bytes: usize) -> bool {
        let fits = |large: &mut MoveToLarge| {
            let has_both =
                large.reservation.grow_to(bytes) && self.reservation.grow_to(large.deposit_bytes);
            if !has_both {
                large.reservation.shrink_to(0);
            }
            has_both
        };
        let Some(large) = self.possible_move.take_if(fits) else {
            return false;
        };
        self.reservation.shrink_to(large.deposit_bytes);
        self.deposit = Some(std::mem::replace(&mut self.reservation, large.reservation));
        self.current_max_bytes = large.max_bytes;
        true
    }

    /// Returns the size that a retry should reserve after [`Self::add`] has failed, or `None` if the response exceeds every budget.
    pub(crate) fn retry_bytes(&self) -> Option<usize> {
        // The final size is not known yet, so the retry adds a margin: an eighth of the size so far, plus the current reservation.
        // That reservation is usually close to the size so far, so each retry reserves about twice as much as the attempt before it.
        // A retry repeats the whole read, and the doubling keeps the number of retries logarithmic in the final size.
        let with_margin = self.bytes + self.bytes / 8 + self.reservation.amount();
        // While the response fits its current budget, that budget caps the result. The margin alone thus never makes a read large.
        let max_bytes = [self.current_max_bytes, self.overall_max_bytes()]
            .into_iter()
            .find(|max_bytes| self.bytes <= *max_bytes)?;
        Some(with_margin.min(max_bytes))
    }

    /// Returns the error that explains why [`Self::add`] has failed.
    pub fn refusal(&self) -> Status {
        if self.bytes <= self.overall_max_bytes() {
            return BackendError::Busy.into();
        }
        Status::resource_exhausted(format!(
            "multiraft: the answer would have more than {}: read it in pages with a lower limit, or set the node's --answer-memory to \
             four thirds of its size",
            ByteSize(self.overall_max_bytes() as u64)
        ))
    }

    /// Finishes the response, and returns its reservation. A small response needs none.
    pub fn end(mut self) -> Option<ResponseReservation> {
        self.reservation.shrink_to(self.bytes);
        (self.bytes >= UNIT_BYTES).then(|| {
            ResponseReservation(Arc::new(ReservedMemory {
                reservation: self.reservation,
                progress: self.progress,
                _deposit: self.deposit,
            }))
        })
    }
}

/// Wraps `response` in a reply that owns `reservation`, so that the memory stays reserved until the response is sent.
pub fn counted<T>(response: T, reservation: Option<ResponseReservation>) -> Reply<T> {
    let mut reply = Reply::new(response);
    if let Some(reservation) = reservation {
        reply.extensions_mut().insert(reservation);
    }
    reply
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const GROUP: GroupId = GroupId(1);
    const MIB: usize = 1 << 20;

    #[tokio::test]
    async fn waiting_reads_of_different_groups_take_turns() -> Result<(), Status> {
        let budget = ResponseBudget::new(16 * MIB);
        let blocker = budget.hold(GroupId(9), 11 * MIB)?;
        let served = parking_lot::Mutex::new(Vec::new());
        let read = async |group| {
            let partial = budget.wait_for(GroupId(group), 11 * MIB).await;
            served.lock().push((group, partial.is_ok()));
        };
        tokio::join!(biased; read(1), read(1), read(1), read(2), async { drop(blocker) });
        let mut first = served.lock()[..2].to_vec();
        first.sort_unstable();
        assert_eq!(first, [(1, true), (2, true)]);
        assert_eq!(served.lock()[2..], [(1, true); 2]);
        Ok(())
    }

    #[tokio::test]
    async fn a_long_wait_is_not_refused_while_the_queue_advances() -> Result<(), Status> {
        let budget = ResponseBudget::new(16 * MIB);
        let read = || Box::pin(budget.wait_for(GROUP, 11 * MIB));
        let (first, mut second, mut third) = (read().await?, read(), read());
        assert!((&mut second).now_or_never().is_none());
        assert!((&mut third).now_or_never().is_none());
        tokio::time::sleep(STUCK_TIME + QUEUE_TIME_SLICE).await;
        drop(first);
        let second = second.await?;
        assert!((&mut third).now_or_never().is_none());
        drop(second);
        third.await.map(drop)
    }

    #[tokio::test]
    async fn large_ranges_leave_memory_for_a_single_key_read() {
        let budget = ResponseBudget::new(256 * MIB);
        let lists: Vec<_> = std::iter::from_fn(|| budget.hold(GroupId(1), 3 * MIB).ok()).collect();
        assert!(lists.len() >= 60);
        tokio::select! {
            biased;
            _ = budget.wait_for(GroupId(1), 3 * MIB) => panic!("a list has no room"),
            get = budget.wait_for(GroupId(1), MIB) => assert!(get.is_ok()),
        }
    }

    #[test]
    fn the_total_size_of_large_responses_is_bounded() {
        let budget = ResponseBudget::new(16 * MIB);
        let refusal = |bytes| budget.hold(GROUP, bytes).unwrap_err().message().to_owned();
        assert!(refusal(12 * MIB + 1).contains("in pages"));
        let first = budget.hold(GROUP, 12 * MIB).unwrap();
        assert!(refusal(UNIT_BYTES).contains("too many requests"));
        assert!(budget.hold(GROUP, UNIT_BYTES - 1).unwrap().is_none());
        let others =
            [2, 3, 4, 5].map(|group| budget.hold(GroupId(group), (4 * MIB) >> group).unwrap());
        budget.hold(GroupId(6), MIB).unwrap_err();
        budget.hold(GroupId(6), FLOOR_BYTES).unwrap();
        drop((first, others));
        assert!(budget.room_for(GROUP, 100 * MIB).is_some());
    }

    #[test]
    fn a_reservation_lasts_until_the_last_slice_is_dropped() {
        let budget = ResponseBudget::new(MIB);
        let part = budget.count(GROUP, vec![0; MIB].into()).slice(..1);
        assert!(budget.room_for(GROUP, 1).is_none());
        drop(part);
        assert!(budget.room_for(GROUP, 1).is_some());
    }

    #[test]
    fn a_large_read_keeps_its_deposit_until_the_response_is_dropped() -> Result<(), Status> {
        let budget = ResponseBudget::new(16 * MIB);
        budget.resize_large(19 * MIB, 8 * MIB);
        let [mut refused, mut large] = [(); 2].map(|()| budget.begin_read(GROUP));
        let other = budget.hold(GroupId(2), 5 * MIB)?;
        assert!(!refused.add(19 * MIB) && refused.retry_bytes().is_some());
        drop(other);
        assert!((0..19).all(|_| large.add(MIB)));
        let unread = large.end();
        budget.hold(GroupId(2), 3 * MIB)?;
        budget.hold(GroupId(2), 5 * MIB).unwrap_err();
        drop(unread);
        budget.hold(GroupId(2), 12 * MIB).map(drop)
    }

    #[tokio::test]
    async fn an_oversized_read_waits_for_the_large_read_budget() -> Result<(), Status> {
        let budget = ResponseBudget::new(16 * MIB);
        budget.resize_large(30 * MIB, 0);
        let [mut first, mut second, mut small] = [(); 3].map(|()| budget.begin_read(GROUP));
        assert!((0..30).all(|_| first.add(MIB)));
        assert!(!first.add(1) && first.retry_bytes().is_none());
        assert!(first.refusal().message().contains("--answer-memory"));
        let _unread = budget.hold(GROUP, MIB)?;
        assert!(!small.add(12 * MIB) && small.retry_bytes() == Some(12 * MIB));
        assert!(!second.add(20 * MIB));
        let mut waiting = Box::pin(budget.wait_for(GROUP, second.retry_bytes().unwrap()));
        assert!((&mut waiting).now_or_never().is_none());
        drop(first);
        assert!(waiting.await?.add(20 * MIB));
        Ok(())
    }
}
