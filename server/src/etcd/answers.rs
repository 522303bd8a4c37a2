//! What answers on their way to clients take of the node's memory.
//!
//! A client that asks for all it has and reads nothing holds each answer here, as a whole. In an etcd that hurts its tenant
//! alone, here everybody. So all large answers together have a bound, and beyond it a client is told to come again.
//! No single group gets all of it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use multiraft_engine::types::GroupId;
use tonic::Status;
use tonic::body::Body;

use super::backend::BackendError;
use crate::shares::{Share, Shares};

/// Smaller answers are not counted.
const SMALL_BYTES: usize = 64 << 10;
/// Bytes of all large answers together.
const MOST_BYTES: usize = 512 << 20;

/// See the module's documentation.
#[derive(Debug, Clone)]
pub struct Answers(Arc<Shares<GroupId>>);

/// Goes with an answer as long as it is here: in its extensions, then beside its body.
#[derive(Debug, Clone)]
pub struct Held(#[expect(dead_code, reason = "it lives")] Arc<Share<GroupId>>);

impl Default for Answers {
    fn default() -> Self {
        Self(Shares::new(MOST_BYTES))
    }
}

impl Answers {
    /// Counts an answer of this size. One alone may have any.
    pub fn hold(&self, group: GroupId, bytes: usize) -> Result<Option<Held>, BackendError> {
        if bytes < SMALL_BYTES {
            return Ok(None);
        }
        let share = self.0.take(group, bytes.min(self.0.most()));
        Ok(Some(Held(Arc::new(share.ok_or(BackendError::Busy)?))))
    }

    /// Whether there is room for any more of this group: else nothing large need be read.
    pub fn have_room(&self, group: GroupId) -> bool {
        self.hold(group, SMALL_BYTES).is_ok()
    }
}

/// A body of an answer that is counted until the client has it, or is gone. HTTP/2 takes it as a whole, and may keep it for as
/// long as the client does not read: so the count goes with its bytes.
pub struct HeldBody {
    body: Body,
    held: Held,
}

impl HeldBody {
    /// Of this answer.
    pub fn new(body: Body, held: Held) -> Self {
        Self { body, held }
    }
}

/// Bytes of an answer that is counted.
struct HeldBytes {
    bytes: Bytes,
    _held: Held,
}

impl AsRef<[u8]> for HeldBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl hyper::body::Body for HeldBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let held = &self.held;
        let counted = |bytes| {
            Bytes::from_owner(HeldBytes {
                bytes,
                _held: held.clone(),
            })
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
    use std::future::poll_fn;

    use super::*;

    const GROUP: GroupId = GroupId(1);

    #[test]
    fn large_answers_have_a_bound_together() {
        let answers = Answers::default();
        let first = answers.hold(GROUP, 2 * MOST_BYTES).unwrap();
        assert!(
            first.is_some() && !answers.have_room(GROUP),
            "one alone may have any size"
        );
        assert_eq!(
            answers.hold(GROUP, SMALL_BYTES).unwrap_err(),
            BackendError::Busy
        );
        assert!(answers.hold(GROUP, SMALL_BYTES - 1).unwrap().is_none());
        assert!(answers.hold(GroupId(2), 1 << 20).unwrap().is_some());
        drop(first);
        let half = || answers.hold(GROUP, answers.0.most() / 2);
        let held = [half().unwrap(), half().unwrap()];
        half().unwrap_err();
        drop(held);
        assert!(answers.have_room(GROUP));
    }

    #[tokio::test]
    async fn an_answer_is_counted_as_long_as_its_bytes_are_somewhere() {
        let answers = Answers::default();
        let held = answers.hold(GROUP, MOST_BYTES).unwrap().unwrap();
        let body = Body::new("answer".to_owned());
        let mut body = Box::pin(HeldBody::new(body, held));
        let frame = poll_fn(|cx| hyper::body::Body::poll_frame(body.as_mut(), cx)).await;
        let bytes = frame.unwrap().unwrap().into_data().unwrap();
        drop(body);
        assert!(!answers.have_room(GROUP) && bytes == "answer");
        drop(bytes);
        assert!(answers.have_room(GROUP));
    }
}
