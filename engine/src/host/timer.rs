//! The timer thread: calls [`StateMachine::on_time`] periodically, and proposes the commands that it returns, such as the expiry
//! of a client's lease. This work has its own thread, because a state machine may inspect thousands of groups in each call.
//!
//! A command is proposed only after it is **confirmed**: a read index request (Raft thesis §6.4) has shown that the group still has
//! its quorum. Without that check, this could happen:
//!
//! 1. A leader loses its quorum, and a client's lease expires because it cannot be renewed.
//! 2. The leader appends the expiry to its log.
//! 3. The quorum returns, elects the same node, and commits that entry.
//! 4. The client loses its lease, although it had no chance to renew it.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::balance::Balancer;
use super::requests::Client;
use super::{Inner, Proposal, Read};
use crate::error::ReadError;
use crate::shard::ShardInput;
use crate::state_machine::StateMachine;
use crate::types::{GroupId, Index};

/// The time between two calls of the state machine.
const INTERVAL: Duration = Duration::from_millis(500);
/// An interval that takes longer than this means that the process was suspended or starved.
const SUSPENSION_THRESHOLD: Duration = Duration::from_millis(1500);
/// How often pending read indexes are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Commands are dropped if they are not confirmed within this time.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);

/// Commands of one group that wait for a read index.
struct UnconfirmedCommands {
    group: GroupId,
    commands: Vec<Bytes>,
    read: oneshot::Receiver<Result<Index, ReadError>>,
    /// When the state machine was asked for the commands.
    requested_at: Instant,
    /// Whether this node led the group at that time.
    was_leading: bool,
}

impl<M: StateMachine> Inner<M> {
    /// The body of the timer thread. Returns when the host stops, or its state machine has failed.
    ///
    /// `self.leading` holds the groups that this node leads, each with the time at which that leadership began.
    pub(super) fn run_timer(&self) {
        let mut balancer = Balancer::new(self.mailboxes.len());
        let mut unconfirmed = Vec::new();
        while !self.stopping.load(Ordering::Acquire) {
            let interval_start = Instant::now();
            self.wait_interval_and_propose(&mut unconfirmed);
            balancer.rebalance(self); // moves groups from the busiest shard (event loop) to the least busy one
            let (has_space, now) = (self.parts.log.has_room(), Instant::now());
            if now - interval_start > SUSPENSION_THRESHOLD || !has_space {
                // The process was suspended or the log's disk is full, so clients may have been unable to renew their leases.
                // A lease's timeout starts no earlier than this node's leadership of the group. `begin_anew` resets the start of
                // every leadership to now, which gives each lease its full duration again.
                self.leading.begin_anew();
                continue;
            }
            if self.failure.is_state_in_doubt() {
                return;
            }
            let commands = self.parts.machine.on_time(&self.leading);
            // Consecutive commands of the same group share one read index request.
            for group_commands in
                commands.chunk_by(|(group, _), (next_group, _)| group == next_group)
            {
                unconfirmed.extend(self.request_read_index(group_commands, now));
            }
        }
    }

    /// Requests the read index for the commands of one group.
    fn request_read_index(
        &self,
        commands: &[(GroupId, Bytes)],
        requested_at: Instant,
    ) -> Option<UnconfirmedCommands> {
        let &(group, _) = commands.first()?;
        let (sender, read) = oneshot::channel();
        self.push_machine_request(group, ShardInput::Read(group, sender));
        Some(UnconfirmedCommands {
            group,
            commands: commands.iter().map(|(_, bytes)| bytes.clone()).collect(),
            read,
            requested_at,
            was_leading: self.leading.since(group).is_some(),
        })
    }

    /// Waits for one interval, and meanwhile proposes the commands whose read index arrives.
    fn wait_interval_and_propose(&self, unconfirmed: &mut Vec<UnconfirmedCommands>) {
        let end = Instant::now() + INTERVAL;
        while let Some(remaining) = end.checked_duration_since(Instant::now())
            && !self.stopping.load(Ordering::Acquire)
        {
            let is_idle = unconfirmed.is_empty();
            std::thread::park_timeout(if is_idle { remaining } else { POLL_INTERVAL });
            // Commands stay in the list only while their read is pending and has not timed out.
            unconfirmed.retain_mut(|waiting| match waiting.read.try_recv() {
                Err(TryRecvError::Empty) => waiting.requested_at.elapsed() < CONFIRM_TIMEOUT,
                Err(TryRecvError::Closed) | Ok(Err(_)) => false, // the read was dropped or has failed
                Ok(Ok(_read_index)) => {
                    self.propose_confirmed(waiting);
                    false
                }
            });
        }
    }

    /// Proposes the commands, unless this node has gained or lost the leadership since the state machine returned them. A reset
    /// by `begin_anew` counts as a new leadership.
    fn propose_confirmed(&self, confirmed: &mut UnconfirmedCommands) {
        let has_leadership_changed = match self.leading.since(confirmed.group) {
            Some(leading_since) => leading_since > confirmed.requested_at,
            None => confirmed.was_leading, // this node does not lead, which is a change only if it led before
        };
        if has_leadership_changed {
            return;
        }
        for command in confirmed.commands.drain(..) {
            // Nobody waits for the result, so the channel's receiver is dropped at once.
            let no_client = Client {
                response: oneshot::channel().0,
                timeline: None,
            };
            let input = ShardInput::Propose(confirmed.group, command, no_client);
            self.push_machine_request(confirmed.group, input);
        }
    }

    /// Submits a request on behalf of the state machine. A busy or stopping node drops it.
    fn push_machine_request(&self, group: GroupId, input: ShardInput<Proposal<M>, Read>) {
        if self.push_request(group, input, ReadError::Stopped).is_err() {
            tracing::debug!(%group, "a request of the state machine was dropped: the node is busy or stopping");
        }
    }
}
