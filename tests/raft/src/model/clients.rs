//! The requests of clients, and the responses to clients and operators.

use std::sync::Arc;

use multiraft_engine::shard::{Answer, MembershipReply, ShardInput};
use parking_lot::Mutex;

use super::World;
use super::storage::damage;
use crate::judge::{ChangeResult, Judge, Node, Verdict};

/// The responses to changes that the judge has not seen, with their clients.
#[derive(Default)]
pub struct Calls(Arc<Mutex<Vec<(u64, ChangeResult)>>>);

impl Calls {
    pub fn reply_to(&self, client: u64) -> MembershipReply {
        let responses = Arc::clone(&self.0);
        Box::new(move |result| responses.lock().push((client, result)))
    }
}

impl World {
    pub(super) fn propose(&mut self, node: Node) {
        let (client, payload) = self.judge.on_proposal();
        let proposal = ShardInput::Propose(self.setup.group(), payload, client);
        self.process(node).push(proposal);
    }

    pub(super) fn read(&mut self, node: Node) {
        let read = ShardInput::Read(self.setup.group(), self.judge.on_client_read());
        self.process(node).push(read);
    }

    /// A shard lets a client read the state machine. A client that meets damage reports it.
    pub(super) fn serve_read(&mut self, node: Node, client: u64) -> Verdict {
        let contents = self.replicas[node].storage.contents();
        let (state, is_damaged) = (contents.state, contents.is_damaged);
        drop(contents);
        if !is_damaged {
            return self.judge.check_client_read(node, client, state);
        }
        let report = ShardInput::Damaged(self.setup.group(), damage());
        self.process(node).push(report);
        Ok(())
    }

    /// A shard responds to an operator.
    pub(super) fn answer(&mut self, node: Node, answer: Answer) -> Verdict {
        let replica = &self.replicas[node];
        match &answer {
            Answer::Bootstrap(_, Ok(())) if replica.founding.is_none() => {
                Judge::check_bootstrapped(replica)?;
            }
            Answer::Join(_, Ok(())) => self.judge.check_joined(node)?,
            Answer::Leave(_, Ok(())) => Judge::check_left(replica)?,
            _ => {}
        }
        if matches!(answer, Answer::Join(..) | Answer::Leave(..)) {
            let process = self.process(node);
            if process.calls == 1 {
                self.give_up(node);
            } else {
                process.calls = process.calls.saturating_sub(1);
            }
        }
        answer.deliver();
        let response = self.calls.0.lock().pop();
        response.map_or(Ok(()), |(client, result)| {
            self.judge.check_change_response(node, client, &result)
        })
    }

    /// The last caller of `Join` or `Leave` stops waiting. Returns whether there was one.
    pub(super) fn give_up(&mut self, node: Node) -> bool {
        let group = self.setup.group();
        let process = self.process(node);
        let has_callers = std::mem::take(&mut process.calls) > 0;
        if has_callers {
            process.push(ShardInput::GiveUp(group));
        }
        has_callers
    }
}
