//! The response body of a watch stream, which holds the responses that the client has not read yet (its backlog).
//!
//! Bytes that were passed to HTTP/2 cannot be taken back, and stay in memory until the client reads them. This body therefore passes
//! on only small pieces, and keeps the remainder. When any stream lacks memory for its events, the streams whose clients have
//! stopped reading are ended (*evicted*), which frees their backlogs. Those clients resume from their last event.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use hyper::HeaderMap;
use hyper::body::{Body, Frame};
use multiraft_engine::types::GroupId;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tonic::Status;

use super::encoding::EncodedResponse;
use crate::admission::progress::STUCK_TIME;
use crate::admission::responses::ResponseBudget;

/// The maximum size of the events that are passed to HTTP/2 at once.
const PIECE_BYTES: usize = 32 << 10;
/// The minimum interval between two scans for streams whose clients have stopped reading.
const EVICTION_PERIOD: Duration = Duration::from_millis(250);

type Responses = mpsc::Receiver<Result<EncodedResponse, Status>>;

/// The backlogs of all streams of a node.
#[derive(Debug, Default)]
pub(super) struct Backlogs(Mutex<Registry>);

#[derive(Debug, Default)]
struct Registry {
    backlogs: Vec<Weak<Mutex<Backlog>>>,
    /// The time of the last scan for streams to evict.
    last_scan_at: Option<Instant>,
}

#[derive(Debug)]
struct Backlog {
    /// The responses from the session, the task that serves the stream's watchers. `None` once the stream has ended.
    responses: Option<Responses>,
    /// The unsent events of the current response.
    events: Bytes,
    /// The status for the trailers, until they are sent.
    final_status: Option<Status>,
    /// The time at which HTTP/2 took the last piece. HTTP/2 polls again only when it can send more, so an old time means that the client
    /// has stopped reading. `None` if the last poll found nothing to send.
    last_piece_at: Option<Instant>,
}

/// The body of a watch stream. Tonic's encoder would copy large events for each stream, and never free that buffer.
pub(super) struct BacklogBody {
    backlog: Arc<Mutex<Backlog>>,
    /// The memory budget for responses that clients have not read yet.
    budget: ResponseBudget,
    group: GroupId,
}

impl Backlogs {
    /// Registers a new stream, and returns its response body.
    pub fn body(
        &self,
        responses: Responses,
        budget: ResponseBudget,
        group: GroupId,
    ) -> BacklogBody {
        let backlog = Arc::new(Mutex::new(Backlog {
            responses: Some(responses),
            events: Bytes::new(),
            final_status: None,
            last_piece_at: None,
        }));
        let backlogs = &mut self.0.lock().backlogs;
        // Remove ended streams before the vector grows. The spare capacity keeps these scans rare.
        if backlogs.len() == backlogs.capacity() {
            backlogs.retain(|backlog| backlog.strong_count() > 0);
            backlogs.reserve(backlogs.len());
        }
        backlogs.push(Arc::downgrade(&backlog));
        BacklogBody {
            backlog,
            budget,
            group,
        }
    }

    /// Ends the streams whose clients have stopped reading. Their sessions then free their memory.
    pub fn evict_unread(&self) {
        let mut registry = self.0.lock();
        if registry
            .last_scan_at
            .is_some_and(|at| at.elapsed() < EVICTION_PERIOD)
        {
            return;
        }
        registry.last_scan_at = Some(Instant::now());
        // Only the streams that still exist, and whose clients still read, stay in the registry.
        registry.backlogs.retain(|backlog| {
            backlog
                .upgrade()
                .is_some_and(|backlog| !backlog.lock().evict_if_stuck())
        });
    }
}

impl Backlog {
    /// Ends the stream if its client has read nothing for [`STUCK_TIME`]. Returns whether the client has stopped reading.
    fn evict_if_stuck(&mut self) -> bool {
        let is_stuck = self
            .last_piece_at
            .is_some_and(|at| at.elapsed() >= STUCK_TIME);
        // A stream that has already ended, and has no events left, keeps its own final status.
        let has_backlog = self.responses.is_some() || !self.events.is_empty();
        if is_stuck && has_backlog {
            self.events = Bytes::new();
            self.finish(Status::unavailable(
                "multiraft: the stream was not read while others needed its memory: watch again from the last event",
            ));
        }
        is_stuck
    }

    /// Stops receiving responses from the session, and sets the status that ends the stream.
    fn finish(&mut self, status: Status) {
        (self.responses, self.final_status) = (None, Some(status));
    }

    /// Returns the next piece for HTTP/2. Small responses share a piece, and a large one takes several.
    fn next_piece(&mut self, cx: &mut Context<'_>) -> BytesMut {
        let mut piece = BytesMut::new();
        while piece.len() < PIECE_BYTES {
            if !self.events.is_empty() {
                let free_bytes = PIECE_BYTES - piece.len();
                piece.put((&mut self.events).take(free_bytes));
                continue;
            }
            let polled = self
                .responses
                .as_mut()
                .map(|receiver| receiver.poll_recv(cx));
            let Some(Poll::Ready(response)) = polled else {
                break;
            };
            // A closed channel ends the stream with the status OK.
            let response = response.unwrap_or_else(|| Err(Status::ok("")));
            // `begin` writes all of the response except its events into the piece, and returns the events.
            match response.and_then(|response| response.begin(&mut piece)) {
                Ok(events) => self.events = events,
                Err(status) => self.finish(status),
            }
        }
        if self.events.is_empty() {
            self.events = Bytes::new(); // an empty slice would keep the whole buffer and its reservation alive
        }
        piece
    }
}

impl Body for BacklogBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut backlog = self.backlog.lock();
        let piece = backlog.next_piece(cx);
        backlog.last_piece_at = (!piece.is_empty()).then(Instant::now);
        if !piece.is_empty() {
            // The piece counts against the group's budget until HTTP/2 has sent it.
            let piece = self.budget.count(self.group, piece.freeze());
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        if backlog.responses.is_some() {
            return Poll::Pending;
        }
        Poll::Ready(backlog.final_status.take().map(|status| {
            let mut trailers = HeaderMap::new();
            status.add_header(&mut trailers)?;
            Ok(Frame::trailers(trailers))
        }))
    }
}
