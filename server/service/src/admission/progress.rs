//! Distinguishes a group whose clients read their responses slowly from a group whose clients read nothing. The memory budget
//! for responses (`responses`) uses the result to decide whether a read may keep waiting.
//!
//! A response keeps all its memory until its last byte is sent, so a group's memory use does not show the difference. A large
//! response is therefore sent in pieces, and each piece that is taken counts as progress.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::Response;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyStream, StreamBody};
use hyper::body::Frame;
use multiraft_engine::types::GroupId;
use parking_lot::Mutex;
use tonic::body::Body;

/// A group is stuck if its clients read nothing for this long. If a stuck group holds at least half of the response memory that
/// one group may use, its further read requests are refused instead of queued.
pub(crate) const STUCK_TIME: Duration = Duration::from_secs(3);
/// The maximum size of one piece of a response.
pub(super) const PIECE_BYTES: usize = 256 << 10;

/// The time of each group's last progress. Entries older than [`STUCK_TIME`] are removed eventually.
pub(super) type ProgressTimes = Arc<Mutex<HashMap<GroupId, Instant>>>;

/// A handle that records the progress of one group's responses. A large response carries it in its extensions.
#[derive(Debug, Clone)]
pub(crate) struct Progress {
    pub(super) group: GroupId,
    pub(super) times: ProgressTimes,
}

impl Progress {
    /// Records that the group has made progress now. Adding a new group also removes the expired entries.
    pub(super) fn record(&self) {
        let (mut times, now) = (self.times.lock(), Instant::now());
        if times.insert(self.group, now).is_none() {
            times.retain(|_, last_progress| now - *last_progress <= STUCK_TIME);
        }
    }

    /// Returns whether the group has made progress within the last `STUCK_TIME`.
    pub(super) fn is_recent(&self) -> bool {
        let last = self.times.lock().get(&self.group).copied();
        last.is_some_and(|last_progress| last_progress.elapsed() <= STUCK_TIME)
    }
}

/// Wraps a large response so that progress is recorded whenever the HTTP layer takes a piece of it.
pub(crate) fn track(mut response: Response<Body>) -> Response<Body> {
    let Some(progress) = response.extensions_mut().remove::<Progress>() else {
        return response;
    };
    response.map(|body| {
        // A data frame larger than `PIECE_BYTES` is split into pieces. Any other frame, and any error, is passed on unchanged.
        let pieces = BodyStream::new(body).flat_map(|frame| {
            let mut unsent_frame = Some(frame);
            stream::iter(std::iter::from_fn(move || {
                match unsent_frame
                    .as_mut()?
                    .as_mut()
                    .ok()
                    .and_then(Frame::data_mut)
                {
                    Some(data) if data.len() > PIECE_BYTES => {
                        Some(Ok(Frame::data(data.split_to(PIECE_BYTES))))
                    }
                    _ => unsent_frame.take(),
                }
            }))
        });
        Body::new(StreamBody::new(pieces.inspect(move |_| progress.record())))
    })
}
