//! The state machine hears that time passes, and what this node leads: what it wants to happen then is proposed.
//!
//! On a thread of its own, for a machine may look at thousands of groups each time.
//!
//! A command is proposed only after a read index has shown that the group still has its quorum. Otherwise: 1. a leader loses
//! its quorum, and a lease runs out because nobody can renew it; 2. the leader logs the lease's end; 3. the quorum returns,
//! elects the same node, and commits that entry.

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

/// How often.
const INTERVAL: Duration = Duration::from_millis(500);
/// A period that takes longer means that the process was stopped or starved.
const STALL_THRESHOLD: Duration = Duration::from_millis(1500);
/// How often pending read indexes are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Commands are dropped if their read index takes longer.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);

/// Commands of one group that wait for a read index.
struct Unconfirmed {
    group: GroupId,
    commands: Vec<Bytes>,
    read: oneshot::Receiver<Result<Index, ReadError>>,
    /// When the machine was asked for them.
    requested_at: Instant,
    /// Whether this node led the group then.
    was_leading: bool,
}

impl<M: StateMachine> Inner<M> {
    /// Until the host stops.
    pub(super) fn run_clock(&self) {
        let mut balancer = Balancer::new(self.shards.len());
        let mut unconfirmed = Vec::new();
        while !self.stopping.load(Ordering::Acquire) {
            let began = Instant::now();
            self.propose_for_one_interval(&mut unconfirmed);
            balancer.rebalance(self);
            let (has_space, now) = (self.parts.log.has_room(), Instant::now());
            if now - began > STALL_THRESHOLD || !has_space {
                self.leading.begin_anew(); // clients could not speak, as if nobody had led
                continue;
            }
            let commands = self.parts.machine.on_time(&self.leading);
            for group_commands in commands.chunk_by(|one, next| one.0 == next.0) {
                unconfirmed.extend(self.confirm(group_commands, now));
            }
        }
    }

    /// Requests the read index for the commands of one group.
    fn confirm(&self, commands: &[(GroupId, Bytes)], requested_at: Instant) -> Option<Unconfirmed> {
        let (group, (sender, read)) = (commands.first()?.0, oneshot::channel());
        self.push_machine_request(group, ShardInput::Read(group, sender));
        Some(Unconfirmed {
            group,
            commands: commands.iter().map(|(_, bytes)| bytes.clone()).collect(),
            read,
            requested_at,
            was_leading: self.leading.since(group).is_some(),
        })
    }

    /// Waits for a period, and meanwhile proposes the commands that are confirmed.
    fn propose_for_one_interval(&self, unconfirmed: &mut Vec<Unconfirmed>) {
        let end = Instant::now() + INTERVAL;
        while let Some(remaining) = end.checked_duration_since(Instant::now())
            && !self.stopping.load(Ordering::Acquire)
        {
            let is_idle = unconfirmed.is_empty();
            std::thread::park_timeout(if is_idle { remaining } else { POLL_INTERVAL });
            unconfirmed.retain_mut(|waiting| match waiting.read.try_recv() {
                Err(TryRecvError::Empty) => waiting.requested_at.elapsed() < CONFIRM_TIMEOUT,
                Err(TryRecvError::Closed) | Ok(Err(_)) => false,
                Ok(Ok(_)) => {
                    self.propose_confirmed(waiting);
                    false
                }
            });
        }
    }

    /// The commands are dropped if this node's leadership has changed since the machine gave them.
    fn propose_confirmed(&self, confirmed: &mut Unconfirmed) {
        let since = self.leading.since(confirmed.group);
        if since.map_or(confirmed.was_leading, |since| {
            since > confirmed.requested_at
        }) {
            return;
        }
        for command in confirmed.commands.drain(..) {
            let no_client = Client {
                response: oneshot::channel().0,
                timeline: None,
            };
            let input = ShardInput::Propose(confirmed.group, command, no_client);
            self.push_machine_request(confirmed.group, input);
        }
    }

    fn push_machine_request(&self, group: GroupId, input: ShardInput<Proposal<M>, Read>) {
        if self.push_request(group, input, ReadError::Stopped).is_err() {
            tracing::debug!(%group, "a busy node takes no command of its state machine");
        }
    }
}
