//! Charges a request to its group's rate limit before it is proposed, for the estimated [`Work`] of applying it. These methods
//! belong to the `Gate`, through which each request handler reaches a group.
//!
//! The estimate uses the current state, which the requests in flight can change. A client could thus cause far more work than it is
//! charged for:
//! 1. A client puts a large value.
//! 2. Before that put is applied, thousands of puts with `ignore_value` follow. Each writes the key's value again.
//! 3. Each of those puts was charged only for the key's earlier, small value.
//!
//! A request is therefore treated as *expensive* if its estimate is high, or if it can store more bytes than it carries, as those
//! puts do. Two rules apply to an expensive request:
//! - It needs one of its group's few concurrency permits.
//! - Its work is estimated again once it has the permit.
//!
//! `docs/internals/admission.md#charging` has the limits: the maximum age of the state that an estimate uses, and the number of
//! expensive writes in flight.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use bytesize::ByteSize;
use multiraft_engine::types::GroupId;
use multiraft_kv::command::Request;
use multiraft_kv::machine::Reach;
use multiraft_kv::{ApplyOutcome, Credentials, Work};
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use super::Gate;
use crate::admission::{Cost, Permit};
use crate::error::BackendError;
use crate::groups::backend::Backend;

/// The maximum staleness of the state from which a request's work is estimated.
const MAX_STATE_AGE: Duration = Duration::from_secs(1);

/// The concurrency permit of an expensive request. `None` for any other request.
pub(super) type ExpensivePermit = Option<Arc<OwnedSemaphorePermit>>;

impl<B: Backend> Gate<B> {
    /// Estimates the work of a request, and fails if it exceeds the limits. `reach` lists the keys, leases and users that the
    /// request touches.
    pub async fn work(&self, group: GroupId, reach: &Reach) -> Result<Work, Status> {
        if let Some(Ok(work)) = self.backend.machine().work_now(group, reach) {
            return Ok(work);
        }
        // The non-blocking estimate has given no result. `ask` runs the blocking estimate on another thread.
        let reach = reach.clone();
        self.ask(group, move |machine| machine.work(group, &reach))
            .await
    }

    /// Refuses an unauthorised request before its group is charged.
    /// A refused request is checked again after a read barrier (a wait until this replica has applied all committed entries), because the
    /// replica may lack the newest permissions.
    pub(super) async fn check_permission_before_charge(
        &self,
        group: GroupId,
        from: &Credentials,
        request: &Request,
    ) -> Result<(), Status> {
        if self.backend.machine().allows_now(group, from, request) {
            return Ok(());
        }
        let check = || {
            let (from, request) = (from.clone(), request.clone());
            self.look_up_sender(group, move |machine| {
                machine.check_request(group, &from, &request)
            })
        };
        if check().await.is_ok() {
            return Ok(());
        }
        self.barrier(group, false).await?; // `false`: linearizable, not serializable
        check().await
    }

    /// Waits for a linearizable read barrier, unless the last one is at most [`MAX_STATE_AGE`] old.
    /// Otherwise a replica that catches up after a restart would estimate from stale keys.
    async fn await_recent_state(&self, group: GroupId) -> Result<(), Status> {
        // `tenant` holds the group's admission state. Its field `confirmed` is the start time of the last barrier.
        let (tenant, now) = (self.tenant(group), Instant::now());
        let last_barrier_at = *tenant.confirmed.lock();
        if last_barrier_at.is_none_or(|at| now - at > MAX_STATE_AGE) {
            self.barrier(group, false).await?;
            *tenant.confirmed.lock() = Some(now);
        }
        Ok(())
    }

    /// Charges a request's work to its group, and waits for the rate limit. An expensive request also waits for a concurrency permit,
    /// which is returned. The work is estimated again after each wait.
    ///
    /// `permit` is the admission permit that every request holds, and through which the group is charged.
    pub(super) async fn charge_work(
        &self,
        group: GroupId,
        permit: &Permit<'_>,
        reach: &Reach,
    ) -> Result<ExpensivePermit, Status> {
        let (mut paid, mut expensive_permit) = (Cost::default(), None);
        loop {
            self.await_recent_state(group).await?;
            let work = self.work(group, reach).await?;
            self.check_previous_values(reach, work)?;
            let cost = Cost::of_work(work);
            let unpaid = cost.beyond(paid);
            // `pay` waits for the rate limit and then charges, whereas `charge` does not wait. The request waits only if the unpaid
            // cost is high. The request waits again only if its estimate has more than doubled since the last wait. If each small
            // increase caused a wait, a growing group would delay the request for ever.
            if unpaid >= Cost::HEAVY && unpaid > paid {
                permit.pay(unpaid).await?;
                paid = cost;
            } else if expensive_permit.is_none()
                && (cost >= Cost::HEAVY || reach.amplifies_writes())
            {
                // The request is expensive.
                expensive_permit =
                    Some(Arc::new(self.admission.expensive_writes.take(group).await));
            } else {
                permit.charge(unpaid);
                return Ok(expensive_permit);
            }
        }
    }

    /// Refuses a deletion whose previous values (`prev_kv`) would not fit into a response. Reading them would only waste memory.
    fn check_previous_values(&self, reach: &Reach, work: Work) -> Result<(), Status> {
        // `request_limit` is the size limit for this deletion's previous values. A request that does more than delete has none.
        let Some(request_limit) = reach.max_prev_kv_bytes() else {
            return Ok(());
        };
        // `answers()` is the node's memory budget for responses, and `most()` is the largest part that one group can reserve.
        let max_bytes = request_limit.min(self.answers().most());
        if work.read_bytes <= max_bytes as u64 {
            return Ok(());
        }
        let advice = if max_bytes < request_limit {
            ", or raise the node's --answer-memory"
        } else {
            ""
        };
        Err(Status::resource_exhausted(format!(
            "multiraft: the previous values would have more than {}: delete without them or in parts{advice}",
            ByteSize(max_bytes as u64)
        )))
    }

    /// Proposes a command. An expensive command keeps its concurrency permit until it is applied, even if its client has
    /// disconnected.
    ///
    /// A command that `is_repeatable`, such as the renewal of a lease, is proposed once more if its outcome is unknown.
    pub(super) async fn propose_command(
        &self,
        group: GroupId,
        command: Bytes,
        permit: &Permit<'_>,
        expensive: &ExpensivePermit,
        is_repeatable: bool,
    ) -> Result<ApplyOutcome, Status> {
        let Some(concurrency_permit) = expensive.clone() else {
            let timeline = Some(&permit.timeline);
            let copy = is_repeatable.then(|| command.clone());
            return Ok(
                match (self.backend.propose(group, command, timeline).await, copy) {
                    // The outcome is unknown, and the command may have been lost with its leader.
                    (Err(BackendError::Timeout), Some(copy)) => {
                        Box::pin(self.backend.propose(group, copy, timeline)).await?
                    }
                    (outcome, _) => outcome?,
                },
            );
        };
        let (backend, timeline) = (Arc::clone(&self.backend), Arc::clone(&permit.timeline));
        let proposed = tokio::spawn(async move {
            let _permit = concurrency_permit;
            backend.propose(group, command, Some(&timeline)).await
        });
        let task_error = |error| Status::internal(format!("the request did not end: {error}"));
        Ok(proposed.await.map_err(task_error)??)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
mod tests {
    use multiraft_proto::etcdserverpb::{
        DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    };

    use super::*;
    use crate::admission::MAX_EXPENSIVE_WRITES;
    use crate::config::ClientLimits;
    use crate::groups::testing::{GROUPS, GroupOfOne};

    /// Puts a value of this size. With size 0, the put keeps the existing value.
    async fn put(gate: Gate<GroupOfOne>, bytes: usize) {
        let put = Request::Put(PutRequest {
            key: "k".into(),
            value: vec![b'v'; bytes].into(),
            ignore_value: bytes == 0,
            ..PutRequest::default()
        });
        let done = gate.propose::<PutResponse>(GROUPS[0], &Credentials::None, put);
        done.await.unwrap();
    }

    /// Queues further proposals in `late` instead of applying them. The gate skips the read barrier that would apply them.
    fn pause_applying(backend: &GroupOfOne, gate: &Gate<GroupOfOne>) {
        *backend.late.lock().unwrap() = Some(Vec::new());
        let far_future = Instant::now() + Duration::from_secs(3600);
        *gate.tenant(GROUPS[0]).confirmed.lock() = Some(far_future);
    }

    /// Waits until `count` proposals are queued and not yet applied.
    async fn proposed(backend: &GroupOfOne, count: usize) {
        while backend.late.lock().unwrap().as_ref().unwrap().len() < count {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn a_deletion_is_refused_if_its_previous_values_exceed_the_response_limit() {
        let limits = ClientLimits {
            answer_bytes: 1 << 20,
            ..ClientLimits::default()
        };
        let gate = Gate::with_limits(GroupOfOne::new(), &limits);
        put(gate.clone(), 1 << 20).await;
        let delete = |prev_kv| {
            let (key, range_end) = ("a".into(), "z".into());
            let request = Request::DeleteRange(DeleteRangeRequest {
                key,
                range_end,
                prev_kv,
            });
            gate.propose::<DeleteRangeResponse>(GROUPS[0], &Credentials::None, request)
        };
        let refusal = delete(true).await.unwrap_err();
        assert!(refusal.message().contains("--answer-memory"), "{refusal}");
        assert_eq!(delete(false).await.unwrap().deleted, 1);
    }

    #[tokio::test]
    async fn a_put_with_ignore_value_is_charged_for_the_existing_value() {
        let backend = GroupOfOne::new();
        put(Gate::new(Arc::clone(&backend)), 1 << 20).await;
        let (gate, begin) = (Gate::new(Arc::clone(&backend)), Instant::now());
        pause_applying(&backend, &gate);
        tokio::spawn(put(gate.clone(), 0));
        proposed(&backend, 1).await;
        // The load decays exponentially, so the factor restores the units that were charged.
        let units = gate.tenants().busiest(1)[0].1 * begin.elapsed().as_secs_f64().exp();
        assert!(units >= 1024.0, "{units}");
    }

    #[tokio::test]
    async fn a_lagging_replica_catches_up_before_it_estimates_the_work() {
        let backend = GroupOfOne::new();
        put(Gate::new(Arc::clone(&backend)), 1).await;
        *backend.late.lock().unwrap() = Some(Vec::new());
        tokio::spawn(put(Gate::new(Arc::clone(&backend)), 1 << 20));
        proposed(&backend, 1).await;
        let (gate, begin) = (Gate::new(Arc::clone(&backend)), Instant::now());
        tokio::spawn(put(gate.clone(), 0));
        let is_small = |late: &Vec<Bytes>| late.iter().any(|command| command.len() < 1 << 10);
        while !backend.late.lock().unwrap().as_ref().is_some_and(is_small) {
            tokio::task::yield_now().await;
        }
        // The load decays exponentially, so the factor restores the units that were charged.
        let units = gate.tenants().busiest(1)[0].1 * begin.elapsed().as_secs_f64().exp();
        assert!(units >= 1024.0, "{units}");
    }

    #[tokio::test]
    async fn an_expensive_write_keeps_its_permit_after_its_client_disconnects() {
        let backend = GroupOfOne::new();
        let gate = Gate::new(Arc::clone(&backend));
        put(gate.clone(), 1).await;
        pause_applying(&backend, &gate);
        for count in 1..=MAX_EXPENSIVE_WRITES {
            let client = tokio::spawn(put(gate.clone(), 0));
            proposed(&backend, count).await;
            client.abort();
            client.await.unwrap_err();
        }
        assert!(
            gate.admission
                .expensive_writes
                .try_take(GROUPS[0])
                .is_none()
        );
        assert!(
            gate.admission
                .expensive_writes
                .try_take(GROUPS[1])
                .is_some()
        );
    }
}
