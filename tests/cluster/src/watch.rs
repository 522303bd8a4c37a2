//! A stream with one watch, for the watchers of all runners.

use multiraft_proto::etcdserverpb::watch_client::WatchClient;
use multiraft_proto::etcdserverpb::watch_request::RequestUnion;
use multiraft_proto::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

type Requests = ReceiverStream<WatchRequest>;

pub struct Watch {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watch {
    /// `address` adds the group and the credentials to the call.
    pub async fn open(
        channel: &Channel,
        create: WatchCreateRequest,
        address: impl FnOnce(Requests) -> Request<Requests>,
    ) -> Result<Self, Status> {
        let (requests, sent) = mpsc::channel(1);
        send(&requests, RequestUnion::CreateRequest(create)).await?;
        let mut client = WatchClient::new(channel.clone());
        let responses = client.watch(address(sent.into())).await?.into_inner();
        Ok(Self {
            requests,
            responses,
        })
    }

    pub async fn next(&mut self) -> Result<WatchResponse, Status> {
        self.responses.message().await?.ok_or_else(ended)
    }

    pub async fn request_progress(&mut self) -> Result<(), Status> {
        let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
        send(&self.requests, progress).await
    }
}

async fn send(requests: &mpsc::Sender<WatchRequest>, union: RequestUnion) -> Result<(), Status> {
    let request_union = Some(union);
    let sent = requests.send(WatchRequest { request_union }).await;
    sent.map_err(|_| ended())
}

fn ended() -> Status {
    Status::unavailable("the stream has ended")
}
