//! Tells a group whose clients read slowly from one whose clients read nothing.
//!
//! A response keeps its memory until its last byte has left, so the amount that a group holds does not show the difference.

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

/// A client that reads nothing for so long is stuck. A stuck group with half of its room is refused instead of queued.
pub(crate) const STUCK_TIME: Duration = Duration::from_secs(3);
/// A larger response leaves in pieces of this size.
pub(super) const PIECE_BYTES: usize = 256 << 10;

/// The last progress of each group that has made some within [`STUCK_TIME`].
pub(super) type ProgressTimes = Arc<Mutex<HashMap<GroupId, Instant>>>;

/// The progress of one group's responses. A large response has it among its extensions.
#[derive(Debug, Clone)]
pub(crate) struct Progress {
    pub(super) group: GroupId,
    pub(super) times: ProgressTimes,
}

impl Progress {
    pub(super) fn record(&self) {
        let (mut times, now) = (self.times.lock(), Instant::now());
        if times.insert(self.group, now).is_none() {
            times.retain(|_, at| now - *at <= STUCK_TIME);
        }
    }

    pub(super) fn is_recent(&self) -> bool {
        let last = self.times.lock().get(&self.group).copied();
        last.is_some_and(|at| at.elapsed() <= STUCK_TIME)
    }
}

/// Records progress whenever HTTP takes a piece of a large response.
pub(crate) fn track(mut response: Response<Body>) -> Response<Body> {
    let Some(progress) = response.extensions_mut().remove::<Progress>() else {
        return response;
    };
    response.map(|body| {
        let pieces = BodyStream::new(body).flat_map(|frame| {
            let mut rest = Some(frame);
            stream::iter(std::iter::from_fn(move || {
                match rest.as_mut()?.as_mut().ok().and_then(Frame::data_mut) {
                    Some(data) if data.len() > PIECE_BYTES => {
                        Some(Ok(Frame::data(data.split_to(PIECE_BYTES))))
                    }
                    _ => rest.take(),
                }
            }))
        });
        Body::new(StreamBody::new(pieces.inspect(move |_| progress.record())))
    })
}
