//! Requests that wait while a group elects a leader, or its leader hands over.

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

/// The pauses before a request is tried again while no leader takes it.
const RETRY_MIN: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_millis(320);

/// The end of a time, however long it is.
pub(super) fn deadline_after(timeout: Duration) -> Instant {
    const MAX_TIMEOUT: Duration = Duration::from_secs(1 << 30);
    Instant::now() + timeout.min(MAX_TIMEOUT)
}

impl<M: StateMachine> Host<M> {
    /// As [`Host::propose`], for at most so long. A proposal that had no effect because of an election or a transfer, which
    /// pass, is made again. What is *busy* is not: overload would feed itself.
    ///
    /// # Errors
    /// [`ProposeError::Unknown`] when the time is over while one is on its way.
    pub async fn propose_within(
        &self,
        group: GroupId,
        command: Bytes,
        timeout: Duration,
    ) -> Result<M::Output, ProposeError> {
        self.propose_timed(group, command, timeout, None).await
    }

    /// As [`Host::propose_within`]; the timeline learns where the time goes.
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
                    | ProposeError::Replaced,
                )) if Instant::now() + RETRY_MAX < deadline => backoff.pause().await,
                Ok(result) => return result,
                Err(_) => return Err(ProposeError::Unknown),
            }
        }
    }

    /// As [`Host::read_index`], for at most so long, through elections and transfers.
    ///
    /// # Errors
    /// [`ReadError::Lost`] when the time is over.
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
