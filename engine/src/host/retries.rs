//! Proposals and reads with a timeout, which are retried during an election or a leadership transfer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::{Host, Timeline};
use crate::backoff::Backoff;
use crate::error::{ProposeError, ReadError};
use crate::raft::effects::Refusal;
use crate::state_machine::StateMachine;
use crate::types::{GroupId, Index};

/// The bounds of the backoff between two attempts. No retry is made when `RETRY_MAX` or less remains until the deadline.
const RETRY_MIN: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_millis(320);

/// Returns the current time plus `timeout`, without overflow.
pub(super) fn deadline_after(timeout: Duration) -> Instant {
    const MAX_TIMEOUT: Duration = Duration::from_secs(1 << 30);
    Instant::now() + timeout.min(MAX_TIMEOUT)
}

impl<M: StateMachine> Host<M> {
    /// Like [`Host::propose`], with a timeout and retries. A proposal is retried if an election or a leadership transfer kept
    /// it from taking effect. A proposal that is refused as busy is not retried, because that would worsen the overload.
    ///
    /// # Errors
    /// Those of [`Host::propose`], and [`ProposeError::Unknown`] if the timeout expires while an attempt is in flight.
    pub async fn propose_within(
        &self,
        group: GroupId,
        command: Bytes,
        timeout: Duration,
    ) -> Result<M::Output, ProposeError> {
        self.propose_timed(group, command, timeout, None).await
    }

    /// Like [`Host::propose_within`], with latency tracing: `timeline`, if given, records where the proposal has spent its time.
    pub async fn propose_timed(
        &self,
        group: GroupId,
        command: Bytes,
        timeout: Duration,
        timeline: Option<&Arc<Timeline>>,
    ) -> Result<M::Output, ProposeError> {
        let deadline = deadline_after(timeout);
        let mut backoff = Backoff::between(RETRY_MIN, RETRY_MAX);
        loop {
            let propose = || self.propose_once(group, command.clone(), timeline.cloned());
            match timeout_at(deadline, self.inner.run_client_call(group, propose)).await {
                Ok(Err(
                    ProposeError::Refused(Refusal::NoLeader | Refusal::Transferring)
                    | ProposeError::Replaced, // a newer leader has overwritten the entry
                )) if Instant::now() + RETRY_MAX < deadline => backoff.pause().await,
                Ok(result) => return result,
                Err(_) => return Err(ProposeError::Unknown),
            }
        }
    }

    /// Like [`Host::read_index`], with a timeout. The request is retried during elections and leadership transfers.
    ///
    /// # Errors
    /// Those of [`Host::read_index`], and [`ReadError::Lost`] (no leader has confirmed the read in time) if the timeout expires.
    pub async fn read_index_within(
        &self,
        group: GroupId,
        timeout: Duration,
    ) -> Result<Index, ReadError> {
        let deadline = deadline_after(timeout);
        let mut backoff = Backoff::between(RETRY_MIN, RETRY_MAX);
        loop {
            match timeout_at(
                deadline,
                self.inner.run_client_call(group, || self.read_index(group)),
            )
            .await
            {
                Ok(Err(
                    ReadError::Refused(Refusal::NoLeader | Refusal::Transferring) | ReadError::Lost,
                )) if Instant::now() + RETRY_MAX < deadline => backoff.pause().await,
                Ok(result) => return result,
                Err(_) => return Err(ReadError::Lost),
            }
        }
    }
}
