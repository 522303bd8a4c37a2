//! Runs the watches of a tenant (a simulated Kubernetes control plane), and checks the order of their events. Each of the tenant's
//! connections has one watch stream.
//!
//! If a stream ends, the connection moves to the next endpoint. The watches resume there, and later calls go there too.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use multiraft_proto::etcdserverpb::watch_request::RequestUnion;
use multiraft_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use multiraft_proto::mvccpb::Event;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Status, Streaming};

use super::tenant::Tenant;
use crate::internal::Error;

const RECONNECT_PAUSE: Duration = Duration::from_millis(200);

/// The watches of one connection. A watch's id is its position in `kinds`, plus one.
struct Watches {
    tenant: Arc<Tenant>,
    connection: usize,
    /// Each watched kind of object, and the revision from which its watch resumes.
    kinds: Vec<(usize, i64)>,
}

/// Opens all streams of a tenant, and reads them in `tasks`.
pub(super) async fn start(tenant: &Arc<Tenant>, tasks: &mut JoinSet<()>) -> Result<(), Error> {
    let (connections, next) = (tenant.clients.len(), tenant.revision() + 1);
    for connection in 0..connections {
        let kinds = (connection..tenant.args.kinds as usize).step_by(connections);
        let watches = Watches {
            tenant: Arc::clone(tenant),
            connection,
            kinds: kinds.map(|kind| (kind, next)).collect(),
        };
        let stream = watches
            .open()
            .await
            .map_err(|status| tenant.refusal(&status))?;
        tasks.spawn(watches.run(stream));
    }
    Ok(())
}

/// Both directions of a watch stream. Dropping it also ends the request stream, which would otherwise keep the connection open.
struct WatchStream {
    responses: Streaming<WatchResponse>,
    _requests: mpsc::Sender<WatchRequest>,
}

impl Watches {
    async fn open(&self) -> Result<WatchStream, Status> {
        let create = |(&(kind, start_revision), watch_id)| {
            let (key, range_end) = self.tenant.range_of_kind(kind);
            let create = WatchCreateRequest {
                key,
                range_end,
                start_revision,
                watch_id,
                prev_kv: true,
                progress_notify: true,
                ..WatchCreateRequest::default()
            };
            let request_union = Some(RequestUnion::CreateRequest(create));
            WatchRequest { request_union }
        };
        let creates: Vec<_> = self.kinds.iter().zip(1..).map(create).collect();
        let (sender, later_requests) = mpsc::channel(1);
        let requests = tokio_stream::iter(creates).chain(ReceiverStream::new(later_requests));
        let client = self.tenant.clients[self.connection].lock().clone();
        let mut request = self.tenant.request(&client, requests);
        // Require a leader, so that a partitioned member ends the stream.
        (request.metadata_mut()).insert("hasleader", MetadataValue::from_static("true"));
        Ok(WatchStream {
            responses: client.watch().watch(request).await?.into_inner(),
            _requests: sender,
        })
    }

    /// Reads the stream. Each time it ends, this counts a failure and opens a new stream.
    async fn run(mut self, stream: WatchStream) {
        let mut opened = Ok(stream);
        loop {
            let ended = match opened {
                Ok(stream) => self.read(stream).await,
                Err(status) => status,
            };
            self.tenant.tally.fail(self.tenant.describe(&ended));
            tokio::time::sleep(RECONNECT_PAUSE).await;
            if let Ok(client) = self.tenant.connect().await {
                *self.tenant.clients[self.connection].lock() = client;
            }
            opened = self.open().await;
        }
    }

    /// Processes responses until the stream ends, and returns the reason.
    async fn read(&mut self, mut stream: WatchStream) -> Status {
        loop {
            let response = match stream.responses.message().await {
                Ok(Some(response)) => response,
                Ok(None) => return Status::unavailable("the watch stream has ended"),
                Err(status) => return status,
            };
            let position = usize::try_from(response.watch_id - 1).ok();
            let Some((_, next)) = position.and_then(|position| self.kinds.get_mut(position)) else {
                return Status::unknown(format!("a watch was refused: {}", response.cancel_reason));
            };
            if response.canceled {
                *next = response.compact_revision.max(*next);
                return Status::unknown(format!(
                    "a watch was cancelled at revision {next}: {}",
                    response.cancel_reason
                ));
            }
            // An empty response is a progress notification.
            if response.events.is_empty() && !response.created {
                *next = (response.header.unwrap_or_default().revision + 1).max(*next);
            }
            for event in &response.events {
                match check_event(&self.tenant, event) {
                    Some(revision) => *next = revision + 1,
                    None => self.tenant.tally.count_wrong_event(),
                }
            }
        }
    }
}

/// Records an event's latency. Returns its revision, or `None` unless it directly follows the previous event of its object.
fn check_event(tenant: &Tenant, event: &Event) -> Option<i64> {
    let kv = event.kv.as_ref()?;
    let last = tenant
        .object_of(&kv.key)?
        .seen
        .swap(kv.mod_revision, Relaxed);
    // A value starts with the scheduled time of its write, in nanoseconds since `time_origin`.
    let scheduled_offset = Duration::from_nanos(u64::from_le_bytes(*kv.value.first_chunk()?));
    tenant
        .tally
        .record("event", tenant.time_origin.checked_add(scheduled_offset)?);
    // The previous value is missing if it was compacted.
    let is_in_sequence = event
        .prev_kv
        .as_ref()
        .is_none_or(|previous| previous.mod_revision == last);
    (is_in_sequence && last < kv.mod_revision).then_some(kv.mod_revision)
}
