//! Clients who wait in line for a name: what etcd's locks and elections are made of.
//!
//! Each has a key below the name, which lives as long as its lease. Who came first has the name; the others wait until
//! the one before them is gone. These are ordinary keys: clients that build their locks themselves stand in the same
//! line.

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
use tokio::sync::watch;
use tonic::Status;

use super::backend::{Backend, BackendError};
use super::gate::Gate;
use super::outage::{LOOK_PERIOD, Outage};

/// The pause before a group is looked at again that was being changed.
const BUSY_PAUSE: Duration = Duration::from_millis(10);

/// A place in the line.
#[derive(Debug, Clone)]
pub(super) struct Place {
    pub key: Bytes,
    /// When it was taken.
    pub revision: i64,
}

/// The line for one name of a group.
pub(super) struct Line<B: Backend> {
    gate: Gate<B>,
    group: GroupId,
    from: Credentials,
    prefix: Vec<u8>,
}

impl<B: Backend> Line<B> {
    pub fn new(gate: Gate<B>, group: GroupId, from: Credentials, name: &[u8]) -> Self {
        let prefix = [name, b"/"].concat();
        Self {
            gate,
            group,
            from,
            prefix,
        }
    }

    /// Takes a place, or finds the one that this lease has.
    pub async fn join(&self, lease: i64, value: Bytes) -> Result<Place, Status> {
        self.check_reader().await?;
        let key = Bytes::from([&self.prefix, format!("{lease:x}").as_bytes()].concat());
        let put = PutRequest {
            key: key.clone(),
            value: value.clone(),
            lease,
            ..PutRequest::default()
        };
        let get = RangeRequest {
            key: key.clone(),
            ..RangeRequest::default()
        };
        let txn = if_created(
            &key,
            0,
            Request::RequestPut(put),
            Some(Request::RequestRange(get)),
        );
        let done = self.txn(txn).await?;
        let known = done.responses.into_iter().next().and_then(|op| op.response);
        let known = match known {
            Some(response_op::Response::ResponseRange(range)) => range.kvs.into_iter().next(),
            Some(_) | None => None,
        };
        let Some(known) = known else {
            let revision = done.header.unwrap_or_default().revision;
            return Ok(Place { key, revision });
        };
        let place = Place {
            key,
            revision: known.create_revision,
        };
        if known.value != value {
            self.change(&place, value).await?;
        }
        Ok(place)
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

    /// Waits until nobody is before this place. The place is given up if the caller goes meanwhile.
    ///
    /// Who waits looks only at the place right before, and only in the index, as long as that is taken: others may
    /// change the group all the time, and hundreds may wait.
    pub async fn wait(&self, place: &Place) -> Result<ResponseHeader, Status> {
        let guard = Leaving {
            gate: Some(self.gate.clone()),
            group: self.group,
            from: self.from.clone(),
            place: place.clone(),
        };
        let mut news = self.gate.backend().machine().news(self.group);
        loop {
            news.mark_unchanged();
            let before = RangeRequest {
                max_create_revision: place.revision - 1,
                keys_only: true,
                ..self.all(SortOrder::Descend)
            };
            let before = self.read(before).await?.kvs.into_iter().next();
            let Some(before) = before else {
                let own = self.read(get(&place.key)).await?;
                let is_there = own
                    .kvs
                    .iter()
                    .any(|kv| kv.create_revision == place.revision);
                guard.stay();
                return if is_there {
                    Ok(own.header.unwrap_or_default())
                } else {
                    Err(Status::unknown("mutex: session is expired")) // as etcd says that the lease has ended
                };
            };
            let is_taken = |machine: &KvMachine| {
                let (created, _) = machine.key_now(self.group, &before.key)?;
                Some(created == before.create_revision)
            };
            self.while_so(&mut news, is_taken).await?;
        }
    }

    /// Waits until somebody else has the name than `holder`, or that one says something else.
    pub async fn next(
        &self,
        news: &mut watch::Receiver<i64>,
        holder: Option<(Bytes, i64)>,
    ) -> Result<(), Status> {
        let Some((key, known)) = holder else {
            let anybody = RangeRequest {
                count_only: true,
                ..self.all(SortOrder::None)
            };
            let is_free = |machine: &KvMachine| {
                let now = machine.range_now(self.group, Index::ZERO, &self.from, &anybody);
                Some(matches!(now, Some(Ok(found)) if found.count == 0))
            };
            return self.while_so(news, is_free).await;
        };
        let is_held = |machine: &KvMachine| {
            let (_, modified) = machine.key_now(self.group, &key)?;
            Some(modified == known)
        };
        self.while_so(news, is_held).await
    }

    /// Waits while something is so in the group's memory here; `None`: that cannot be said now. Nobody waits for long where
    /// nothing is applied: there the name could become somebody's who is never told.
    async fn while_so(
        &self,
        news: &mut watch::Receiver<i64>,
        is_so: impl Fn(&KvMachine) -> Option<bool>,
    ) -> Result<(), Status> {
        let gone = |_| Status::from(BackendError::Elsewhere(self.group));
        let backend = self.gate.backend();
        let mut outage = Outage::default();
        loop {
            match is_so(backend.machine()) {
                Some(true) => match tokio::time::timeout(LOOK_PERIOD, news.changed()).await {
                    Ok(changed) => {
                        changed.map_err(gone)?;
                        outage = Outage::default();
                    }
                    Err(_) => outage.look(backend.check_news(self.group))?,
                },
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
        place: &Place,
        value: Bytes,
    ) -> Result<Option<ResponseHeader>, Status> {
        let put = PutRequest {
            key: place.key.clone(),
            value,
            ignore_lease: true,
            ..PutRequest::default()
        };
        let txn = if_created(&place.key, place.revision, Request::RequestPut(put), None);
        let done = self.txn(txn).await?;
        Ok(done.header.filter(|_| done.succeeded))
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
            .read_counted(group, &self.from, move |machine, from, goes_on| {
                machine.range_while(group, needed, from, &request, goes_on)
            });
        let (mut response, _) = read.await?;
        self.gate.sign(&mut response.header);
        Ok(response)
    }

    async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        self.gate
            .propose(self.group, &self.from, command::Request::Txn(txn))
            .await
    }
}

fn get(key: &Bytes) -> RangeRequest {
    RangeRequest {
        key: key.clone(),
        ..RangeRequest::default()
    }
}

/// `then` if the key came into being at this revision, 0: is not there.
fn if_created(key: &Bytes, revision: i64, then: Request, or: Option<Request>) -> TxnRequest {
    let op = |request| RequestOp {
        request: Some(request),
    };
    TxnRequest {
        compare: vec![Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Create as i32,
            key: key.clone(),
            target_union: Some(TargetUnion::CreateRevision(revision)),
            range_end: Bytes::new(),
        }],
        success: vec![op(then)],
        failure: or.into_iter().map(op).collect(),
    }
}

/// Gives a place up.
pub(super) async fn leave<B: Backend>(
    gate: &Gate<B>,
    group: GroupId,
    from: &Credentials,
    place: &Place,
) -> Result<Option<ResponseHeader>, Status> {
    let delete = DeleteRangeRequest {
        key: place.key.clone(),
        ..DeleteRangeRequest::default()
    };
    let delete = Request::RequestDeleteRange(delete);
    let txn = if_created(&place.key, place.revision, delete, None);
    let txn = command::Request::Txn(txn);
    let done: TxnResponse = gate.propose(group, from, txn).await?;
    Ok(done.header)
}

/// A group may be throttled, or without a leader.
const LEAVE_ATTEMPTS: usize = 10;

/// Whoever goes away while waiting leaves the line: the others would wait until its lease ends.
struct Leaving<B: Backend> {
    gate: Option<Gate<B>>,
    group: GroupId,
    from: Credentials,
    place: Place,
}

impl<B: Backend> Leaving<B> {
    fn stay(mut self) {
        self.gate = None;
    }
}

impl<B: Backend> Drop for Leaving<B> {
    fn drop(&mut self) {
        let Some(gate) = self.gate.take() else {
            return;
        };
        let (group, from) = (self.group, std::mem::take(&mut self.from));
        let place = self.place.clone();
        tokio::spawn(async move {
            for _ in 0..LEAVE_ATTEMPTS {
                match leave(&gate, group, &from, &place).await {
                    Ok(_) => return,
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
            tracing::debug!(%group, "a place in line stays until its lease ends");
        });
    }
}

#[cfg(test)]
mod tests;
