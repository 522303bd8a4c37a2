//! A connection to one node's gRPC API. The command line and this crate's procedures make their calls through it.
//!
//! A node can be *enrolled*: it is recorded in the directory, the Raft group that lists a cluster's nodes and groups. An enrolled
//! node forwards calls to the other nodes.
//!
//! The parameter `what` of many methods names the operation in error messages.

use std::future::Future;
use std::time::Duration;

use multiraft_proto::admin::admin_client::AdminClient;
use multiraft_proto::admin::{
    RemoveMemberRequest, RemoveMemberResponse, StatusRequest, StatusResponse,
};
use multiraft_proto::cluster::directory_client::DirectoryClient;
use multiraft_proto::console::console_client::ConsoleClient;
use multiraft_proto::etcdserverpb::AuthenticateRequest;
use multiraft_proto::etcdserverpb::auth_client::AuthClient;
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::lease_client::LeaseClient;
use multiraft_proto::etcdserverpb::watch_client::WatchClient;
use multiraft_proto::node::node_client::NodeClient;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::interceptor::{InterceptedService, Interceptor};
use tonic::transport::{Endpoint, Uri};
use tonic::{Code, Request, Response, Status, Streaming, TimeoutExpired};

use crate::address::has_user;
use crate::cluster::find_replica_via;
use crate::text::escape;
use crate::tls::ClientTls;
use crate::{Error, Failover, GROUP_METADATA, GroupRef, Options, Warning, dial};

/// The maximum size of a response ("answer"). A range without a limit can be large, but a node's own limits are lower than this.
pub const ANSWER_BYTES: usize = 256 << 20;

/// The metadata key that addresses a call of the Node, Admin or Console service to a node by its id. A node that is enrolled in a
/// cluster's directory forwards the call to that node.
pub const NODE_METADATA: &str = "multiraft-node";
/// The metadata key that a node sets when it refuses a call of the Directory service because it is not enrolled.
pub const NOT_ENROLLED: &str = "multiraft-not-enrolled";

/// The default timeout for connecting, and for calls to which a node responds at once.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The default timeout for long-running calls. It exceeds the node's own limit of a minute, so that the node's more specific
/// error arrives first.
const LONG_CALL_TIMEOUT: Duration = Duration::from_secs(70);
/// The interval between HTTP/2 keep-alive pings while a call is in flight.
const PING_PERIOD: Duration = Duration::from_secs(10);
/// The timeout of a keep-alive ping. It is long because the response queues behind all data that is already in flight.
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// A gRPC channel that adds the metadata of `Bearer` to each call.
pub type Channel = InterceptedService<tonic::transport::Channel, Bearer>;

/// An interceptor that adds metadata to each call: the bearer token from `--token`, and the node chosen with [`Client::via`].
#[derive(Clone)]
pub struct Bearer {
    /// The value of the `authorization` header, which identifies the operator to the node.
    token: Option<MetadataValue<Ascii>>,
    /// The id of the node to which the connected node forwards the calls.
    node: Option<u32>,
}

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.token {
            request
                .metadata_mut()
                .insert("authorization", token.clone());
        }
        if let Some(node) = self.node {
            request.metadata_mut().insert(NODE_METADATA, node.into());
        }
        Ok(request)
    }
}

/// A connection to one node.
#[derive(Clone)]
pub struct Client {
    channel: tonic::transport::Channel,
    bearer: Bearer,
    endpoint: String,
    /// The value of `--timeout`, if it was given.
    explicit_timeout: Option<Duration>,
    /// The timeout of each call: the value of `--timeout`, or else a default.
    timeout: Duration,
    /// The etcd auth token from [`Self::log_in`], which identifies the user to a group. It is unrelated to the bearer token.
    etcd_token: Option<MetadataValue<Ascii>>,
}

impl Client {
    /// Connects to the node at `endpoint`.
    pub async fn connect(endpoint: &str, options: &Options) -> Result<Self, Error> {
        if has_user(endpoint) {
            return Err(Error::Usage {
                message: "--endpoint has a user in its URL: write HOST:PORT, and give credentials with their own flags"
                    .to_owned(),
            });
        }
        let usage_error = || Error::Usage {
            message: format!("--endpoint {endpoint}: write HOST:PORT, as in 127.0.0.1:8080"),
        };
        let uri = if endpoint.contains("://") {
            endpoint.to_owned()
        } else {
            let scheme = if options.cacert.is_some() {
                "https"
            } else {
                "http"
            };
            format!("{scheme}://{endpoint}")
        };
        let uri: Uri = uri.parse().map_err(|_| usage_error())?;
        if uri.port().is_none() {
            return Err(usage_error());
        }
        let has_tls = uri.scheme_str() == Some("https");
        let mut target = Endpoint::from(uri);
        if has_tls {
            let identity = options
                .identity
                .as_ref()
                .map(|(certificate, key)| (&**certificate, &**key));
            let tls = ClientTls::open(options.cacert.as_deref(), identity);
            let tls = tls.map_err(|error| Error::Tls(error.into()))?;
            let with_tls = tls.secure(target);
            target = with_tls.map_err(Error::Tls)?;
        }
        let endpoint = endpoint.to_owned();
        let timeout = options.timeout.unwrap_or(RESPONSE_TIMEOUT);
        let target = target
            .connect_timeout(timeout)
            .http2_keep_alive_interval(PING_PERIOD)
            .keep_alive_timeout(PING_TIMEOUT);
        let authorization = options
            .token
            .as_ref()
            .map(|token| format!("Bearer {}", token.trim()).parse());
        let authorization = authorization.transpose().map_err(|_| Error::Usage {
            message: "--token must be one word of plain text".to_owned(),
        })?;
        match dial(&target).await {
            Ok(channel) => Ok(Self {
                channel,
                bearer: Bearer {
                    token: authorization,
                    node: None,
                },
                endpoint,
                explicit_timeout: options.timeout,
                timeout,
                etcd_token: None,
            }),
            Err(source) => Err(Error::Connect { endpoint, source }),
        }
    }

    /// Connects to an address that a node has reported ("named"), such as the address of a peer.
    ///
    /// A configured endpoint is always accepted. Any other address is refused in two cases:
    /// - There is a bearer token, which the receiver could misuse.
    /// - The address is a URL instead of `HOST:PORT`.
    pub async fn connect_named(address: &str, options: &Options) -> Result<Self, Error> {
        if options.endpoints.iter().any(|given| given == address)
            || (options.token.is_none() && !address.contains("://"))
        {
            return Self::connect(address, options).await;
        }
        Err(Error::Refused {
            what: "connect",
            message: format!(
                "a node names {}, and credentials go only to the nodes that you name: add it to --endpoint if it is yours",
                escape(address.as_bytes())
            ),
        })
    }

    /// Connects to the first node that can be reached.
    pub async fn connect_any(options: &Options) -> Result<Self, Error> {
        // `quiet` suppresses the warnings about endpoints that fail.
        Failover::new(&options.quiet()).connect().await
    }

    /// Connects to the first node that has a replica of the group. Returns the client, which has the long timeout of
    /// [`Self::for_work`], and the group's id.
    pub async fn connect_to_replica(
        options: &Options,
        group: &GroupRef,
    ) -> Result<(Self, u32), Error> {
        Failover::new(options).connect_to_replica(group).await
    }

    /// Connects to one specific node. The client has the long timeout of [`Self::for_work`].
    ///
    /// The function first asks each endpoint whether it is the node `id`. It then tries to reach that node through an enrolled
    /// endpoint. Without an id, there must be exactly one endpoint.
    ///
    /// This function never fails over to another node. Otherwise an operator who repeats `multiraft group leave` while the first
    /// node is down would remove a second replica from the group.
    pub async fn connect_to(
        what: &'static str,
        id: Option<u32>,
        options: &Options,
    ) -> Result<Self, Error> {
        let endpoints = &options.endpoints;
        let Some(id) = id else {
            let [endpoint] = endpoints.as_slice() else {
                let count = endpoints.len();
                return Err(Error::Usage {
                    message: format!(
                        "{what} is about one node, and --endpoint names {count}: name that node's alone, \
                         or choose among them with --node ID"
                    ),
                });
            };
            let client = Self::connect(endpoint, options).await?;
            return Ok(client.for_work());
        };
        let mut others = Vec::new();
        for endpoint in endpoints {
            match Self::identify(endpoint, options).await {
                Ok((client, status)) if status.node_id == id => return Ok(client.for_work()),
                Ok((other, _)) => others.push(other),
                Err(failure) => options.warn(Warning::Failed(failure)),
            }
        }
        // No endpoint is the node itself, so the others are asked to forward the call.
        for client in others.iter().map(|other| other.via(id)) {
            match client.status(&[]).await {
                Ok(status) if status.node_id == id => return Ok(client.for_work()),
                // Only an endpoint without a directory is a reason to try the next one. Any other failure ends the search.
                Err(failure) if !failure.is_without_directory() => {
                    options.warn(Warning::Skipped(failure));
                    break;
                }
                // This endpoint is not enrolled, so it cannot forward the call: it has responded with its own status, or has refused.
                Ok(_) | Err(_) => {}
            }
        }
        Err(Error::Refused {
            what,
            message: format!(
                "node {id} does not answer at {}: nothing was done",
                endpoints.join(", ")
            ),
        })
    }

    /// Connects to the node at this endpoint, and returns the client with the node's status.
    pub(crate) async fn identify(
        endpoint: &str,
        options: &Options,
    ) -> Result<(Self, StatusResponse), Error> {
        let client = Self::connect(endpoint, options).await?;
        let status = client.status(&[]).await?;
        Ok((client, status))
    }

    /// Returns a client for another node of the cluster, over the same connection.
    ///
    /// If the connected node is enrolled, it forwards the calls of the Node, Admin and Console services to `node`. Otherwise the
    /// connected node serves those calls itself.
    #[must_use]
    pub fn via(&self, node: u32) -> Self {
        let mut client = self.clone();
        client.bearer.node = Some(node);
        client
    }

    /// Returns the node that was chosen with [`Self::via`].
    pub fn routed_to(&self) -> Option<u32> {
        self.bearer.node
    }

    /// Returns a client for a replica of the group, and the group's id. The replica is on the connected node, or on a node that the
    /// cluster's directory lists for the group.
    pub async fn find_replica(&self, group: &GroupRef) -> Result<(Self, u32), Error> {
        match self.replica_id(group).await {
            Ok(group_id) => Ok((self.clone(), group_id)),
            Err(failure) if matches!(failure.code(), Some(Code::NotFound | Code::Unavailable)) => {
                // `find_replica_via` returns `None` if the group's record is unavailable. The connected node's error is then returned.
                find_replica_via(self, group).await.unwrap_or(Err(failure))
            }
            Err(failure) => Err(failure),
        }
    }

    fn channel(&self) -> Channel {
        InterceptedService::new(self.channel.clone(), self.bearer.clone())
    }

    /// Describes the endpoint for error messages, and the node to which the endpoint forwards the calls, if there is one.
    fn location(&self) -> String {
        match self.bearer.node {
            Some(node) => format!("node {node} behind {}", self.endpoint),
            None => self.endpoint.clone(),
        }
    }

    /// Switches to the long timeout, for calls that may take the node up to a minute. An explicit `--timeout` is kept.
    #[must_use]
    pub fn for_work(mut self) -> Self {
        self.timeout = self.explicit_timeout.unwrap_or(LONG_CALL_TIMEOUT);
        self
    }

    /// Returns the address that this client is connected to.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Returns a stub of the Node service.
    pub fn node(&self) -> NodeClient<Channel> {
        NodeClient::new(self.channel())
    }

    /// Returns a stub of the Admin service.
    pub fn admin(&self) -> AdminClient<Channel> {
        AdminClient::new(self.channel()).max_decoding_message_size(ANSWER_BYTES)
    }

    /// Returns a stub of the Directory service.
    pub fn directory(&self) -> DirectoryClient<Channel> {
        DirectoryClient::new(self.channel()).max_decoding_message_size(ANSWER_BYTES)
    }

    /// Returns a stub of the Console service.
    pub fn console(&self) -> ConsoleClient<Channel> {
        ConsoleClient::new(self.channel())
    }

    /// Returns a stub of etcd's Watch service.
    pub fn watch(&self) -> WatchClient<Channel> {
        WatchClient::new(self.channel()).max_decoding_message_size(ANSWER_BYTES)
    }

    /// Returns a stub of etcd's KV service.
    pub fn kv(&self) -> KvClient<Channel> {
        // The node limits the size of a range response.
        KvClient::new(self.channel()).max_decoding_message_size(usize::MAX)
    }

    /// Returns a stub of etcd's Auth service.
    pub fn auth(&self) -> AuthClient<Channel> {
        AuthClient::new(self.channel())
    }

    /// Returns a stub of etcd's Lease service.
    pub fn lease(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel()).max_decoding_message_size(ANSWER_BYTES)
    }

    /// Wraps a message in a request that carries this client's timeout.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.timeout);
        request
    }

    /// Wraps a message in a request to one group's key-value store.
    pub fn group_request<T>(&self, group: &GroupRef, message: T) -> Request<T> {
        let mut request = self.request(message);
        if !group.is_unspecified() {
            let group = group.to_string().parse().expect("a name is plain text");
            request.metadata_mut().insert(GROUP_METADATA, group);
        }
        self.as_user(request)
    }

    /// Adds the token from [`Self::log_in`] to a request, if there is one.
    pub(crate) fn as_user<T>(&self, mut request: Request<T>) -> Request<T> {
        if let Some(token) = &self.etcd_token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    /// Authenticates as an etcd user of the group. Later requests from [`Self::group_request`] carry that user's token.
    pub async fn log_in(
        &mut self,
        group: &GroupRef,
        (name, password): (String, String),
    ) -> Result<(), Error> {
        let request = self.group_request(group, AuthenticateRequest { name, password });
        let mut auth = self.auth();
        let response = self.answer("authenticate", auth.authenticate(request));
        self.etcd_token = response.await?.token.parse().ok();
        Ok(())
    }

    /// Returns the status of the node and of these groups, or of all its groups if none is given.
    pub async fn status(&self, groups: &[GroupRef]) -> Result<StatusResponse, Error> {
        let mut request = StatusRequest::default();
        for group in groups {
            match group {
                GroupRef::Id(group) => request.group_ids.push(group.0),
                GroupRef::Name(name) => request.names.push(name.clone()),
            }
        }
        let request = self.request(request);
        self.answer("status", self.admin().status(request)).await
    }

    /// Removes a member from a group.
    pub async fn remove_member(
        &self,
        what: &'static str,
        group_id: u32,
        node_id: u32,
    ) -> Result<RemoveMemberResponse, Error> {
        let request = self.request(RemoveMemberRequest { group_id, node_id });
        self.answer(what, self.admin().remove_member(request)).await
    }

    /// Returns the id of a group. A name is resolved by asking the node.
    pub async fn group_id(&self, group: &GroupRef) -> Result<u32, Error> {
        match group {
            GroupRef::Id(group) => Ok(group.0),
            GroupRef::Name(_) => self.replica_id(group).await,
        }
    }

    /// Returns the id of a group. Fails unless the node has a replica of it.
    pub(crate) async fn replica_id(&self, group: &GroupRef) -> Result<u32, Error> {
        let response = self.status(std::slice::from_ref(group)).await?;
        let id = response.groups.first().map(|group| group.group_id);
        id.ok_or_else(|| Error::Refused {
            what: "status",
            message: format!("{} does not say which group {group} is", self.endpoint),
        })
    }

    /// Like [`Self::group_id`], but also resolves the name of a group that the node has left, so that `multiraft group leave` can be
    /// repeated.
    pub async fn group_id_or_left(&self, group: &GroupRef) -> Result<u32, Error> {
        let found = self.group_id(group).await;
        if let Err(Error::Status { status, .. }) = &found
            && let Some(group_id) = left_group_id(status)
        {
            return Ok(group_id);
        }
        found
    }

    /// Waits for the response ("answer") of a call, at most until the timeout.
    pub async fn answer<T>(
        &self,
        what: &'static str,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Error> {
        match tokio::time::timeout(self.timeout, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) if !is_timer_expired(&status) => Err(self.failure(what, status)),
            Ok(Err(_)) | Err(_) => Err(self.timed_out(what)),
        }
    }

    /// Waits for the next message of a stream. The timeout applies to each message.
    pub async fn next<T>(
        &self,
        what: &'static str,
        stream: &mut Streaming<T>,
    ) -> Result<Option<T>, Error> {
        match tokio::time::timeout(self.timeout, stream.message()).await {
            Ok(next) => next.map_err(|status| self.failure(what, status)),
            Err(_) => Err(self.timed_out(what)),
        }
    }

    fn timed_out(&self, what: &'static str) -> Error {
        let (endpoint, timeout) = (self.location(), self.timeout);
        Error::Timeout {
            what,
            endpoint,
            timeout,
        }
    }

    /// Wraps an error status from this node in an [`Error`].
    pub fn failure(&self, what: &'static str, status: Status) -> Error {
        Error::Status {
            what,
            endpoint: self.location(),
            status: Box::new(status),
        }
    }
}

/// Returns the group id in an error's metadata. A node attaches that id if a request names a group that the node has left.
fn left_group_id(refusal: &Status) -> Option<u32> {
    let id = refusal.metadata().get(GROUP_METADATA)?;
    id.to_str().ok()?.parse().ok()
}

/// Whether tonic's own timeout has ended the call, in this client or at the node. That timeout applies in addition to the one in
/// [`Client::answer`].
///
/// A closed connection cancels its calls with the same code, for example when the node refuses the client's certificate.
/// `Error::source` cannot distinguish the two cases, because a status that the node has sent has no source.
fn is_timer_expired(status: &Status) -> bool {
    status.code() == Code::Cancelled && status.message() == TimeoutExpired(()).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_expired_deadline_is_a_timeout_but_a_cancellation_is_not() {
        // The listener's backlog completes the connection, and no call is sent.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let address = listener.local_addr().expect("it is bound").to_string();
        let client = Client::connect(&address, &Options::default()).await;
        let client = client.expect("the port listens");
        for (status, code) in [
            (Status::from_error(Box::new(TimeoutExpired(()))), None),
            (
                Status::cancelled("operation was canceled"),
                Some(Code::Cancelled),
            ),
        ] {
            let response = client.answer::<()>("get", async { Err(status) }).await;
            let failure = response.expect_err("the call has failed");
            assert_eq!(failure.code(), code, "{failure}");
            assert!(failure.is_node_specific(), "{failure}");
        }
    }
}
