//! `v3electionpb.Election`: etcd's leader election among clients, which is unrelated to Raft's elections.
//!
//! Each campaigning client adds a key to a `WaitQueue`. The first client in the queue leads until it resigns or its lease
//! expires.
//!
//! A call can wait for a long time, and its group may be renamed or replaced meanwhile. A `Binding` remembers the name by which
//! the client chose the group. `Binding::guard` ends the call if that name no longer refers to the group.

use multiraft_proto::v3electionpb::election_server::Election;
use multiraft_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use prost::Message;
use tonic::{Request, Response, Status};

use super::SERIALIZABLE;
use super::lease::grant_if_none;
use super::streamed::{MessageStream, Messages, Sink, produce};
use super::wait_queue::{QueueEntry, WaitQueue};
use crate::api::Reply;
use crate::error::BackendError;
use crate::groups::backend::Backend;
use crate::groups::binding::Binding;
use crate::groups::gate::Gate;

/// etcd's `Election` service.
#[derive(Debug, Clone)]
pub struct ElectionService<B> {
    /// Gives access to each group's log and state.
    gate: Gate<B>,
}

impl<B: Backend> ElectionService<B> {
    /// Creates the service, which reaches groups through `gate`.
    pub fn new(gate: Gate<B>) -> Self {
        Self { gate }
    }

    /// Returns the response stream of `Observe`, which reports each leader of the election.
    pub(super) async fn stream_leaders(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<MessageStream<LeaderResponse>, Status> {
        let (binding, credentials) = Binding::of(&self.gate, &request)?;
        let group = binding.group;
        // Wait until the local replica can serve reads.
        binding.gate.barrier(group, SERIALIZABLE).await?;
        let name = request.into_inner().name;
        let queue = WaitQueue::new(binding.gate.clone(), group, credentials, &name);
        let gate = self.gate.clone();
        // The stream counts against the group's memory budget for watches. It keeps three copies of the name: the queue's prefix, and
        // the start and the end of its key range.
        let reservation = gate.tenants().room_for_watch(group, 3 * name.len());
        let reservation = reservation.ok_or(BackendError::Busy)?;
        Ok(produce(move |sink| async move {
            let _reservation = reservation;
            binding.guard(observe(gate, &binding, queue, sink)).await
        }))
    }
}

#[tonic::async_trait]
impl<B: Backend> Election for ElectionService<B> {
    type ObserveStream = Messages<LeaderResponse>;

    async fn campaign(&self, request: Request<CampaignRequest>) -> Reply<CampaignResponse> {
        let (binding, credentials) = Binding::of(&self.gate, &request)?;
        let group = binding.group;
        let CampaignRequest { name, lease, value } = request.into_inner();
        // A request without a lease gets a new one.
        let lease = grant_if_none(&binding.gate, group, &credentials, lease).await?;
        let queue = WaitQueue::new(binding.gate.clone(), group, credentials, &name);
        let (entry, header) = binding
            .guard(queue.join(lease, Some(value)).await?.wait())
            .await?;
        let leader = LeaderKey {
            name,
            key: entry.key,
            rev: entry.revision,
            lease,
        };
        let leader = Some(leader);
        Ok(Response::new(CampaignResponse { header, leader }))
    }

    async fn proclaim(&self, request: Request<ProclaimRequest>) -> Reply<ProclaimResponse> {
        // `enter` finds the request's group and the caller's credentials.
        let (gate, group, credentials) = self.gate.enter(&request)?;
        let ProclaimRequest { leader, value } = request.into_inner();
        let (name, entry) = entry_of(leader)?;
        let queue = WaitQueue::new(gate, group, credentials, &name);
        let header = queue.set_value(&entry, value).await?;
        // The header is `None` if the caller's entry no longer exists. etcd returns this error whether or not another candidate leads.
        let header = Some(header.ok_or_else(|| Status::unknown("election: not leader"))?);
        Ok(Response::new(ProclaimResponse { header }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Reply<LeaderResponse> {
        let (gate, group, credentials) = self.gate.enter(&request)?;
        let name = request.into_inner().name;
        let queue = WaitQueue::new(gate, group, credentials, &name);
        let (header, first_entry) = queue.first().await?;
        let kv = Some(first_entry.ok_or_else(|| Status::unknown("election: no leader"))?);
        let header = Some(header);
        // `answers` is the memory budget for responses that clients have not read yet.
        self.gate
            .answers()
            .reply(group, LeaderResponse { header, kv })
    }

    async fn observe(&self, request: Request<LeaderRequest>) -> Reply<Self::ObserveStream> {
        self.stream_leaders(request)
            .await
            .map(MessageStream::into_reply)
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Reply<ResignResponse> {
        let (gate, group, credentials) = self.gate.enter(&request)?;
        let (name, entry) = entry_of(request.into_inner().leader)?;
        let header = WaitQueue::new(gate, group, credentials, &name)
            .resign(&entry)
            .await?;
        Ok(Response::new(ResignResponse { header }))
    }
}

/// Sends each new leader, and each value that the leader proclaims, until the client disconnects.
async fn observe<B: Backend>(
    gate: Gate<B>,
    binding: &Binding<B>,
    queue: WaitQueue<B>,
    sink: Sink<LeaderResponse>,
) -> Result<(), Status> {
    let group = binding.group;
    // This channel signals each new revision of the group.
    let mut revisions = gate.backend().machine().subscribe_to_revisions(group);
    // The modification revision of the last leader key that was sent. No key has revision 0, so the first leader is always sent.
    let mut last_sent_revision = 0;
    loop {
        // The read below covers all revisions so far, so only a later revision needs to wake the loop.
        revisions.mark_unchanged();
        let (header, first_entry) = queue.first().await?;
        binding.check()?; // the group may have lost its name during the read
        // The wait below needs the leader's key and modification revision. The key is copied, because the original would keep the
        // value's buffer alive too.
        let leader_version = first_entry
            .as_ref()
            .map(|kv| queue.copy_key(&kv.key).map(|key| (key, kv.mod_revision)))
            .transpose()?;
        if let Some(kv) = first_entry.filter(|kv| kv.mod_revision != last_sent_revision) {
            last_sent_revision = kv.mod_revision;
            // The response's memory stays reserved until the client has read the response.
            let reservation = gate.answers().hold(group, kv.encoded_len())?;
            let response = LeaderResponse {
                header: Some(header),
                kv: Some(kv),
            };
            sink.send(response, reservation).await;
        }
        queue
            .wait_for_change(&mut revisions, leader_version)
            .await?;
    }
}

/// Returns the election's name and the queue entry that a leader key describes.
fn entry_of(leader: Option<LeaderKey>) -> Result<(bytes::Bytes, QueueEntry), Status> {
    let missing = || Status::unknown("\"leader\" field must be provided"); // etcd sets no status code for this error
    let leader = leader.ok_or_else(missing)?;
    let entry = QueueEntry {
        key: leader.key,
        revision: leader.rev,
    };
    Ok((leader.name, entry))
}
