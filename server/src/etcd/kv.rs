//! `etcdserverpb.KV`: keys are read and changed.

use std::pin::Pin;

use multiraft_engine::types::GroupId;
use multiraft_kv::check::{check_delete, check_put, check_range, check_txn};
use multiraft_kv::machine::Consultation;
use multiraft_kv::{Credentials, Refusal, command};
use multiraft_proto::etcdserverpb::kv_server::Kv;
use multiraft_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use prost::Message;
use tokio_stream::Stream;
use tonic::{Code, Request, Response as Reply, Status};

use super::answers::Held;
use super::backend::{Backend, BackendError};
use super::gate::Gate;
use super::status::refused;

/// Bytes of keys and values in one part of a streamed range, about.
const PART_BYTES: usize = 1 << 20;

/// The service; give it to `KvServer::new`.
#[derive(Debug, Clone)]
pub struct KvService<B> {
    gate: Gate<B>,
}

impl<B: Backend> KvService<B> {
    /// Behind this gate.
    pub fn new(gate: Gate<B>) -> Self {
        Self { gate }
    }

    async fn read(
        &self,
        group: GroupId,
        from: Credentials,
        request: RangeRequest,
    ) -> Result<(RangeResponse, Option<Held>), Status> {
        check_range(&request).map_err(refused)?;
        let ask = |is_serializable| self.read_after(group, &from, &request, is_serializable);
        here_or_newest(request.serializable, ask).await
    }

    async fn read_after(
        &self,
        group: GroupId,
        from: &Credentials,
        request: &RangeRequest,
        is_serializable: bool,
    ) -> Result<(RangeResponse, Option<Held>), Status> {
        let needed = self.gate.barrier(group, is_serializable).await?;
        let is_range = !request.range_end.is_empty();
        let machine = self.gate.backend().machine();
        let now = machine.range_now(group, needed, from, request);
        let answers = self.gate.answers();
        let mut response = if let Some(Ok(response)) = now {
            response
        } else if is_range && !answers.have_room(group) {
            return Err(BackendError::Busy.into());
        } else {
            let request = request.clone();
            let read = self.gate.ask_about(group, from, move |machine, from| {
                machine.range_after(group, needed, from, &request)
            });
            read.await?
        };
        let held = answers.hold(group, response.encoded_len())?;
        self.gate.sign(&mut response.header);
        Ok((response, held))
    }

    /// Answers a transaction that only reads, as a range is answered: also where the disk is full, and, if it wants no more,
    /// without a quorum. `None`: the group has forgotten meanwhile what was being read.
    async fn consult(
        &self,
        group: GroupId,
        from: &Credentials,
        needs: Consultation,
        request: &TxnRequest,
    ) -> Result<Option<TxnResponse>, Status> {
        let ask = |is_serializable| self.consult_after(group, from, request, is_serializable);
        here_or_newest(needs == Consultation::Serializable, ask).await
    }

    async fn consult_after(
        &self,
        group: GroupId,
        from: &Credentials,
        request: &TxnRequest,
        is_serializable: bool,
    ) -> Result<Option<TxnResponse>, Status> {
        let needed = self.gate.barrier(group, is_serializable).await?;
        self.gate.check_reach(group, request).await?;
        let request = request.clone();
        let answer = self.gate.ask_about(group, from, move |machine, from| {
            machine.consult(group, needed, from, &request)
        });
        let mut response = answer.await?;
        if let Some(response) = &mut response {
            self.gate.sign(&mut response.header);
        }
        Ok(response)
    }
}

/// Asks what is here, if the client is content with that, else what is newest.
///
/// A client that is content may name a revision that is not here yet: another node has told it of that one. So it is answered
/// when this node has it. Else: 1. a transaction of etcd's client library reads its first key at one node, and all others at that
/// revision, wherever its client's turn leads; 2. that node is a moment behind, and the transaction fails for good.
async fn here_or_newest<T, F: Future<Output = Result<T, Status>>>(
    is_serializable: bool,
    ask: impl Fn(bool) -> F,
) -> Result<T, Status> {
    match ask(is_serializable).await {
        Err(ahead) if is_serializable && is_future(&ahead) => {
            ask(false).await.map_err(|_| ahead) // as without a quorum
        }
        answer => answer,
    }
}

/// A reply that counts against its group until the client has it.
fn counted<T>(response: T, held: Option<Held>) -> Reply<T> {
    let mut reply = Reply::new(response);
    if let Some(held) = held {
        reply.extensions_mut().insert(held);
    }
    reply
}

fn is_future(status: &Status) -> bool {
    status.code() == Code::OutOfRange && status.message() == Refusal::FutureRevision.to_string()
}

#[tonic::async_trait]
impl<B: Backend> Kv for KvService<B> {
    type RangeStreamStream =
        Pin<Box<dyn Stream<Item = Result<RangeStreamResponse, Status>> + Send>>;

    async fn range(&self, request: Request<RangeRequest>) -> Result<Reply<RangeResponse>, Status> {
        let (group, from) = self.gate.sender(&request)?;
        let (response, held) = self.read(group, from, request.into_inner()).await?;
        Ok(counted(response, held))
    }

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Reply<Self::RangeStreamStream>, Status> {
        let (group, from) = self.gate.sender(&request)?;
        let (whole, held) = self.read(group, from, request.into_inner()).await?;
        let parts = parts(whole).map(move |part| {
            let _held = &held; // until the last part is gone
            Ok(RangeStreamResponse {
                range_response: Some(part),
            })
        });
        Ok(Reply::new(Box::pin(tokio_stream::iter(parts))))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Reply<PutResponse>, Status> {
        let (group, from) = self.gate.sender(&request)?;
        let request = request.into_inner();
        check_put(&request).map_err(refused)?;
        Ok(Reply::new(
            self.gate
                .propose(group, &from, command::Request::Put(request))
                .await?,
        ))
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Reply<DeleteRangeResponse>, Status> {
        let (group, from) = self.gate.sender(&request)?;
        let request = request.into_inner();
        check_delete(&request).map_err(refused)?;
        let request = command::Request::DeleteRange(request);
        Ok(Reply::new(self.gate.propose(group, &from, request).await?))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Reply<TxnResponse>, Status> {
        let (group, from) = self.gate.sender(&request)?;
        let request = request.into_inner();
        check_txn(&request).map_err(refused)?;
        if let Some(needs) = Consultation::of(&request)
            && let Some(response) = self.consult(group, &from, needs, &request).await?
        {
            let held = self.gate.answers().hold(group, response.encoded_len())?;
            return Ok(counted(response, held));
        }
        Ok(Reply::new(
            self.gate
                .propose(group, &from, command::Request::Txn(request))
                .await?,
        ))
    }

    /// Readers below the revision are refused when this returns; the space comes back a little later, also for
    /// `physical`.
    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Reply<CompactionResponse>, Status> {
        let (group, from) = self.gate.sender(&request)?;
        let request = command::Request::Compact(request.into_inner());
        Ok(Reply::new(self.gate.propose(group, &from, request).await?))
    }
}

/// A range in parts; only the last one has more than keys.
fn parts(mut whole: RangeResponse) -> impl Iterator<Item = RangeResponse> {
    let mut kvs = std::mem::take(&mut whole.kvs).into_iter().peekable();
    let mut last = Some(whole);
    std::iter::from_fn(move || {
        last.as_ref()?;
        let mut part = RangeResponse::default();
        let mut bytes = 0;
        while bytes < PART_BYTES
            && let Some(kv) = kvs.next()
        {
            bytes += kv.encoded_len();
            part.kvs.push(kv);
        }
        if kvs.peek().is_none()
            && let Some(last) = last.take()
        {
            part = RangeResponse {
                kvs: part.kvs,
                ..last
            };
        }
        Some(part)
    })
}

#[cfg(test)]
mod tests;
