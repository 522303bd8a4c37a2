//! A client for the live etcd from which a group is imported. It uses etcd's own API, and fails over between the members.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use multiraft_proto::etcdserverpb::auth_client::AuthClient;
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::lease_client::LeaseClient;
use multiraft_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use multiraft_proto::etcdserverpb::watch_client::WatchClient;
use multiraft_proto::etcdserverpb::watch_request::RequestUnion;
use multiraft_proto::etcdserverpb::{
    AuthStatusRequest, AuthenticateRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, RangeRequest, ResponseHeader, SnapshotRequest, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status, Streaming};

use super::{Parts, data_part, refused};
use crate::address::has_user;
use crate::etcd_error::EtcdError;
use crate::tls::ClientTls;
use crate::{Error, dial};

/// The timeout for connecting, and for calls to which a member responds at once.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between keep-alive pings. etcd accepts at most one in 5 s.
const PING_PERIOD: Duration = Duration::from_secs(10);
/// As both the key and the end of a range, this selects all keys.
const ALL_KEYS: &[u8] = b"\0";

/// A shared round-robin counter that selects the member for the next connection. It advances after each failure, because a member
/// that accepts connections may still fail to respond.
#[derive(Clone, Default)]
struct Rotation(Arc<AtomicUsize>);

impl Rotation {
    fn position(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Moves on to the next member, after the member at `position` has failed.
    fn advance(&self, position: usize) {
        let next = position.wrapping_add(1);
        let order = Ordering::Relaxed;
        // An error means that another connection to that member has already advanced the counter.
        self.0.compare_exchange(position, next, order, order).ok();
    }
}

/// A live etcd.
#[derive(Clone)]
pub struct Source {
    /// Each member's endpoint, and its URL as the operator has given it.
    members: Vec<(Endpoint, String)>,
    rotation: Rotation,
    /// The name and password with which each connection logs in.
    user: Option<(String, String)>,
}

impl Source {
    /// Prepares a client for the etcd at these client URLs. It does not connect yet. `identity` has the files with the client's
    /// certificate and key, and `user` has a name and a password.
    pub fn new(
        urls: &[String],
        cacert: Option<&Path>,
        identity: Option<(&Path, &Path)>,
        user: Option<(String, String)>,
    ) -> Result<Self, Error> {
        let usage = |message: String| Error::Usage { message };
        let tls = ClientTls::open(cacert, identity);
        let tls = tls.map_err(|error| usage(format!("for --from: {error}")))?;
        let tls = tls.or_native_roots();
        let mut members = Vec::new();
        for name in urls {
            if has_user(name) {
                let message = "--from has a user in its URL: give it with --from-user";
                return Err(usage(message.to_owned()));
            }
            let url = if name.contains("://") {
                name.clone()
            } else {
                format!("http://{name}")
            };
            let member = Endpoint::from_shared(url.clone());
            let mut member = member.map_err(|error| usage(format!("--from {name}: {error}")))?;
            if url.starts_with("https:") {
                let secured = tls.secure(member);
                member = secured.map_err(|error| usage(format!("--from {name}: {error}")))?;
            }
            let member = member
                .connect_timeout(CALL_TIMEOUT)
                .http2_keep_alive_interval(PING_PERIOD)
                .keep_alive_timeout(CALL_TIMEOUT)
                .keep_alive_while_idle(true);
            members.push((member, name.clone()));
        }
        Ok(Self {
            members,
            rotation: Rotation::default(),
            user,
        })
    }

    /// Connects to a member that can be reached.
    pub(super) async fn connect(&self) -> Result<Link, Error> {
        let mut last_failure = refused("--from is empty".to_owned());
        for _ in &self.members {
            match self.connect_next().await {
                Ok(link) => return Ok(link),
                Err(failure) => last_failure = failure,
            }
        }
        Err(last_failure)
    }

    /// Connects to a member that passes a linearizable read. A member that is behind or partitioned would return a stale snapshot
    /// and stale leases without any error.
    pub(super) async fn connect_current(&self) -> Result<Link, Error> {
        let mut last_failure = refused("--from is empty".to_owned());
        for _ in &self.members {
            let link = self.connect().await?;
            match link.revision().await {
                Ok(_) => return Ok(link),
                Err(failure) => last_failure = failure,
            }
        }
        Err(last_failure)
    }

    /// Connects and logs in to the member that the round-robin counter selects.
    async fn connect_next(&self) -> Result<Link, Error> {
        let position = self.rotation.position();
        let (member, name) = &self.members[position % self.members.len()];
        match dial(member).await {
            Ok(channel) => {
                let link = Link {
                    channel,
                    member: name.clone(),
                    rotation: self.rotation.clone(),
                    position,
                    token: None,
                };
                link.log_in(self.user.as_ref()).await
            }
            Err(source) => {
                self.rotation.advance(position);
                let endpoint = name.clone();
                Err(refused(Error::Connect { endpoint, source }.to_string()))
            }
        }
    }

    /// Streams a snapshot of the etcd into `sender`.
    pub async fn send_snapshot(&self, sender: Parts) -> Result<(), Error> {
        let link = self.connect_current().await?;
        let mut maintenance =
            MaintenanceClient::new(link.channel.clone()).max_decoding_message_size(usize::MAX);
        let request = link.request(SnapshotRequest {});
        let mut parts = link.message_or_fail_over(maintenance.snapshot(request).await)?;
        while let Some(part) = parts.next().await {
            let part = part.map_err(|status| link.fail_over(&status))?;
            if sender.send(data_part(part.blob.to_vec())).await.is_err() {
                break;
            }
        }
        Ok(())
    }
}

/// A connection to one member of the etcd.
pub(super) struct Link {
    channel: Channel,
    /// The member's URL, for error messages.
    member: String,
    rotation: Rotation,
    /// The value of `rotation` when this member was selected.
    position: usize,
    token: Option<MetadataValue<Ascii>>,
}

impl Link {
    async fn log_in(mut self, user: Option<&(String, String)>) -> Result<Self, Error> {
        if let Some((name, password)) = user {
            let request = self.request_with_timeout(AuthenticateRequest {
                name: name.clone(),
                password: password.clone(),
            });
            let mut auth = AuthClient::new(self.channel.clone());
            let response = self.message_or_fail_over(auth.authenticate(request).await)?;
            self.token = response.token.parse().ok();
        }
        Ok(self)
    }

    /// Wraps a message in a request that carries the user's auth token.
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    /// Like [`Self::fail_over_with`], with the message of a failed call as the reason.
    pub(super) fn fail_over(&self, status: &Status) -> Error {
        self.fail_over_with(status.message())
    }

    /// Returns the message of a response, or passes its error status to [`Self::fail_over`].
    fn message_or_fail_over<T>(&self, response: Result<Response<T>, Status>) -> Result<T, Error> {
        let response = response.map_err(|status| self.fail_over(&status))?;
        Ok(response.into_inner())
    }

    /// Makes the next connection go to another member, and returns an error with this reason.
    pub(super) fn fail_over_with(&self, why: &str) -> Error {
        self.rotation.advance(self.position);
        refused(format!("the etcd at {}: {why}", self.member))
    }

    fn request_with_timeout<T>(&self, message: T) -> Request<T> {
        let mut request = self.request(message);
        request.set_timeout(CALL_TIMEOUT);
        request
    }

    /// Returns the etcd's newest revision, by a linearizable read.
    pub(super) async fn revision(&self) -> Result<i64, Error> {
        let header = self.header_at(0).await;
        let header = header.map_err(|status| self.fail_over(&status))?;
        Ok(header.map_or(0, |header| header.revision))
    }

    /// Reads only the response header at this revision, where 0 means the newest.
    async fn header_at(&self, revision: i64) -> Result<Option<ResponseHeader>, Status> {
        let request = self.request_with_timeout(RangeRequest {
            key: Bytes::from_static(ALL_KEYS),
            revision,
            count_only: true,
            ..RangeRequest::default()
        });
        let response = KvClient::new(self.channel.clone()).range(request).await?;
        Ok(response.into_inner().header)
    }

    /// Returns the auth revision, which rises with each change of users and roles.
    pub(super) async fn auth_revision(&self) -> Result<u64, Error> {
        let request = self.request_with_timeout(AuthStatusRequest {});
        let mut auth = AuthClient::new(self.channel.clone());
        let response = self.message_or_fail_over(auth.auth_status(request).await)?;
        Ok(response.auth_revision)
    }

    /// Returns the ids of all leases that this member knows. The link should come from [`Source::connect_current`].
    pub(super) async fn leases(&self) -> Result<Vec<i64>, Error> {
        let request = self.request_with_timeout(LeaseLeasesRequest {});
        let mut lease = LeaseClient::new(self.channel.clone());
        let response = self.message_or_fail_over(lease.lease_leases(request).await)?;
        Ok(response.leases.into_iter().map(|lease| lease.id).collect())
    }

    /// Returns a lease's granted TTL in seconds, or `None` if the lease no longer exists.
    pub(super) async fn lease_seconds(&self, id: i64) -> Result<Option<i64>, Error> {
        let request = self.request_with_timeout(LeaseTimeToLiveRequest { id, keys: false });
        let mut lease = LeaseClient::new(self.channel.clone());
        let response = self.message_or_fail_over(lease.lease_time_to_live(request).await)?;
        Ok(granted_seconds(&response))
    }

    /// Watches all keys from a revision on.
    pub(super) async fn watch(&self, start_revision: i64) -> Result<WatchStream, Error> {
        let create = WatchCreateRequest {
            key: Bytes::from_static(ALL_KEYS),
            range_end: Bytes::from_static(ALL_KEYS),
            start_revision,
            ..WatchCreateRequest::default()
        };
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let (sender, later_requests) = mpsc::channel(1);
        let requests = tokio_stream::once(create).chain(ReceiverStream::new(later_requests));
        let mut request = self.request(requests);
        // Require a leader. A partitioned member would otherwise send neither events nor an error.
        let metadata = request.metadata_mut();
        metadata.insert("hasleader", MetadataValue::from_static("true"));
        let mut client =
            WatchClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        Ok(WatchStream {
            responses: self.message_or_fail_over(client.watch(request).await)?,
            _requests: sender,
        })
    }

    /// Returns the etcd's compacted revision if it has risen above `known`, the last value that the caller has seen.
    ///
    /// etcd reports its compacted revision when it cancels a watch that starts before that revision, so this method watches from
    /// revision 1. On an etcd that was never compacted, that watch would read the whole history, and block writes meanwhile. A cheap
    /// read at `known` therefore comes first. It fails as compacted only if there is a new compaction.
    pub(super) async fn compacted(&self, known: i64) -> Result<Option<i64>, Error> {
        match self.header_at(known.max(1)).await {
            Ok(_) => return Ok(None),
            // The etcd has a newer compaction, whose revision the watch below finds.
            Err(status) if EtcdError::Compacted.matches(&status) => {}
            Err(status) => return Err(self.fail_over(&status)),
        }
        let mut stream = self.watch(1).await?;
        let lookup = tokio::time::timeout(CALL_TIMEOUT, async {
            loop {
                match stream.next().await {
                    // This response only confirms the watch. The next one reports the compaction.
                    Ok(response) if response.created && !response.canceled => {}
                    Ok(response) => return Ok(Some(response.compact_revision)),
                    Err(status) => return Err(self.fail_over(&status)),
                }
            }
        });
        lookup.await.unwrap_or(Ok(None))
    }
}

/// Returns a lease's granted TTL in seconds, or `None` if the lease does not exist. The remaining TTL cannot show existence: it
/// is 0 in the last second, and negative if the etcd is late in expiring the lease.
fn granted_seconds(lease: &LeaseTimeToLiveResponse) -> Option<i64> {
    (lease.granted_ttl > 0).then_some(lease.granted_ttl)
}

/// The response stream of an open watch.
pub(super) struct WatchStream {
    responses: Streaming<WatchResponse>,
    /// Keeps the watch's request stream open. Dropping this sender ends that stream, so that the call can close.
    _requests: mpsc::Sender<WatchRequest>,
}

impl WatchStream {
    /// Returns the next response. A revision is never split between two responses.
    pub(super) async fn next(&mut self) -> Result<WatchResponse, Status> {
        let next = self.responses.message().await?;
        next.ok_or_else(|| Status::unavailable("it has ended the watch"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_exists_while_its_granted_ttl_is_positive() {
        for (ttl, granted_ttl, want) in [
            (3, 5, Some(5)),
            (0, 5, Some(5)),  // in its last second
            (-2, 5, Some(5)), // its expiry is overdue
            (-1, 0, None),
        ] {
            let lease = LeaseTimeToLiveResponse {
                ttl,
                granted_ttl,
                ..LeaseTimeToLiveResponse::default()
            };
            assert_eq!(granted_seconds(&lease), want, "{ttl} of {granted_ttl}");
        }
    }
}
