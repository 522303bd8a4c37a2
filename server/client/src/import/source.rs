//! A live etcd that a group takes over from, through its own API.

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
use crate::etcd_error::EtcdError;
use crate::tls::ClientTls;
use crate::{Error, dial};

/// How long a member may take to answer what it answers at once.
const PATIENCE: Duration = Duration::from_secs(5);
/// An etcd takes pings no more often than each 5 s.
const PING_PERIOD: Duration = Duration::from_secs(10);
/// All keys, as first and last key of a range.
const ALL: &[u8] = b"\0";

/// Whose turn among the members it is. A member that accepts connections may still answer nothing: after each failure it is
/// the next one's.
#[derive(Clone, Default)]
struct Turn(Arc<AtomicUsize>);

impl Turn {
    fn now(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// The member whose turn it was has failed.
    fn end(&self, turn: usize) {
        let next = turn.wrapping_add(1);
        let order = Ordering::Relaxed;
        // An error: another connection has failed there too, and has said so.
        self.0.compare_exchange(turn, next, order, order).ok();
    }
}

/// A live etcd.
#[derive(Clone)]
pub struct Source {
    /// Its members, and how they are called.
    members: Vec<(Endpoint, String)>,
    turn: Turn,
    user: Option<(String, String)>,
}

impl Source {
    /// The etcd at these client URLs. No connection is made yet.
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
                .connect_timeout(PATIENCE)
                .http2_keep_alive_interval(PING_PERIOD)
                .keep_alive_timeout(PATIENCE)
                .keep_alive_while_idle(true);
            members.push((member, name.clone()));
        }
        Ok(Self {
            members,
            turn: Turn::default(),
            user,
        })
    }

    /// Connects to a member that can be reached.
    pub(super) async fn connect(&self) -> Result<Link, Error> {
        let mut last = refused("--from is empty".to_owned());
        for _ in &self.members {
            match self.connect_next().await {
                Ok(link) => return Ok(link),
                Err(failure) => last = failure,
            }
        }
        Err(last)
    }

    /// Connects to a member that has all that was acknowledged before. One that is behind, or cut off from the others, gives
    /// an old snapshot and old leases without a word.
    pub(super) async fn connect_current(&self) -> Result<Link, Error> {
        let mut last = refused("--from is empty".to_owned());
        for _ in &self.members {
            let link = self.connect().await?;
            match link.revision().await {
                Ok(_) => return Ok(link),
                Err(failure) => last = failure,
            }
        }
        Err(last)
    }

    async fn connect_next(&self) -> Result<Link, Error> {
        let turn = self.turn.now();
        let (member, name) = &self.members[turn % self.members.len()];
        match dial(member).await {
            Ok(channel) => {
                let link = Link {
                    channel,
                    member: name.clone(),
                    turn: (self.turn.clone(), turn),
                    token: None,
                };
                link.log_in(self.user.as_ref()).await
            }
            Err(source) => {
                self.turn.end(turn);
                let endpoint = name.clone();
                Err(refused(Error::Connect { endpoint, source }.to_string()))
            }
        }
    }

    /// Sends a snapshot of it on.
    pub async fn send_snapshot(&self, to: Parts) -> Result<(), Error> {
        let link = self.connect_current().await?;
        let mut maintenance =
            MaintenanceClient::new(link.channel.clone()).max_decoding_message_size(usize::MAX);
        let request = link.request(SnapshotRequest {});
        let mut parts = link.message(maintenance.snapshot(request).await)?;
        while let Some(part) = parts.next().await {
            let part = part.map_err(|status| link.failure(&status))?;
            if to.send(data_part(part.blob.to_vec())).await.is_err() {
                break;
            }
        }
        Ok(())
    }
}

/// A connection to one of its members.
pub(super) struct Link {
    channel: Channel,
    member: String,
    /// Whose turn it was.
    turn: (Turn, usize),
    token: Option<MetadataValue<Ascii>>,
}

impl Link {
    async fn log_in(mut self, user: Option<&(String, String)>) -> Result<Self, Error> {
        if let Some((name, password)) = user {
            let request = self.quick(AuthenticateRequest {
                name: name.clone(),
                password: password.clone(),
            });
            let mut auth = AuthClient::new(self.channel.clone());
            let answer = self.message(auth.authenticate(request).await)?;
            self.token = answer.token.parse().ok();
        }
        Ok(self)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    pub(super) fn failure(&self, status: &Status) -> Error {
        self.refusal(status.message())
    }

    fn message<T>(&self, answer: Result<Response<T>, Status>) -> Result<T, Error> {
        let answer = answer.map_err(|status| self.failure(&status))?;
        Ok(answer.into_inner())
    }

    /// What the member said, if not by a status. The next connection is to another member.
    pub(super) fn refusal(&self, why: &str) -> Error {
        let (all, turn) = &self.turn;
        all.end(*turn);
        refused(format!("the etcd at {}: {why}", self.member))
    }

    fn quick<T>(&self, message: T) -> Request<T> {
        let mut request = self.request(message);
        request.set_timeout(PATIENCE);
        request
    }

    /// Its newest revision, with all that was acknowledged before.
    pub(super) async fn revision(&self) -> Result<i64, Error> {
        let header = self.look_at(0).await;
        let header = header.map_err(|status| self.failure(&status))?;
        Ok(header.map_or(0, |header| header.revision))
    }

    /// Asks for no key at this revision; 0 is the newest.
    async fn look_at(&self, revision: i64) -> Result<Option<ResponseHeader>, Status> {
        let request = self.quick(RangeRequest {
            key: Bytes::from_static(ALL),
            revision,
            count_only: true,
            ..RangeRequest::default()
        });
        let answer = KvClient::new(self.channel.clone()).range(request).await?;
        Ok(answer.into_inner().header)
    }

    /// Rises with each change of users and roles.
    pub(super) async fn auth_revision(&self) -> Result<u64, Error> {
        let request = self.quick(AuthStatusRequest {});
        let mut auth = AuthClient::new(self.channel.clone());
        let answer = self.message(auth.auth_status(request).await)?;
        Ok(answer.auth_revision)
    }

    /// The ids of all leases that this member knows: ask [`Source::connect_current`] for it.
    pub(super) async fn leases(&self) -> Result<Vec<i64>, Error> {
        let request = self.quick(LeaseLeasesRequest {});
        let mut lease = LeaseClient::new(self.channel.clone());
        let answer = self.message(lease.lease_leases(request).await)?;
        Ok(answer.leases.into_iter().map(|lease| lease.id).collect())
    }

    /// For how many seconds a lease is granted; `None`: there is no such one any more.
    pub(super) async fn lease_seconds(&self, id: i64) -> Result<Option<i64>, Error> {
        let request = self.quick(LeaseTimeToLiveRequest { id, keys: false });
        let mut lease = LeaseClient::new(self.channel.clone());
        let answer = self.message(lease.lease_time_to_live(request).await)?;
        Ok(granted_seconds(&answer))
    }

    /// All changes from a revision on.
    pub(super) async fn watch(&self, start_revision: i64) -> Result<Watched, Error> {
        let create = WatchCreateRequest {
            key: Bytes::from_static(ALL),
            range_end: Bytes::from_static(ALL),
            start_revision,
            ..WatchCreateRequest::default()
        };
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let (sender, further) = mpsc::channel(1);
        let requests = tokio_stream::once(create).chain(ReceiverStream::new(further));
        let mut request = self.request(requests);
        // A member that is cut off from the others would tell nothing, and not say so.
        let metadata = request.metadata_mut();
        metadata.insert("hasleader", MetadataValue::from_static("true"));
        let mut client =
            WatchClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        Ok(Watched {
            responses: self.message(client.watch(request).await)?,
            _requests: sender,
        })
    }

    /// The revision at which its history begins, if that is after `known`.
    ///
    /// A watch from 1 on tells it. Of an etcd that has forgotten nothing such a watch would ask for the whole history, and
    /// the etcd takes no write while it reads that: so it is asked first whether it has forgotten anything new.
    pub(super) async fn compacted(&self, known: i64) -> Result<Option<i64>, Error> {
        match self.look_at(known.max(1)).await {
            Ok(_) => return Ok(None),
            Err(status) if EtcdError::Compacted.matches(&status) => {}
            Err(status) => return Err(self.failure(&status)),
        }
        let mut watched = self.watch(1).await?;
        let asked = tokio::time::timeout(PATIENCE, async {
            loop {
                match watched.next().await {
                    Ok(response) if response.created && !response.canceled => {}
                    Ok(response) => return Ok(Some(response.compact_revision)),
                    Err(status) => return Err(self.failure(&status)),
                }
            }
        });
        asked.await.unwrap_or(Ok(None))
    }
}

/// For how many seconds a lease was granted; `None`: there is no such one. The time that is left tells less: it is 0 for the
/// last second, and negative where the etcd is late in ending it.
fn granted_seconds(lease: &LeaseTimeToLiveResponse) -> Option<i64> {
    (lease.granted_ttl > 0).then_some(lease.granted_ttl)
}

/// What a watch says.
pub(super) struct Watched {
    responses: Streaming<WatchResponse>,
    /// Its drop ends the request stream, which would otherwise keep the call open.
    _requests: mpsc::Sender<WatchRequest>,
}

impl Watched {
    /// The next response; it has all changes of each of its revisions.
    pub(super) async fn next(&mut self) -> Result<WatchResponse, Status> {
        let next = self.responses.message().await?;
        next.ok_or_else(|| Status::unavailable("it has ended the watch"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_is_there_until_the_etcd_has_ended_it() {
        for (ttl, granted_ttl, want) in [
            (3, 5, Some(5)),
            (0, 5, Some(5)),  // in its last second
            (-2, 5, Some(5)), // after it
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
