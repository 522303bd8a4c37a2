//! The queue of clients that wait for an etcd lock, or campaign in an etcd election. The `Lock` and `Election` services use it.
//!
//! A client joins the queue of the lock `NAME` by creating the key `NAME/LEASE_ID`, attached to its lease. The client with the
//! oldest key holds the lock. Each other client waits until its predecessor's key is deleted. An election works the same way, and
//! the holder is its leader.
//!
//! The keys are ordinary keys, so clients that implement etcd's locking protocol themselves join the same queue.
//!
//! A call that is cancelled while it waits *leaves* the queue: a background task deletes its key. The client's retry uses the same key,
//! so that task could delete the key that the retry has just found. To prevent this, a call needs the key's *permit*, a lock that is
//! local to the node, while it joins or leaves.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use multiraft_engine::types::{GroupId, Index};
use multiraft_kv::auth::Need;
use multiraft_kv::{Credentials, KvMachine, command};
use multiraft_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use multiraft_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use multiraft_proto::etcdserverpb::request_op::Request;
use multiraft_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, TxnRequest, TxnResponse, response_op,
};
use multiraft_proto::mvccpb::KeyValue;
use tokio::sync::{OwnedSemaphorePermit, oneshot, watch};
use tonic::Status;

use super::LINEARIZABLE;
use crate::admission::budget::{Reservation, attach_guard};
use crate::admission::{Cost, PendingCost};
use crate::error::BackendError;
use crate::groups::backend::Backend;
use crate::groups::gate::Gate;
use crate::groups::outage::OUTAGE_CHECK_PERIOD;

/// The delay before a non-blocking read is retried. Such a read fails while the group's state is being modified.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The number of attempts to leave a queue. An attempt fails while the group is throttled or has no leader.
const LEAVE_ATTEMPTS: usize = 10;
/// The approximate memory of the task that joins or leaves a queue, which can outlive its client.
const TASK_BYTES: usize = 4 << 10;
/// Keys up to this size are not counted against the memory budget. A waiting call needs far more memory anyway.
const SHORT_KEY_BYTES: usize = 1 << 10;

/// A client's entry in the queue.
#[derive(Debug, Clone)]
pub(crate) struct QueueEntry {
    pub key: Bytes,
    /// The revision at which the key was created.
    pub revision: i64,
}

/// One client's handle to the queue of a lock or an election.
pub(crate) struct WaitQueue<B: Backend> {
    /// Runs reads and proposals within the group's rate limits and memory budgets.
    gate: Gate<B>,
    group: GroupId,
    credentials: Credentials,
    /// The name of the lock or election, followed by a slash. Each entry's key starts with this prefix.
    prefix: Vec<u8>,
}

impl<B: Backend> WaitQueue<B> {
    pub fn new(gate: Gate<B>, group: GroupId, credentials: Credentials, name: &[u8]) -> Self {
        let prefix = [name, b"/"].concat();
        Self {
            gate,
            group,
            credentials,
            prefix,
        }
    }

    /// Creates an entry for `lease`, or finds the lease's existing entry. If `value` is `None`, an existing entry
    /// keeps its value.
    pub async fn join(self, lease: i64, value: Option<Bytes>) -> Result<Waiter<B>, Status> {
        self.check_read_permission().await?;
        let sign = if lease < 0 { "-" } else { "" }; // the same key format as etcd's clients
        let lease_hex = format!("{sign}{:x}", lease.unsigned_abs());
        let key = Bytes::from([&self.prefix, lease_hex.as_bytes()].concat());
        // Reserve memory in the group's budget for the task below, and for the queue's prefix and the key.
        let reservation = self
            .gate
            .tenants()
            .room_in_stream(self.group, TASK_BYTES + 2 * key.len());
        let reservation = Arc::new(reservation.ok_or(BackendError::Busy)?);
        let value = value.as_deref().map(Bytes::copy_from_slice); // a slice would keep the whole request alive
        let put = PutRequest {
            key: key.clone(),
            value: value.clone().unwrap_or_default(),
            lease,
            ..PutRequest::default()
        };
        // The revision is set after the transaction. Until then it is 0, which is the create revision of an absent key.
        let mut entry = QueueEntry { key, revision: 0 };
        let is_key_absent = has_create_revision(&entry);
        // The transaction creates the key if it is absent, and otherwise reads it.
        let txn = command::Request::Txn(TxnRequest {
            failure: single_op(Request::RequestRange(get(&entry.key))),
            ..txn_if(is_key_absent, Request::RequestPut(put))
        });
        let permit = self
            .gate
            .wait_queue_permits
            .take(self.permit_id(&entry))
            .await;
        // A proposal cannot be withdrawn, so it runs in a task that outlives a cancelled call. If the call is cancelled:
        // 1. `_dropped_on_cancel` is dropped, so `cancellation.closed()` completes;
        // 2. `propose_unless` gives up if it has not proposed yet;
        // 3. otherwise the task creates a `Waiter` that nobody receives, and dropping that waiter leaves the queue.
        let (mut cancellation, _dropped_on_cancel) = oneshot::channel::<()>();
        let joining = tokio::spawn(async move {
            let mut response: TxnResponse = self
                .gate
                .propose_unless(cancellation.closed(), self.group, &self.credentials, txn)
                .await?;
            let existing = match response.responses.pop().and_then(|op| op.response) {
                Some(response_op::Response::ResponseRange(mut range)) => range.kvs.pop(),
                Some(_) | None => None,
            };
            let current_revision = response.header.unwrap_or_default().revision;
            entry.revision = existing
                .as_ref()
                .map_or(current_revision, |existing| existing.create_revision);
            Ok::<_, Status>((
                Waiter {
                    queue: Arc::new(self),
                    entry,
                    is_granted: false,
                    reservation,
                    permit: Some(permit),
                },
                existing,
            ))
        });
        let (mut waiter, existing) = joining.await.map_err(|_| BackendError::Stopped)??;
        // The join is complete, so other calls may use the key again.
        waiter.permit = None;
        // If the entry already existed, the transaction has only read it. A different value must then still be written.
        let changed_value =
            value.filter(|value| existing.is_some_and(|existing| existing.value != value));
        if let Some(value) = changed_value {
            waiter.queue.set_value(&waiter.entry, value).await?;
        }
        Ok(waiter)
    }

    /// Returns the id of the permit that a call needs to join or leave the queue with this entry's key.
    fn permit_id(&self, entry: &QueueEntry) -> (GroupId, u64) {
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        // If authentication is enabled, an anonymous call takes its permit before its transaction is refused. Such a call gets a
        // separate id, so that it cannot block the call of an authenticated user.
        let is_anonymous = matches!(self.credentials, Credentials::None);
        (self.group, hasher.hash_one((&entry.key, is_anonymous)))
    }

    /// Copies a key that a call keeps while it waits. A long key counts against the group's memory budget.
    pub fn copy_key(&self, key: &[u8]) -> Result<Bytes, BackendError> {
        let copy = || Bytes::copy_from_slice(key);
        if key.len() <= SHORT_KEY_BYTES {
            return Ok(copy());
        }
        let reservation = self.gate.tenants().room_for_watch(self.group, key.len());
        reservation
            .map(|reservation| attach_guard(copy(), reservation))
            .ok_or(BackendError::Busy)
    }

    /// Refuses a client that may not read the queue's keys. The check runs before the client's entry is created.
    ///
    /// The joining transaction itself refuses a client without write permission, and an anonymous client if
    /// authentication is enabled.
    async fn check_read_permission(&self) -> Result<(), Status> {
        if matches!(self.credentials, Credentials::None) {
            return Ok(());
        }
        let RangeRequest { key, range_end, .. } = self.one_entry_request(SortOrder::Ascend);
        let need = Need::Read { key, range_end };
        self.gate.check(self.group, &self.credentials, need).await
    }

    /// Waits until the holder changes, or changes its value.
    ///
    /// `revisions` signals each new revision of the group. `holder` is the current holder's key and modification revision, or `None`
    /// if the queue is empty.
    pub async fn wait_for_change(
        &self,
        revisions: &mut watch::Receiver<i64>,
        holder: Option<(Bytes, i64)>,
    ) -> Result<(), Status> {
        let Some((key, holder_revision)) = holder else {
            let any_entry = RangeRequest {
                count_only: true,
                ..self.one_entry_request(SortOrder::None)
            };
            // This clone never marks a revision as seen, so it reports any new revision since the start of the wait.
            let revisions_at_start = revisions.clone();
            let is_queue_empty = |machine: &KvMachine| {
                // `Index::ZERO` accepts the replica's current state, however few log entries it has applied.
                let from_memory =
                    machine.range_now(self.group, Index::ZERO, &self.credentials, &any_entry);
                Some(match from_memory {
                    Some(result) => result.is_ok_and(|range| range.count == 0),
                    // The read would block, or would visit too many keys, such as deleted ones. The queue is then known to be empty
                    // only while the group has no new revision.
                    None => matches!(revisions_at_start.has_changed(), Ok(false)),
                })
            };
            return self.wait_while(revisions, is_queue_empty).await;
        };
        let is_holder_unchanged = |machine: &KvMachine| {
            // `key_revisions_now` returns the key's create and modification revisions, or `None` if it would block.
            let (_, modified) = machine.key_revisions_now(self.group, &key)?;
            Some(modified == holder_revision)
        };
        self.wait_while(revisions, is_holder_unchanged).await
    }

    /// Waits while `condition` holds for the group's local in-memory state. The condition returns `None` if it cannot
    /// read that state without blocking, and is then retried.
    async fn wait_while(
        &self,
        revisions: &mut watch::Receiver<i64>,
        condition: impl Fn(&KvMachine) -> Option<bool>,
    ) -> Result<(), Status> {
        let group_removed = |_| Status::from(BackendError::Elsewhere(self.group));
        let backend = self.gate.backend();
        // `tenant` holds the group's rate limit.
        let (tenant, mut pending_cost) = (self.gate.tenant(self.group), PendingCost::default());
        loop {
            // Each wake-up counts against the rate limit.
            pending_cost.add(&tenant, Cost::of_waking(1)).await;
            match condition(backend.machine()) {
                Some(true) => {
                    // The timeout makes the loop check again even without a notification.
                    let changed =
                        tokio::time::timeout(OUTAGE_CHECK_PERIOD, revisions.changed()).await;
                    changed.unwrap_or(Ok(())).map_err(group_removed)?;
                }
                Some(false) => return Ok(()),
                None => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Returns the response header and the holder's entry, which is the oldest in the queue.
    pub async fn first(&self) -> Result<(ResponseHeader, Option<KeyValue>), Status> {
        let found = self.read(self.one_entry_request(SortOrder::Ascend)).await?;
        Ok((
            found.header.unwrap_or_default(),
            found.kvs.into_iter().next(),
        ))
    }

    /// Changes the value of an entry. Returns `None` if the entry does not exist any more.
    pub async fn set_value(
        &self,
        entry: &QueueEntry,
        value: Bytes,
    ) -> Result<Option<ResponseHeader>, Status> {
        let put = PutRequest {
            key: entry.key.clone(),
            value,
            ignore_lease: true,
            ..PutRequest::default()
        };
        let response = self
            .propose_if(has_create_revision(entry), Request::RequestPut(put))
            .await?;
        Ok(response.header.filter(|_| response.succeeded))
    }

    /// Deletes an entry at its client's request, even if it is the holder.
    pub async fn resign(&self, entry: &QueueEntry) -> Result<Option<ResponseHeader>, Status> {
        Ok(self
            .propose_if(has_create_revision(entry), delete(entry))
            .await?
            .header)
    }

    /// Deletes the entry of a cancelled call, unless that entry has become the holder. Deleting the holder would be unsafe:
    /// 1. a client cancels its call;
    /// 2. it retries with the same lease, finds the same entry, and gets the lock;
    /// 3. the first call deletes that entry, and another client gets the lock too.
    ///
    /// The transaction therefore deletes the entry only if its predecessor still exists. If the predecessor is gone, the loop looks for
    /// the next one.
    async fn leave(&self, entry: &QueueEntry) -> Result<(), Status> {
        while let Some(ahead) = self.predecessor(entry).await? {
            let delete_own_entry =
                Request::RequestTxn(txn_if(has_create_revision(entry), delete(entry)));
            if self
                .propose_if(has_create_revision(&ahead), delete_own_entry)
                .await?
                .succeeded
            {
                break;
            }
        }
        Ok(())
    }

    /// Returns the entry directly ahead of `entry`.
    async fn predecessor(&self, entry: &QueueEntry) -> Result<Option<QueueEntry>, Status> {
        let earlier_entries = RangeRequest {
            max_create_revision: entry.revision - 1,
            keys_only: true,
            ..self.one_entry_request(SortOrder::Descend)
        };
        let Some(found) = self.read(earlier_entries).await?.kvs.pop() else {
            return Ok(None);
        };
        Ok(Some(QueueEntry {
            key: self.copy_key(&found.key)?,
            revision: found.create_revision,
        }))
    }

    /// Returns a request for one entry of the queue: the oldest with `Ascend`, or the newest with `Descend`.
    fn one_entry_request(&self, order: SortOrder) -> RangeRequest {
        let mut end = self.prefix.clone();
        if let Some(last) = end.last_mut() {
            *last += 1; // the byte after the final slash
        }
        RangeRequest {
            key: Bytes::from(self.prefix.clone()),
            range_end: end.into(),
            limit: 1,
            sort_order: order as i32,
            sort_target: SortTarget::Create as i32,
            ..RangeRequest::default()
        }
    }

    /// Runs a linearizable read.
    async fn read(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let group = self.group;
        // Wait until this replica has applied all committed entries.
        let read_index = self.gate.barrier(group, LINEARIZABLE).await?;
        let read = self.gate.read_counted(
            group,
            &self.credentials,
            move |machine, credentials, should_continue| {
                machine.range_while(group, read_index, credentials, &request, should_continue)
            },
        );
        let (mut response, _) = read.await?;
        // Fill in the ids of the cluster and the member.
        self.gate.sign_for(group, &mut response.header);
        Ok(response)
    }

    async fn propose_if(&self, compare: Compare, then: Request) -> Result<TxnResponse, Status> {
        let txn = command::Request::Txn(txn_if(compare, then));
        self.gate.propose(self.group, &self.credentials, txn).await
    }
}

fn get(key: &Bytes) -> RangeRequest {
    RangeRequest {
        key: key.clone(),
        ..RangeRequest::default()
    }
}

/// Returns a transaction that runs `then` if `compare` holds.
fn txn_if(compare: Compare, then: Request) -> TxnRequest {
    TxnRequest {
        compare: vec![compare],
        success: single_op(then),
        failure: Vec::new(),
    }
}

fn single_op(request: Request) -> Vec<RequestOp> {
    vec![RequestOp {
        request: Some(request),
    }]
}

fn delete(entry: &QueueEntry) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest {
        key: entry.key.clone(),
        ..DeleteRangeRequest::default()
    })
}

/// Returns a comparison that holds if the key's create revision is `entry.revision`, which means that this entry still exists. With
/// revision 0, the comparison holds if the key is absent.
fn has_create_revision(entry: &QueueEntry) -> Compare {
    Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: entry.key.clone(),
        target_union: Some(TargetUnion::CreateRevision(entry.revision)),
        range_end: Bytes::new(),
    }
}

/// A call that waits in the queue. Dropping a waiter leaves the queue, because its entry would otherwise block the other clients until
/// the lease expires.
pub(crate) struct Waiter<B: Backend> {
    queue: Arc<WaitQueue<B>>,
    entry: QueueEntry,
    /// Whether the client has become the holder. Its entry then stays.
    is_granted: bool,
    /// The memory for the task that joins or leaves.
    reservation: Arc<Reservation<GroupId>>,
    /// The permit for this entry's key, or `None` once the join is complete. A call that is cancelled while it joins still holds the
    /// permit, and so leaves the queue before another call can use the key.
    permit: Option<OwnedSemaphorePermit>,
}

impl<B: Backend> Waiter<B> {
    /// Waits until this entry is the first in the queue. Returns the entry and a response header.
    ///
    /// While its predecessor exists, a waiter checks only that key, and only in the in-memory index. The check must be cheap,
    /// because the group may change constantly, and hundreds of clients may wait.
    pub async fn wait(mut self) -> Result<(QueueEntry, Option<ResponseHeader>), Status> {
        let (queue, entry) = (&self.queue, &self.entry);
        // Subscribe to the group's new revisions.
        let mut revisions = queue
            .gate
            .backend()
            .machine()
            .subscribe_to_revisions(queue.group);
        loop {
            revisions.mark_unchanged();
            let Some(ahead) = queue.predecessor(entry).await? else {
                break;
            };
            let predecessor_exists = |machine: &KvMachine| {
                let (create_revision, _) = machine.key_revisions_now(queue.group, &ahead.key)?;
                Some(create_revision == ahead.revision)
            };
            queue.wait_while(&mut revisions, predecessor_exists).await?;
        }
        // No entry is ahead any more. The client's own entry may be gone too, because its lease can expire during the wait.
        let own_entry = queue.read(get(&entry.key)).await?;
        let exists = own_entry
            .kvs
            .iter()
            .any(|kv| kv.create_revision == entry.revision);
        if !exists {
            return Err(Status::unknown("mutex: session is expired")); // etcd's error for an expired lease
        }
        self.is_granted = true;
        Ok((entry.clone(), own_entry.header))
    }
}

impl<B: Backend> Drop for Waiter<B> {
    fn drop(&mut self) {
        if self.is_granted {
            return;
        }
        let (queue, reservation) = (Arc::clone(&self.queue), Arc::clone(&self.reservation));
        let entry = self.entry.clone();
        let id = queue.permit_id(&entry);
        // A free permit is taken before the task starts, so that the client's retry cannot get it first.
        let permit = self
            .permit
            .take()
            .or_else(|| queue.gate.wait_queue_permits.try_take(id));
        tokio::spawn(async move {
            let _reservation = reservation;
            let _permit = match permit {
                Some(permit) => permit,
                None => queue.gate.wait_queue_permits.take(id).await,
            };
            for _ in 0..LEAVE_ATTEMPTS {
                match queue.leave(&entry).await {
                    Ok(()) => return,
                    Err(status)
                        if matches!(
                            status.code(),
                            tonic::Code::ResourceExhausted | tonic::Code::Unavailable
                        ) =>
                    {
                        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                    }
                    Err(_) => break,
                }
            }
            tracing::debug!(group = %queue.group, "could not leave a wait queue: the entry stays until its lease ends");
        });
    }
}

#[cfg(test)]
mod tests;
