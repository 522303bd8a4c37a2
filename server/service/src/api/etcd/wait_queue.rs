//! Clients who wait in line for a name: what etcd's locks and elections are made of.
//!
//! Each has a key below the name, which lives as long as its lease. Who came first has the name; the others wait until
//! the one before them is gone. These are ordinary keys: clients that build their locks themselves stand in the same
//! line.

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

use crate::admission::budget::{Reservation, keeping};
use crate::admission::{Cost, PendingCost};
use crate::error::BackendError;
use crate::groups::backend::Backend;
use crate::groups::gate::Gate;
use crate::groups::outage::LOOK_PERIOD;

/// The pause before a group is looked at again that was being changed.
const BUSY_PAUSE: Duration = Duration::from_millis(10);

/// A group may be throttled, or without a leader.
const LEAVE_ATTEMPTS: usize = 10;
/// About what the task takes that joins or leaves for a client that has gone.
const TASK_BYTES: usize = 4 << 10;
/// Such a key is small beside the call that keeps it.
const SHORT_KEY_BYTES: usize = 1 << 10;

/// A place in the line.
#[derive(Debug, Clone)]
pub(crate) struct QueueEntry {
    pub key: Bytes,
    /// When it was taken.
    pub revision: i64,
}

/// The line for one name of a group.
pub(crate) struct WaitQueue<B: Backend> {
    gate: Gate<B>,
    group: GroupId,
    from: Credentials,
    prefix: Vec<u8>,
}

impl<B: Backend> WaitQueue<B> {
    pub fn new(gate: Gate<B>, group: GroupId, from: Credentials, name: &[u8]) -> Self {
        let prefix = [name, b"/"].concat();
        Self {
            gate,
            group,
            from,
            prefix,
        }
    }

    /// Takes a place, or finds the one that this lease has. Without a value, a found key keeps its own.
    pub async fn join(self, lease: i64, value: Option<Bytes>) -> Result<Waiter<B>, Status> {
        self.check_reader().await?;
        let sign = if lease < 0 { "-" } else { "" }; // etcd's clients spell their keys so too
        let name = format!("{sign}{:x}", lease.unsigned_abs());
        let key = Bytes::from([&self.prefix, name.as_bytes()].concat());
        let reservation = self
            .gate
            .tenants()
            .room_in_stream(self.group, TASK_BYTES + 2 * key.len());
        let reservation = Arc::new(reservation.ok_or(BackendError::Busy)?);
        let value = value.as_deref().map(Bytes::copy_from_slice); // a slice would keep the whole request
        let put = PutRequest {
            key: key.clone(),
            value: value.clone().unwrap_or_default(),
            lease,
            ..PutRequest::default()
        };
        let mut entry = QueueEntry { key, revision: 0 };
        let txn = command::Request::Txn(TxnRequest {
            failure: only(Request::RequestRange(get(&entry.key))),
            ..when(created(&entry), Request::RequestPut(put))
        });
        // A cancelled call leaves first. Else it would delete the key that its repetition has found.
        let permit = self.gate.lock_queues.take(self.permit_key(&entry)).await;
        // A proposal cannot be taken back. So a task waits for it, and drops the waiter if the client has gone meanwhile.
        let (mut call, _is_open) = oneshot::channel::<()>();
        let joining = tokio::spawn(async move {
            let mut done: TxnResponse = self
                .gate
                .propose_unless(call.closed(), self.group, &self.from, txn)
                .await?;
            let known = match done.responses.pop().and_then(|op| op.response) {
                Some(response_op::Response::ResponseRange(mut range)) => range.kvs.pop(),
                Some(_) | None => None,
            };
            let now = done.header.unwrap_or_default().revision;
            entry.revision = known.as_ref().map_or(now, |known| known.create_revision);
            Ok::<_, Status>((
                Waiter {
                    queue: Arc::new(self),
                    entry,
                    is_granted: false,
                    reservation,
                    permit: Some(permit),
                },
                known,
            ))
        });
        let (mut waiter, known) = joining.await.map_err(|_| BackendError::Stopped)??;
        waiter.permit = None;
        if let Some(value) = value.filter(|value| known.is_some_and(|known| known.value != value)) {
            waiter.queue.change(&waiter.entry, value).await?;
        }
        Ok(waiter)
    }

    fn permit_key(&self, entry: &QueueEntry) -> (GroupId, u64) {
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        // A stranger is refused only in its turn, so it takes no user's.
        let is_anonymous = matches!(self.from, Credentials::None);
        (self.group, hasher.hash_one((&entry.key, is_anonymous)))
    }

    /// A copy of a key that a call keeps while it waits. A long one counts against the group's memory.
    pub fn copy_key(&self, key: &[u8]) -> Result<Bytes, BackendError> {
        let copy = || Bytes::copy_from_slice(key);
        if key.len() <= SHORT_KEY_BYTES {
            return Ok(copy());
        }
        let reservation = self.gate.tenants().room_for_watch(self.group, key.len());
        reservation.map(|reservation| attach_guard(copy(), reservation))
            .ok_or(BackendError::Busy)
    }

    /// Who may not see the others takes no place: the transaction is refused to who may not write. Without credentials it
    /// is refused as well, where users are asked for.
    async fn check_reader(&self) -> Result<(), Status> {
        if matches!(self.from, Credentials::None) {
            return Ok(());
        }
        let RangeRequest { key, range_end, .. } = self.all(SortOrder::Ascend);
        let need = Need::Read { key, range_end };
        self.gate.check(self.group, &self.from, need).await
    }

    /// Waits until somebody else has the name than `holder`, or that one says something else.
    pub async fn wait_for_change(
        &self,
        changes: &mut watch::Receiver<i64>,
        holder: Option<(Bytes, i64)>,
    ) -> Result<(), Status> {
        let Some((key, known)) = holder else {
            let any_entry = RangeRequest {
                count_only: true,
                ..self.all(SortOrder::None)
            };
            // Many deleted keys are too much for a quick look. Then any news of the group ends the wait.
            let since = changes.clone();
            let is_free = |machine: &KvMachine| {
                let now = machine.range_now(self.group, Index::ZERO, &self.from, &any_entry);
                Some(match now {
                    Some(found) => found.is_ok_and(|found| found.count == 0),
                    None => matches!(since.has_changed(), Ok(false)),
                })
            };
            return self.wait_while(changes, is_free).await;
        };
        let is_held = |machine: &KvMachine| {
            let (_, modified) = machine.key_now(self.group, &key)?;
            Some(modified == known)
        };
        self.wait_while(changes, is_held).await
    }

    /// Waits while something is so in the group's memory here; `None`: that cannot be said now.
    async fn wait_while(
        &self,
        changes: &mut watch::Receiver<i64>,
        condition: impl Fn(&KvMachine) -> Option<bool>,
    ) -> Result<(), Status> {
        let gone = |_| Status::from(BackendError::Elsewhere(self.group));
        let backend = self.gate.backend();
        let (tenant, mut pending_cost) = (self.gate.tenant(self.group), PendingCost::default());
        loop {
            pending_cost.add(&tenant, Cost::of_waking(1)).await;
            match condition(backend.machine()) {
                Some(true) => {
                    let changed = tokio::time::timeout(LOOK_PERIOD, changes.changed()).await;
                    changed.unwrap_or(Ok(())).map_err(gone)?;
                }
                Some(false) => return Ok(()),
                None => tokio::time::sleep(BUSY_PAUSE).await,
            }
        }
    }

    /// Who has the name.
    pub async fn first(&self) -> Result<(ResponseHeader, Option<KeyValue>), Status> {
        let found = self.read(self.all(SortOrder::Ascend)).await?;
        Ok((
            found.header.unwrap_or_default(),
            found.kvs.into_iter().next(),
        ))
    }

    /// Changes the value of a place. `None`: it is not there any more.
    pub async fn change(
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
        let done = self.txn(created(entry), Request::RequestPut(put)).await?;
        Ok(done.header.filter(|_| done.succeeded))
    }

    /// Gives a place up.
    pub async fn resign(&self, entry: &QueueEntry) -> Result<Option<ResponseHeader>, Status> {
        Ok(self.txn(created(entry), delete(entry)).await?.header)
    }

    /// Gives a place up, but only while another is before it. Else: 1. a client gives up; 2. it asks again with the same lease,
    /// and gets the lock; 3. the first call leaves, and another client gets the lock too.
    async fn leave(&self, entry: &QueueEntry) -> Result<(), Status> {
        while let Some(before) = self.predecessor(entry).await? {
            let own = Request::RequestTxn(when(created(entry), delete(entry)));
            if self.txn(created(&before), own).await?.succeeded {
                break;
            }
        }
        Ok(())
    }

    /// The place right before this one.
    async fn predecessor(&self, entry: &QueueEntry) -> Result<Option<QueueEntry>, Status> {
        let before = RangeRequest {
            max_create_revision: entry.revision - 1,
            keys_only: true,
            ..self.all(SortOrder::Descend)
        };
        let Some(found) = self.read(before).await?.kvs.pop() else {
            return Ok(None);
        };
        Ok(Some(QueueEntry {
            key: self.copy_key(&found.key)?,
            revision: found.create_revision,
        }))
    }

    fn all(&self, order: SortOrder) -> RangeRequest {
        let mut end = self.prefix.clone();
        if let Some(last) = end.last_mut() {
            *last += 1; // the slash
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

    async fn read(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let group = self.group;
        let needed = self.gate.barrier(group, false).await?;
        let read = self
            .gate
            .read_counted(group, &self.from, move |machine, from, should_continue| {
                machine.range_while(group, needed, from, &request, should_continue)
            });
        let (mut response, _) = read.await?;
        self.gate.sign_for(group, &mut response.header);
        Ok(response)
    }

    async fn txn(&self, compare: Compare, then: Request) -> Result<TxnResponse, Status> {
        let txn = command::Request::Txn(when(compare, then));
        self.gate.propose(self.group, &self.from, txn).await
    }
}

fn get(key: &Bytes) -> RangeRequest {
    RangeRequest {
        key: key.clone(),
        ..RangeRequest::default()
    }
}

fn when(compare: Compare, then: Request) -> TxnRequest {
    TxnRequest {
        compare: vec![compare],
        success: only(then),
        failure: Vec::new(),
    }
}

fn only(request: Request) -> Vec<RequestOp> {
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

/// Whether the place is still there; with revision 0, whether its key is absent.
fn created(entry: &QueueEntry) -> Compare {
    Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: entry.key.clone(),
        target_union: Some(TargetUnion::CreateRevision(entry.revision)),
        range_end: Bytes::new(),
    }
}

/// One call in the line. A call that is dropped gives its place up: the others would wait until its lease ends.
pub(crate) struct Waiter<B: Backend> {
    queue: Arc<WaitQueue<B>>,
    entry: QueueEntry,
    is_granted: bool,
    reservation: Arc<Reservation<GroupId>>,
    /// A call that is cancelled while it joins leaves in the same turn.
    permit: Option<OwnedSemaphorePermit>,
}

impl<B: Backend> Waiter<B> {
    /// Waits until nobody is before this place.
    ///
    /// A waiter looks only at the place right before, and only in the index, as long as that is taken: others may
    /// change the group all the time, and hundreds may wait.
    pub async fn wait(mut self) -> Result<(QueueEntry, Option<ResponseHeader>), Status> {
        let (queue, entry) = (&self.queue, &self.entry);
        let mut changes = queue.gate.backend().machine().news(queue.group);
        loop {
            changes.mark_unchanged();
            let Some(before) = queue.predecessor(entry).await? else {
                break;
            };
            let is_taken = |machine: &KvMachine| {
                let (created, _) = machine.key_now(queue.group, &before.key)?;
                Some(created == before.revision)
            };
            queue.wait_while(&mut changes, is_taken).await?;
        }
        let own = queue.read(get(&entry.key)).await?;
        let exists = own
            .kvs
            .iter()
            .any(|kv| kv.create_revision == entry.revision);
        if !exists {
            return Err(Status::unknown("mutex: session is expired")); // as etcd says that the lease has ended
        }
        self.is_granted = true;
        Ok((entry.clone(), own.header))
    }
}

impl<B: Backend> Drop for Waiter<B> {
    fn drop(&mut self) {
        if self.is_granted {
            return;
        }
        let (queue, reservation) = (Arc::clone(&self.queue), Arc::clone(&self.reservation));
        let entry = self.entry.clone();
        let id = queue.permit_key(&entry);
        let permit = self
            .permit
            .take()
            .or_else(|| queue.gate.lock_queues.try_take(id));
        tokio::spawn(async move {
            let _reservation = reservation;
            let _permit = match permit {
                Some(permit) => permit,
                None => queue.gate.lock_queues.take(id).await,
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
            tracing::debug!(group = %queue.group, "a place in line stays until its lease ends");
        });
    }
}

#[cfg(test)]
mod tests;
