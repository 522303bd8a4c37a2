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

use super::balance::Balance;
use super::requests::Client;
use super::{Inner, Proposal, Read};
use crate::error::ReadError;
use crate::shard::ShardInput;
use crate::state_machine::StateMachine;
use crate::types::{GroupId, Index};

/// How often.
const PERIOD: Duration = Duration::from_millis(500);
/// A period that takes longer means that the process was stopped or starved.
const STALL: Duration = Duration::from_millis(1500);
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
    asked: Instant,
    /// Whether this node led the group then.
    was_leading: bool,
}

impl<M: StateMachine> Inner<M> {
    /// Until the host stops.
    pub(super) fn run_clock(&self) {
        let mut balance = Balance::new(self.shards.len());
        let mut unconfirmed = Vec::new();
        while !self.stopping.load(Ordering::Acquire) {
            let began = Instant::now();
            self.propose_for_a_period(&mut unconfirmed);
            balance.look(self);
            let (has_room, now) = (self.parts.log.has_room(), Instant::now());
            if now - began > STALL || !has_room {
                self.leading.begin_anew(); // clients could not speak, as if nobody had led
                continue;
            }
            let commands = self.parts.machine.on_time(&self.leading);
            for of_group in commands.chunk_by(|one, next| one.0 == next.0) {
                unconfirmed.extend(self.confirm(of_group, now));
            }
        }
    }

    /// Requests the read index for the commands of one group.
    fn confirm(&self, commands: &[(GroupId, Bytes)], asked: Instant) -> Option<Unconfirmed> {
        let (group, (sender, read)) = (commands.first()?.0, oneshot::channel());
        self.push_own(group, ShardInput::Read(group, sender));
        Some(Unconfirmed {
            group,
            commands: commands.iter().map(|(_, bytes)| bytes.clone()).collect(),
            read,
            asked,
            was_leading: self.leading.since(group).is_some(),
        })
    }

    /// Waits for a period, and meanwhile proposes the commands that are confirmed.
    fn propose_for_a_period(&self, unconfirmed: &mut Vec<Unconfirmed>) {
        let end = Instant::now() + PERIOD;
        while let Some(left) = end.checked_duration_since(Instant::now())
            && !self.stopping.load(Ordering::Acquire)
        {
            let is_idle = unconfirmed.is_empty();
            std::thread::park_timeout(if is_idle { left } else { POLL_INTERVAL });
            unconfirmed.retain_mut(|waiting| match waiting.read.try_recv() {
                Err(TryRecvError::Empty) => waiting.asked.elapsed() < CONFIRM_TIMEOUT,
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
        if since.map_or(confirmed.was_leading, |since| since > confirmed.asked) {
            return;
        }
        for command in confirmed.commands.drain(..) {
            let unheard = Client {
                answer: oneshot::channel().0,
                timeline: None,
            };
            let input = ShardInput::Propose(confirmed.group, command, unheard);
            self.push_own(confirmed.group, input);
        }
    }

    fn push_own(&self, group: GroupId, input: ShardInput<Proposal<M>, Read>) {
        if self.push_request(group, input, ReadError::Stopped).is_err() {
            tracing::debug!(%group, "a busy node takes no command of its state machine");
        }
    }
}
