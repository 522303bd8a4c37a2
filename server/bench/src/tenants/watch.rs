//! Runs the watches of one tenant (a simulated Kubernetes control plane) of `multiraft bench tenants`, and checks the order of their
//! events. Each of the tenant's connections has one watch stream.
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
use crate::Error;

const RECONNECT_PAUSE: Duration = Duration::from_millis(200);

/// The watches of one connection. A watch's id is its position in `kinds`, plus one.
struct Watches {
    tenant: Arc<Tenant>,
    /// The connection's index in `tenant.clients`.
    connection: usize,
    /// Each watched kind of object, and the revision from which its watch resumes.
    kinds: Vec<(usize, i64)>,
}

/// Opens all watch streams of a tenant, and spawns a task in `tasks` to read each stream.
pub(super) async fn start(tenant: &Arc<Tenant>, tasks: &mut JoinSet<()>) -> Result<(), Error> {
    let (connections, start_revision) = (tenant.clients.len(), tenant.revision() + 1);
    for connection in 0..connections {
        let kinds = (connection..tenant.args.kinds as usize).step_by(connections);
        let watches = Watches {
            tenant: Arc::clone(tenant),
            connection,
            kinds: kinds.map(|kind| (kind, start_revision)).collect(),
        };
        let stream = watches
            .open()
            .await
            .map_err(|status| tenant.bench_error(&status))?;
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
    /// Opens a watch stream, and creates one watch on it for each kind.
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

    /// Reads the stream. Each time the stream ends, this method counts a failure and opens a new stream.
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
            let Some((_, resume_at)) = position.and_then(|position| self.kinds.get_mut(position))
            else {
                return Status::unknown(format!("a watch was refused: {}", response.cancel_reason));
            };
            if response.canceled {
                // If the history was compacted, the watch resumes at the oldest revision that remains.
                *resume_at = response.compact_revision.max(*resume_at);
                return Status::unknown(format!(
                    "a watch was cancelled at revision {resume_at}: {}",
                    response.cancel_reason
                ));
            }
            // An empty response is a progress notification.
            if response.events.is_empty() && !response.created {
                *resume_at = (response.header.unwrap_or_default().revision + 1).max(*resume_at);
            }
            for event in &response.events {
                match check_event(&self.tenant, event) {
                    Some(revision) => *resume_at = revision + 1,
                    None => self.tenant.tally.count_wrong_event(),
                }
            }
        }
    }
}

/// Records an event's latency. Returns the event's revision if the event directly follows the previous event of its object.
/// Returns `None` for any other event.
fn check_event(tenant: &Tenant, event: &Event) -> Option<i64> {
    let kv = event.kv.as_ref()?;
    let last_seen = tenant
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
        .is_none_or(|previous| previous.mod_revision == last_seen);
    (is_in_sequence && last_seen < kv.mod_revision).then_some(kv.mod_revision)
}
