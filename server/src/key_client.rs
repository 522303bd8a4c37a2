//! Connects the `multiraft kv` commands to a group: selects the group, authenticates, and fails over between endpoints.
//!
//! A node can select the group from the host name that the client has dialled: `orders.localhost` selects the group `orders`. A
//! failover to another endpoint must therefore not send a write to a different group.
//!
//! Invariants:
//! - Without `--group`, the request names no group. The node then selects the group from the client's certificate or from the
//!   host name, or uses its default group.
//! - A write goes to a second endpoint only if the first one has stated that it did not accept the write.
//! - Without `--group`, a write does not fail over between two kinds of host: one that can select a group, such as
//!   `orders.localhost`, and one that cannot, such as an IP address.

use std::net::IpAddr;

use bytes::Bytes;
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::{RangeRequest, RangeResponse};
use multiraft_server_client::etcd_error::EtcdError;
use multiraft_server_client::refusal::missing_group;
use multiraft_server_client::{Channel, Client, Error, Failover, GroupRef, Options};
use multiraft_server_service::config::GROUP_DOMAIN;
use multiraft_server_service::error::ELSEWHERE;
use multiraft_server_service::groups::route::Routes;
use tonic::transport::Uri;
use tonic::{Request, Response, Status};

/// A connection to one group, through one endpoint at a time.
pub(crate) struct KeyClient<'a> {
    /// The connection to the current endpoint.
    pub client: Client,
    /// Tracks which endpoints have been tried, and which remain.
    failover: Failover,
    group: GroupRef,
    /// The etcd user's name and password.
    user: Option<&'a (String, String)>,
}

impl<'a> KeyClient<'a> {
    /// Connects and authenticates.
    pub async fn connect(
        group: &GroupRef,
        user: Option<&'a (String, String)>,
        options: &Options,
    ) -> Result<Self, Error> {
        if group.is_unspecified() {
            check_endpoints_agree(&options.endpoints)?;
        }
        let mut failover = Failover::new(options);
        let mut key_client = Self {
            client: failover.connect().await?,
            failover,
            group: group.clone(),
            user,
        };
        if let Err(failure) = key_client.log_in().await {
            key_client.fail_over(failure).await?;
        }
        Ok(key_client)
    }

    /// Wraps a message in a request that is addressed to the group.
    pub fn request<T>(&self, message: T) -> Request<T> {
        self.client.group_request(&self.group, message)
    }

    /// Reads a range from the first endpoint that serves it. `what` names the operation in error messages.
    pub async fn read(
        &mut self,
        what: &'static str,
        range: RangeRequest,
    ) -> Result<RangeResponse, Error> {
        loop {
            match self.read_at_current_endpoint(what, range.clone()).await {
                Ok(response) => return Ok(response),
                Err(failure) => self.fail_over(failure).await?,
            }
        }
    }

    /// Sends a write with `call`. The write takes effect at most once. `what` names the operation in error messages.
    pub async fn write<M: Clone, T>(
        &mut self,
        what: &'static str,
        message: M,
        call: impl AsyncFn(&mut KvClient<Channel>, Request<M>) -> Result<Response<T>, Status>,
    ) -> Result<T, Error> {
        loop {
            self.find_serving_endpoint(what).await?;
            self.check_failover_keeps_group()?;
            let (mut kv, request) = (self.client.kv(), self.request(message.clone()));
            // `Client::answer` waits for the response, at most until the timeout.
            match self.client.answer(what, call(&mut kv, request)).await {
                Err(failure) if was_not_accepted(&failure) => self.fail_over(failure).await?,
                outcome => return outcome,
            }
        }
    }

    /// Fails after a failover if the current endpoint may select another group than the first endpoint.
    ///
    /// The client cannot be sure, because only the nodes know their `--group-domain`: the domain below which names select groups.
    fn check_failover_keeps_group(&self) -> Result<(), Error> {
        match self.failover.tried() {
            [first, .., current]
                if self.group.is_unspecified()
                    && may_name_group(first) != may_name_group(current) =>
            {
                Err(Error::Usage {
                    message: format!(
                        "{first} is unavailable, and {current} may select another group: nothing was written; give --group"
                    ),
                })
            }
            _ => Ok(()),
        }
    }

    /// Fails over until the current endpoint serves a linearizable read. The last endpoint is used without that test.
    ///
    /// A write that times out cannot be retried safely, so this read comes first, to skip nodes that hang or lack a quorum.
    pub async fn find_serving_endpoint(&mut self, what: &'static str) -> Result<(), Error> {
        while self.failover.has_more() {
            match self
                .read_at_current_endpoint(what, revision_request())
                .await
            {
                Err(failure) if failure.is_node_specific() => self.fail_over(failure).await?,
                // Other errors are ignored: a user may have permission for the write, but not for this read.
                Ok(_) | Err(_) => break,
            }
        }
        Ok(())
    }

    async fn read_at_current_endpoint(
        &self,
        what: &'static str,
        range: RangeRequest,
    ) -> Result<RangeResponse, Error> {
        let (mut kv, request) = (self.client.kv(), self.request(range));
        self.client.answer(what, kv.range(request)).await
    }

    async fn log_in(&mut self) -> Result<(), Error> {
        match self.user {
            Some(user) => self.client.log_in(&self.group, user.clone()).await,
            None => Ok(()),
        }
    }

    /// Connects and logs in to the next endpoint after `failure`. Fails if the error rules out a retry, or no endpoint remains.
    async fn fail_over(&mut self, mut failure: Error) -> Result<(), Error> {
        loop {
            // A response that the node lacks the group `orders` proves that the host name has selected that group. Later requests
            // then name it explicitly, because the next endpoint may be an IP address, which would select the default group.
            if self.group.is_unspecified()
                && let Some(group) = group_reported_missing(&failure)
            {
                self.group = group;
            }
            self.failover.skip(failure)?;
            self.client = self.failover.connect().await?;
            match self.log_in().await {
                Ok(()) => return Ok(()),
                Err(next) => failure = next,
            }
        }
    }
}

/// Returns the cheapest linearizable read. Its response header has the group's current revision.
pub(crate) fn revision_request() -> RangeRequest {
    RangeRequest {
        key: Bytes::from_static(b"\0"),
        count_only: true,
        ..RangeRequest::default()
    }
}

/// Whether the failure guarantees that the write was not appended to any Raft log, so that a retry cannot apply it twice.
fn was_not_accepted(failure: &Error) -> bool {
    let Error::Status { status, .. } = failure else {
        return false;
    };
    let is_refusal = matches!(
        EtcdError::of(status),
        Some(EtcdError::Busy | EtcdError::NoSpace | EtcdError::NoLeader)
    );
    // A node sets the metadata key `ELSEWHERE` if the call had no effect, and another node can serve it.
    is_refusal || status.metadata().contains_key(ELSEWHERE)
}

/// Fails if the endpoints are known to select different groups. This check runs before any connection is opened.
fn check_endpoints_agree(endpoints: &[String]) -> Result<(), Error> {
    // Each item is an endpoint and its group, or `None` for the default group. Host names outside the default group domain
    // are skipped, because the client cannot know which group they select.
    let mut endpoint_groups = endpoints.iter().filter_map(|endpoint| {
        if !may_name_group(endpoint) {
            return Some((endpoint, None));
        }
        let group = group_in_domain(&host(endpoint)?, GROUP_DOMAIN)?;
        Some((endpoint, Some(group)))
    });
    let Some((first, group)) = endpoint_groups.next() else {
        return Ok(());
    };
    match endpoint_groups.find(|(_, other)| *other != group) {
        Some((other, _)) => Err(Error::Usage {
            message: format!(
                "the endpoints {first} and {other} select different groups: use one group's host names, or give --group"
            ),
        }),
        None => Ok(()),
    }
}

/// Whether an endpoint's host name can select a group, as `orders.localhost` does. Such a name has a dot, and is not an IP address.
fn may_name_group(endpoint: &str) -> bool {
    host(endpoint).is_some_and(|host| {
        host.contains('.') && host.trim_matches(['[', ']']).parse::<IpAddr>().is_err()
    })
}

/// Returns the group that the endpoint's host name selects, if the node has responded that it lacks that group.
fn group_reported_missing(failure: &Error) -> Option<GroupRef> {
    let Error::Status {
        endpoint, status, ..
    } = failure
    else {
        return None;
    };
    let host = host(endpoint)?;
    // The node's group domain is unknown, so everything after the first label is taken as that domain.
    let (_, domain) = host.split_once('.')?;
    let group = group_in_domain(&host, domain)?;
    missing_group(status).filter(|missing| *missing == group)
}

/// Returns the group that a host name selects on a node whose `--group-domain` is `domain`.
fn group_in_domain(host: &str, domain: &str) -> Option<GroupRef> {
    // `Routes` holds a node's rules for selecting a group. `own` is the node's own host name, which the client does not know.
    let routes = Routes {
        domains: vec![domain.to_owned()],
        own: String::new(),
    };
    routes.in_host(host).ok().flatten()
}

fn host(endpoint: &str) -> Option<String> {
    let uri: Uri = endpoint.trim().parse().ok()?;
    Some(uri.host()?.trim_end_matches('.').to_owned())
}
