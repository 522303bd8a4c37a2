//! Executes the *effects* of a turn, which are the I/O and the other work that it returns.
//!
//! A *turn* is one iteration of a *shard*, the event loop that runs some of the node's groups. A shard does no I/O itself.

use super::{Inner, Proposal, Read};
use crate::events::GroupEvent;
use crate::raft::message::Message;
use crate::shard::{Shard, ShardInput, TurnEffects};
use crate::state_machine::StateMachine;
use crate::traits::Unsent;

/// Under light load, the transport may *defer* (briefly delay) messages to batch them. If a turn produces more messages than this,
/// they are already a batch, and are sent at once.
const MAX_DEFERRED_MESSAGES: usize = 16;

impl<M: StateMachine> Inner<M> {
    /// Executes the effects of a turn: its log write, messages, tasks, events and responses. Returns the `AppendEntries` messages
    /// that the transport has dropped.
    ///
    /// The order matters:
    ///
    /// - The log write comes first, so that everything sent is at least queued for the disk.
    /// - Events come before responses. If a request fails because this node has left the group, its client can thus already see the
    ///   `Left` event.
    pub(super) fn execute_effects(
        &self,
        shard_id: usize,
        shard: &Shard<Proposal<M>, Read>,
        mut effects: TurnEffects<Proposal<M>, Read>,
    ) -> Vec<Unsent> {
        if let Some(batch) = effects.write
            && let Err(error) = self.parts.log.append(batch)
        {
            tracing::error!(%error, "the log refused a batch: this node stops serving");
            self.on_log_failure(&error);
            // The peers of an idle group expect no heartbeats, and would not notice that this node has stopped. The messages that wake
            // them are therefore still sent, which is safe because they depend on no durable state. All other messages are dropped.
            effects
                .send
                .retain(|envelope| envelope.message == Message::WakeUp);
            if !effects.send.is_empty() {
                self.parts.transport.send(effects.send);
            }
            return Vec::new();
        }
        for (to, input) in effects.for_shards {
            self.forward_to_shard(shard_id, to as usize, input);
        }
        let transport = &self.parts.transport;
        for (group, peers) in effects.peers {
            self.addresses.set(group, peers, &**transport);
        }
        // The transport must also reach nodes that are in no membership yet, for example because they are asking to join.
        for (node, address) in effects.learned {
            transport.introduce_peer(node, address);
        }
        // A node that has lost its data sends join requests, which make each group replace the member that has this node's id. That
        // member may still run in another process, a *twin*. `may_displace` therefore probes the member's recorded address first:
        // - If the probe has not finished, or a twin has responded recently, the request is dropped.
        // - If a twin responded longer ago and is silent now, it may only be restarting. The request is then sent only if the
        //   application waits in a `Host::join` call (`has_join_caller`).
        // - If the probe has finished and no twin has ever responded, the request is sent.
        effects.send.retain(|envelope| {
            let address_to_check = shard.address_to_check_for_twin(envelope);
            // Only such a join request has an address to check. All other messages are sent.
            address_to_check.is_none_or(|(address, has_join_caller)| {
                transport.may_displace(address, has_join_caller)
            })
        });
        let unsent = if effects.send.is_empty() {
            Vec::new()
        } else if effects.send.len() > MAX_DEFERRED_MESSAGES || self.runners[shard_id].is_busy() {
            transport.send(effects.send)
        } else {
            // The load is light, so the messages for which no client waits may be deferred.
            transport.send_deferring(effects.send, &|envelope| shard.may_defer(envelope))
        };
        for envelope in effects.send_snapshots {
            transport.send_snapshot(envelope);
        }
        // Committed entries are queued for the shard's apply thread. A small batch is returned instead, and this thread applies it
        // after sending the responses.
        let inline_apply_tasks = self.queue_or_return_tasks(shard_id, effects.apply);
        for task in effects.snapshot_tasks {
            if !self.route_snapshot_task(task) {
                break; // the host is stopping
            }
        }
        // A fetch reads log entries from the disk, on another thread.
        for fetch in effects.fetches {
            if self.fetches.push(fetch).is_err() {
                break; // the host is stopping
            }
        }
        if !effects.events.is_empty() {
            self.publish_events(effects.events);
        }
        // The responses: failed proposals, read indexes, and the results of administrative requests.
        for (waiter, error) in effects.refused {
            drop(waiter.response.send(Err(error)));
        }
        self.send_responses(effects.reads);
        for response in effects.answers {
            response.deliver();
        }
        self.apply_inline(shard_id, inline_apply_tasks);
        unsent
    }

    /// Updates the metrics and the set of groups that this node leads, and passes the events to the application.
    fn publish_events(&self, events: Vec<GroupEvent>) {
        for event in &events {
            match event {
                GroupEvent::LeaderUpdated { leader, .. } if leader.is_some() => {
                    self.metrics.leader_changes.inc();
                }
                GroupEvent::Halted { .. } => drop(self.metrics.halted.inc()),
                // Other events have no metric.
                _ => {}
            }
        }
        self.leading.on_events(&events, self.config.node);
        self.parts.events.on_events(events);
    }

    /// Passes an input from one shard to another. Each shard receives its inputs through a queue, its *mailbox*.
    ///
    /// An `Adopt` input carries a group that moves to shard `to`. The group's inputs that still wait in the old mailbox move with
    /// it. Otherwise later requests would go straight to the new mailbox, and overtake those inputs.
    fn forward_to_shard(&self, from: usize, to: usize, input: ShardInput<Proposal<M>, Read>) {
        let push = |inputs| {
            if self.mailboxes[to].push_all(inputs).is_err() {
                tracing::debug!("an input for another shard was dropped: the host is stopping");
            }
        };
        let ShardInput::Adopt(moved) = &input else {
            return push(vec![input]);
        };
        let group = moved.group();
        // The closure runs under the map's lock, so no request for the group can be pushed while its inputs move.
        self.shard_map.set(group, to, self.mailboxes.len(), || {
            let mut inputs = vec![input];
            inputs.extend(self.mailboxes[from].extract(|input| input.group() == Some(group)));
            push(inputs);
        });
        self.metrics.moved.inc();
    }
}
