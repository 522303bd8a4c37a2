//! The state machine hears that time passes, and what this node leads: what it wants to happen then is proposed.
//!
//! On a thread of its own, for a machine may look at thousands of groups each time.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;

use super::Inner;
use super::balance::Balance;
use super::requests::Client;
use crate::shard::ShardInput;
use crate::state_machine::StateMachine;

/// How often.
const PERIOD: Duration = Duration::from_millis(500);

impl<M: StateMachine> Inner<M> {
    /// Until the host stops.
    pub(super) fn run_clock(&self) {
        let mut balance = Balance::new(self.shards.len());
        while !self.stopping.load(Ordering::Acquire) {
            std::thread::park_timeout(PERIOD);
            balance.look(self);
            if !self.parts.log.has_room() {
                self.leading.begin_anew(); // clients could not speak, as if nobody had led
                continue;
            }
            for (group, command) in self.parts.machine.on_time(&self.leading) {
                let unheard = Client {
                    answer: oneshot::channel().0,
                    timeline: None,
                };
                let input = ShardInput::Propose(group, command, unheard);
                if self.push_request(group, input).is_err() {
                    tracing::debug!(%group, "a busy node takes no command of its state machine");
                }
            }
        }
    }
}
