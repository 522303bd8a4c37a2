//! The responses that clients and operators get from a node.

use multiraft_engine::description::Standing;
use multiraft_engine::error::{ChangeMembershipError, ProposeError};
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::types::Index;

use super::requests::Request;
use super::{Configuration, End, Judge, Node, Rule, State, Verdict};
use crate::model::Replica;

/// The response to a change of the membership.
pub type ChangeResult = Result<Membership, ChangeMembershipError>;

impl Judge {
    /// Returns the number of a client's read that begins now.
    pub fn on_client_read(&mut self) -> u64 {
        self.requests.push(Request::ClientRead(self.commit()));
        self.last_request()
    }

    /// Returns the number of a new change of the membership.
    pub fn on_client_change(&mut self) -> u64 {
        self.requests.push(Request::Change(None));
        self.last_request()
    }

    /// A client reads this state. It has all that was committed when the read began.
    pub fn check_client_read(&mut self, node: Node, client: u64, state: State) -> Verdict {
        self.last_answered = self.last_answered.max(client);
        self.check_state(node, "state", state)?;
        match self.client_request(client) {
            Request::ClientRead(commit) if commit <= state.applied => Ok(()),
            Request::ClientRead(commit) => Rule::Response.broken(format!(
                "n{node} serves a read from its state at entry {}, although entry {commit} was committed before",
                state.applied
            )),
            other => Rule::Response.broken(format!("n{node} serves {other:?} as a read")),
        }
    }

    /// A proposal's client gets the state after its entry, or an error.
    pub fn check_response(
        &mut self,
        node: Node,
        client: u64,
        response: Result<State, ProposeError>,
    ) -> Verdict {
        let committed = match self.client_request(client) {
            Request::Logged(place) => self.is_committed(place).then_some(place.1),
            _ => None,
        };
        match (response, committed) {
            (Ok(state), Some(index)) if self.committed_state(index) == Some(state) => Ok(()),
            (Ok(state), _) => Rule::Response.broken(format!(
                "n{node} acknowledges a proposal with the result of entry {}, which is not that proposal, or not committed",
                state.applied
            )),
            (Err(ProposeError::Unknown), _) => Ok(()),
            (Err(error), Some(index)) => Rule::Response.broken(format!(
                "n{node} responds \"{error}\" to the committed proposal in entry {index}"
            )),
            (Err(_), None) => {
                self.failed.push(client);
                Ok(())
            }
        }
    }

    /// A proposal or a change takes effect. Its client must not have been told otherwise.
    pub(super) fn check_not_failed(&self, place: End) -> Verdict {
        let is_it = |client: &u64| match self.client_request(*client) {
            Request::Logged(own) | Request::Change(Some(own)) => own == place,
            _ => false,
        };
        if self.failed.iter().any(is_it) {
            return Rule::Response.broken(format!(
                "entry {} takes effect, although its client was told that it never will",
                place.1
            ));
        }
        Ok(())
    }

    /// The client of a change gets the membership that this change has made, or an error.
    pub fn check_change_response(
        &mut self,
        node: Node,
        client: u64,
        response: &ChangeResult,
    ) -> Verdict {
        let made = match self.client_request(client) {
            Request::Change(Some(place)) if self.is_committed(place) => {
                Some(self.configuration_at(place.1)).filter(|it| it.index == place.1)
            }
            _ => None,
        };
        match (response, made) {
            (Ok(membership), _) if made == Some(Configuration::of(membership)) => Ok(()),
            (Ok(membership), _) => Rule::Response.broken(format!(
                "n{node} acknowledges a change with the membership of entry {}, which that change has not made",
                membership.index
            )),
            (Err(ChangeMembershipError::Unknown), _) => Ok(()),
            (Err(_), Some(made)) => Rule::Response.broken(format!(
                "n{node} refuses the change that has taken effect in entry {}",
                made.index
            )),
            (Err(_), None) => {
                self.failed.push(client);
                Ok(())
            }
        }
    }

    /// The node would remember the group after a crash.
    pub fn check_bootstrapped(replica: &Replica) -> Verdict {
        if replica.disk.meta.is_some() {
            return Ok(());
        }
        let node = replica.node;
        Rule::Response.broken(format!(
            "n{node} confirms the founding call before its disk has the group"
        ))
    }

    /// The node is a member by a committed configuration.
    pub fn check_joined(&self, node: Node) -> Verdict {
        let view = self.records[node].memory;
        let is_named = self.configuration_at(view.membership).all().contains(node);
        if view.standing == Standing::Member && is_named {
            return Ok(());
        }
        Rule::Response.broken(format!("n{node} confirms a join, but is no member"))
    }

    /// Nothing is left of the replica that the caller has asked to delete.
    pub fn check_left(replica: &Replica) -> Verdict {
        let is_empty = replica.storage.contents().durable.applied == Index::ZERO;
        if replica.standing() == Standing::Left && is_empty {
            return Ok(());
        }
        let node = replica.node;
        Rule::Response.broken(format!(
            "n{node} confirms that it has left, but still has its log or its state"
        ))
    }
}
