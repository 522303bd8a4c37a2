//! `etcdserverpb.KV`: reads and writes of keys.
//!
//! The service reaches a group's log and state through the [`Gate`]. A write is proposed to the log. A read has four steps:
//!
//! 1. `Gate::ticket` waits for the group's rate limit, and returns a `Permit`, which records the request's cost and timing.
//! 2. `wait_to_read` waits until the replica has applied the entries that the read must see (the *read barrier*).
//! 3. The local state is read. A read that may block runs on a thread, and queues for it in the permit's *lane* (`Gate::read_in_lane`).
//! 4. `Permit::succeed` ends the request, and charges the group for the size of the response.
//!
//! Each response reserves its size in a memory budget until the client has received it. Slow clients therefore cannot exhaust the
//! node's memory. `Gate::answers` returns that budget, and `counted` ties a reservation to its response. A very small response needs
//! no reservation, and has `None`.

use multiraft_engine::host::Stage;
use multiraft_engine::types::{GroupId, Index};
use multiraft_kv::check::{check_delete, check_put, check_range, check_txn};
use multiraft_kv::machine::ReadConsistency;
use multiraft_kv::{Credentials, Refusal, command, is_in_key_order};
use multiraft_proto::etcdserverpb::kv_server::Kv;
use multiraft_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse,
};
use prost::Message;
use tonic::{Request, Response, Status};

use super::streamed::{MessageStream, Messages, Sink, produce};
use super::{LINEARIZABLE, SERIALIZABLE};
use crate::admission::Permit;
use crate::admission::responses::{ResponseReservation, counted};
use crate::api::Reply;
use crate::error::has_cause;
use crate::groups::backend::Backend;
use crate::groups::gate::{Gate, response_too_large, txn_bytes};
use crate::groups::outcome::Answer;
use crate::groups::status::refused;
use crate::telemetry::traces::Kind;

/// The approximate size of the keys and values in one part of a streamed range.
const PART_BYTES: usize = 1 << 20;

/// etcd's `KV` service. Pass it to `KvServer::new`.
#[derive(Debug, Clone)]
pub struct KvService<B> {
    gate: Gate<B>,
}

impl<B: Backend> KvService<B> {
    /// Creates the service, which reaches groups through `gate`.
    pub fn new(gate: Gate<B>) -> Self {
        Self { gate }
    }

    /// Resolves a call's group and credentials, and returns a copy of the service for this call.
    ///
    /// If the client has selected the group by name, the copy's reads and writes fail once the group no longer has that name.
    fn enter<T>(&self, request: &Request<T>) -> Result<(Self, GroupId, Credentials), Status> {
        let (gate, group, credentials) = self.gate.enter(request)?;
        Ok((Self { gate }, group, credentials))
    }

    /// Returns the response stream of `RangeStream`, which sends the result of a range read in several parts.
    pub(super) async fn stream_range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<MessageStream<RangeStreamResponse>, Status> {
        let (service, group, credentials) = self.enter(&request)?;
        let request = request.into_inner();
        // A range in ascending key order, without filters, is read part by part. Any other result is read whole, and then split.
        if is_in_key_order(&request) {
            // A first read only counts the keys. Its response has the header and the count, and later becomes the final part.
            let count_request = RangeRequest {
                count_only: true,
                ..request.clone()
            };
            let (final_part, _) = service
                .read_range(group, credentials.clone(), count_request)
                .await?;
            return Ok(produce(|sink| {
                service.read_parts(group, credentials, request, final_part, sink)
            }));
        }
        let (full_response, reservation) = service.read_range(group, credentials, request).await?;
        Ok(produce(|sink| async move {
            for part in split_into_parts(full_response) {
                sink.send(stream_message(part), reservation.clone()).await;
            }
            Ok(())
        }))
    }

    /// Validates and runs a range read. Returns the response with its reservation in the memory budget.
    async fn read_range(
        &self,
        group: GroupId,
        credentials: Credentials,
        request: RangeRequest,
    ) -> Result<(RangeResponse, Option<ResponseReservation>), Status> {
        check_range(&request).map_err(refused)?;
        let read =
            |is_serializable| self.read_range_once(group, &credentials, &request, is_serializable);
        with_linearizable_retry(request.serializable, read).await
    }

    /// Reads a range part by part, as fast as the client takes the parts.
    ///
    /// `final_part` holds the range's revision and count, which are sent with the last keys.
    async fn read_parts(
        self,
        group: GroupId,
        credentials: Credentials,
        mut request: RangeRequest,
        mut final_part: RangeResponse,
        sink: Sink<RangeStreamResponse>,
    ) -> Result<(), Status> {
        final_part.more = request.limit > 0 && final_part.count > request.limit;
        // All parts are read at one revision. If the client names none, the revision of the count is used.
        if request.revision <= 0 {
            request.revision = final_part.header.unwrap_or_default().revision;
        }
        loop {
            let bytes = request.encoded_len();
            let mut permit = self
                .gate
                .ticket(group, &credentials, Kind::Scan, bytes)
                .await?;
            // The revision is fixed by now, so a serializable barrier suffices.
            let read_index = self.wait_to_read(&mut permit, group, SERIALIZABLE).await?;
            let read = self.gate.read_in_lane(
                permit.lane,
                group,
                &credentials,
                move |machine, credentials, should_continue| {
                    machine.range_part(
                        group,
                        read_index,
                        credentials,
                        &request,
                        PART_BYTES,
                        should_continue,
                    )
                },
            );
            let ((kvs, rest), reservation) = read.await?;
            permit.succeed(kvs.iter().map(Message::encoded_len).sum());
            // `rest` is the request for the remaining keys, if there are any.
            let Some(rest) = rest else {
                sink.send(
                    stream_message(RangeResponse { kvs, ..final_part }),
                    reservation,
                )
                .await;
                return Ok(());
            };
            request = rest;
            if !kvs.is_empty() {
                sink.send(
                    stream_message(RangeResponse {
                        kvs,
                        ..RangeResponse::default()
                    }),
                    reservation,
                )
                .await;
            }
        }
    }

    /// Admits a range read, waits for its read barrier, and reads: directly from memory if possible, or else on a thread.
    async fn read_range_once(
        &self,
        group: GroupId,
        credentials: &Credentials,
        request: &RangeRequest,
        is_serializable: bool,
    ) -> Result<(RangeResponse, Option<ResponseReservation>), Status> {
        let kind = if request.range_end.is_empty() {
            Kind::Get
        } else {
            Kind::Scan
        };
        let mut permit = self
            .gate
            .ticket(
                group,
                credentials,
                kind,
                request.key.len() + request.range_end.len(),
            )
            .await?;
        let read_index = self
            .wait_to_read(&mut permit, group, is_serializable)
            .await?;
        // `range_now` returns `None` instead of blocking, and `hold` reserves the response's memory. Unless both succeed, the read is
        // repeated on a thread.
        let from_memory =
            self.gate
                .backend()
                .machine()
                .range_now(group, read_index, credentials, request);
        let (mut response, reservation) = if let Some(Ok(response)) = from_memory
            && let Ok(reservation) = self.gate.answers().hold(group, response.encoded_len())
        {
            (response, reservation)
        } else {
            let request = request.clone();
            let read = self.gate.read_in_lane(
                permit.lane,
                group,
                credentials,
                move |machine, credentials, should_continue| {
                    machine.range_while(group, read_index, credentials, &request, should_continue)
                },
            );
            Box::pin(read).await?
        };
        // Fill in the ids of the cluster and the member.
        self.gate.sign_for(group, &mut response.header);
        permit.succeed(response.encoded_len());
        Ok((response, reservation))
    }

    /// Waits for the read barrier, and returns the log index that the replica must have applied for the read.
    async fn wait_to_read(
        &self,
        permit: &mut Permit<'_>,
        group: GroupId,
        is_serializable: bool,
    ) -> Result<Index, Status> {
        // The permit's timing uses the stages of a write, even for a read. `stamp` records that the given stages end now. The wait for
        // the barrier thus counts as the stage `Peers`, while `Log` and `Apply` take no time.
        permit.stamp(&[Stage::Admission, Stage::Log]);
        let read_index = self.gate.barrier(group, is_serializable).await?;
        permit.stamp(&[Stage::Peers, Stage::Apply]);
        // A scan's cost is known only after it has run. Other scans may have exhausted the rate limit during the barrier, so a scan
        // waits for that limit again.
        permit.before_reading().await?;
        Ok(read_index)
    }

    /// Proposes a write, and reserves memory for its response, which has the type `A`.
    async fn write<A: Answer>(
        &self,
        group: GroupId,
        credentials: &Credentials,
        request: command::Request,
    ) -> Reply<A> {
        let has_small_response = matches!(&request, command::Request::Put(put) if !put.prev_kv);
        // Other responses can be large. `check_reserve` fails if the budget has no room for such a response. The check precedes
        // the proposal, because the write cannot be undone afterwards.
        if !has_small_response {
            self.gate.answers().check_reserve(group)?;
        }
        let response = self.gate.propose(group, credentials, request).await?;
        self.gate
            .answers()
            .reply_to_write(group, response)
            .ok_or_else(response_too_large)
    }

    /// Serves a read-only transaction without the log. Like a range, it works on a full disk, and without a quorum if serializable.
    ///
    /// Returns `None` if a compaction or a snapshot has interfered with the read. The transaction must then go through the log.
    async fn read_only_txn(
        &self,
        group: GroupId,
        credentials: &Credentials,
        request: &TxnRequest,
        is_serializable: bool,
    ) -> Result<Option<Response<TxnResponse>>, Status> {
        let mut permit = self
            .gate
            .ticket(group, credentials, Kind::Scan, txn_bytes(request))
            .await?;
        let read_index = self
            .wait_to_read(&mut permit, group, is_serializable)
            .await?;
        // A cheap transaction has no key ranges to charge for.
        let machine = self.gate.backend().machine();
        if let Some(key_ranges) = machine.reach_of_read_only_txn(group, request) {
            // This call refuses a transaction that would visit too many keys.
            self.gate.work(group, &key_ranges).await?;
        }
        let request = request.clone();
        let result = self.gate.read_in_lane(
            permit.lane,
            group,
            credentials,
            move |machine, credentials, should_continue| {
                machine.read_only_txn(group, read_index, credentials, &request, should_continue)
            },
        );
        let (response, reservation) = result.await?;
        Ok(response.map(|mut response| {
            self.gate.sign_for(group, &mut response.header);
            permit.succeed(response.encoded_len());
            counted(response, reservation)
        }))
    }
}

/// Runs `read` with the consistency that the client requested. A serializable read of a future revision is repeated as a
/// linearizable read.
///
/// The client may have learnt that revision from another node, so this node must catch up first. The retry prevents this sequence:
/// 1. A transaction of etcd's client library reads its first key at one node.
/// 2. It reads the other keys at the revision of that first read, from whichever node its load balancer picks.
/// 3. That node is slightly behind, and the transaction fails permanently.
async fn with_linearizable_retry<T, F: Future<Output = Result<T, Status>>>(
    is_serializable: bool,
    read: impl Fn(bool) -> F,
) -> Result<T, Status> {
    match read(is_serializable).await {
        Err(future_revision_error)
            if is_serializable && has_cause(&future_revision_error, &Refusal::FutureRevision) =>
        {
            // If the retry fails, for example without a quorum, the client gets the first error.
            read(LINEARIZABLE).await.map_err(|_| future_revision_error)
        }
        result => result,
    }
}

#[tonic::async_trait]
impl<B: Backend> Kv for KvService<B> {
    type RangeStreamStream = Messages<RangeStreamResponse>;

    async fn range(&self, request: Request<RangeRequest>) -> Reply<RangeResponse> {
        let (service, group, credentials) = self.enter(&request)?;
        let (response, reservation) = service
            .read_range(group, credentials, request.into_inner())
            .await?;
        Ok(counted(response, reservation))
    }

    async fn range_stream(&self, request: Request<RangeRequest>) -> Reply<Self::RangeStreamStream> {
        self.stream_range(request)
            .await
            .map(MessageStream::into_reply)
    }

    async fn put(&self, request: Request<PutRequest>) -> Reply<PutResponse> {
        let (service, group, credentials) = self.enter(&request)?;
        let request = request.into_inner();
        check_put(&request).map_err(refused)?;
        service
            .write(group, &credentials, command::Request::Put(request))
            .await
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Reply<DeleteRangeResponse> {
        let (service, group, credentials) = self.enter(&request)?;
        let request = request.into_inner();
        check_delete(&request).map_err(refused)?;
        let request = command::Request::DeleteRange(request);
        service.write(group, &credentials, request).await
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Reply<TxnResponse> {
        let (service, group, credentials) = self.enter(&request)?;
        let request = request.into_inner();
        check_txn(&request, service.gate.config().max_txn_ops).map_err(refused)?;
        let read =
            |is_serializable| service.read_only_txn(group, &credentials, &request, is_serializable);
        // `ReadConsistency::of` returns the consistency that a read-only transaction needs, and `None` for one that writes.
        // A transaction that writes, or for which `read_only_txn` returns `None`, goes through the log below.
        if let Some(consistency) = ReadConsistency::of(&request)
            && let Some(response) =
                with_linearizable_retry(consistency == ReadConsistency::Serializable, read).await?
        {
            return Ok(response);
        }
        service
            .write(group, &credentials, command::Request::Txn(request))
            .await
    }

    /// Compacts the history. Reads below the compaction revision are refused once this call returns. The space is freed a little
    /// later, even if the request sets `physical`.
    async fn compact(&self, request: Request<CompactionRequest>) -> Reply<CompactionResponse> {
        let (service, group, credentials) = self.enter(&request)?;
        let request = command::Request::Compact(request.into_inner());
        service.write(group, &credentials, request).await
    }
}

fn stream_message(part: RangeResponse) -> RangeStreamResponse {
    RangeStreamResponse {
        range_response: Some(part),
    }
}

/// Splits a range response into parts. Only the last part has the header, the count and `more`.
fn split_into_parts(mut full_response: RangeResponse) -> impl Iterator<Item = RangeResponse> {
    let mut kvs = std::mem::take(&mut full_response.kvs)
        .into_iter()
        .peekable();
    let mut final_part = Some(full_response);
    std::iter::from_fn(move || {
        final_part.as_ref()?; // the iteration ends once the final part was taken
        let mut part = Vec::new();
        let mut bytes = 0;
        while bytes < PART_BYTES
            && let Some(kv) = kvs.next()
        {
            bytes += kv.encoded_len();
            part.push(kv);
        }
        let other_fields = final_part
            .take_if(|_| kvs.peek().is_none())
            .unwrap_or_default();
        Some(RangeResponse {
            kvs: part,
            ..other_fields
        })
    })
}

#[cfg(test)]
mod tests;
