//! Enrols a node that was started with `--join`. This file has both the requests of that node and the responses to them.
//!
//! The directory is the Raft group that records all nodes and groups. To enrol, a node sends its id and its incarnation (the
//! identity of its disk) to the nodes in `--join`. The directory then binds that id to that incarnation permanently.
//!
//! A machine that gets a new disk therefore needs a new node id. To automate that, the operator can give the machine a fixed
//! number, called its seat. The machine then asks the cluster for an unused id that belongs to its seat.

use std::net::UdpSocket;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use multiraft_engine::traits::PeerAddress;
use multiraft_proto::cluster::join_question::Question;
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{AdoptRequest, JoinAnswer, JoinQuestion};
use multiraft_transport::Error;
use multiraft_transport::credentials::SEAT_STRIDE;
use multiraft_transport::inquiry::inquire_at;
use prost::Message;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::Agent;
use super::adoption::with_missing_addresses;
use crate::config::Config;

/// How long the nodes may take to respond. They may themselves have to wait for the directory's leader.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// One in this many failed attempts is logged.
pub(crate) const ATTEMPTS_PER_WARNING: usize = 60;

/// Whether a refusal is permanent, so that a retry is useless.
pub(crate) fn is_final(status: &Status) -> bool {
    matches!(status.code(), Code::AlreadyExists | Code::InvalidArgument)
}

/// Returns the addresses of `--join`, followed by those to which `--join-any` currently resolves.
pub(crate) async fn contacts(config: &Config) -> Vec<PeerAddress> {
    let mut addresses = config.join.clone();
    if let Some(PeerAddress { host, port }) = &config.join_any
        && let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, lookup_host((&**host, *port))).await
    {
        addresses.extend(found.map(|resolved| PeerAddress {
            host: resolved.ip().to_string(),
            port: *port,
        }));
    }
    addresses
}

/// Sends a join request (`Question`) to all these addresses, and returns the first successful response.
/// Among failures, a permanent refusal takes precedence.
async fn ask_all(
    transport_config: &multiraft_transport::Config,
    addresses: &[PeerAddress],
    question: Question,
) -> Result<JoinAnswer, Status> {
    let question = JoinQuestion {
        question: Some(question),
    };
    let question = question.encode_to_vec();
    let ask_one = async |address: &PeerAddress| {
        let response = timeout(
            RESPONSE_TIMEOUT,
            inquire_at(transport_config.clone(), address, &question),
        )
        .await;
        let response = response.unwrap_or(Err(Error::Silent)).map_err(|error| {
            let (code, cause) = match error {
                // These errors are permanent: the cluster id or the secret is wrong, or the node is on a list of refused nodes.
                Error::Cluster { .. } | Error::Secret(_) | Error::Banned(_) => {
                    (Code::InvalidArgument, error.to_string())
                }
                // `Duplicate` means that a running node has this node's id. The refusal is not permanent: after a loss of power, this
                // node's own former process counts as connected for some seconds. An address with this node's port is left to the
                // next arm, because the node may have dialled itself.
                Error::Duplicate(node) if address.port != transport_config.port => (
                    Code::Aborted,
                    format!(
                        "the node id {node} is in use by a running node: choose another --node"
                    ),
                ),
                error => (Code::Unavailable, error.to_string()),
            };
            Status::new(code, format!("--join {address}: {cause}"))
        })?;
        let response = JoinAnswer::decode(&response[..]).unwrap_or_default();
        match Code::from(response.code) {
            Code::Ok => Ok(response),
            code => Err(Status::new(
                code,
                format!("--join {address}: {}", response.message),
            )),
        }
    };
    let mut requests: FuturesUnordered<_> = addresses.iter().map(ask_one).collect();
    let mut failures = Vec::new();
    while let Some(response) = requests.next().await {
        match response {
            Ok(response) => return Ok(response),
            // The id is bound to another disk. No other node can respond differently, so the wait ends.
            Err(status) if status.code() == Code::AlreadyExists => return Err(status),
            Err(status) => failures.push(status),
        }
    }
    // A permanent refusal ranks highest, and `Unavailable` ranks lowest.
    let precedence = |status: &Status| (is_final(status), status.code() != Code::Unavailable);
    let failure = failures.into_iter().max_by_key(precedence);
    Err(failure.unwrap_or_else(|| Status::invalid_argument("--join names no node")))
}

/// Asks the cluster for an unused node id for this machine's empty disk. The machine has no id yet, so `transport_config.node`
/// holds the number of its seat.
pub(crate) async fn id_for_seat(
    transport_config: &multiraft_transport::Config,
    config: &Config,
) -> Result<u32, Status> {
    let response = ask_all(
        transport_config,
        &contacts(config).await,
        Question::Seat(transport_config.node.get()),
    )
    .await?;
    Ok(response.node_id)
}

/// Returns the local IP address that routes to a peer. No packet is sent.
fn local_ip_towards(peer: &PeerAddress) -> Option<String> {
    ["0.0.0.0:0", "[::]:0"].into_iter().find_map(|wildcard| {
        let socket = UdpSocket::bind(wildcard).ok()?;
        socket.connect((peer.host.as_str(), peer.port)).ok()?;
        Some(socket.local_addr().ok()?.ip().to_string())
    })
}

impl Agent {
    /// Whether the node has `--join` and is not enrolled yet. Such a node accepts no new groups.
    pub fn is_joining(&self) -> bool {
        !self.node.gate.config().join.is_empty() && !self.is_enrolled()
    }

    /// Makes one attempt to enrol. A node that already has groups requests an adoption instead, which enrols it together with the
    /// other members of those groups.
    pub async fn try_to_join(&self) -> Result<(), Status> {
        let (config, addresses) = (
            self.node.transport.config(),
            &contacts(self.node.gate.config()).await,
        );
        let peers = addresses.clone();
        let local_ip =
            tokio::task::spawn_blocking(move || peers.iter().find_map(local_ip_towards)).await;
        let address = self.own_address(&local_ip.ok().flatten().unwrap_or_default())?;
        // `events` tracks the local replicas.
        let has_groups = !self.node.events.is_empty();
        if has_groups {
            return ask_all(config, addresses, Question::Adopt(address.to_string()))
                .await
                .map(drop);
        }
        self.persist_incarnation().await?;
        let question = Question::Enrol(with_missing_addresses(self.own_record(), &address));
        let response = ask_all(config, addresses, question).await?;
        let _enrolling = self.enrolling.lock().await;
        self.enrol(response.records.unwrap_or_default()).await
    }

    /// Retries until the node is enrolled, by its own request or by an adoption.
    pub(super) async fn join(&self) {
        let attempts = async {
            for attempt in 0..=usize::MAX {
                if let Err(status) = self.try_to_join().await
                    && attempt % ATTEMPTS_PER_WARNING == 0
                {
                    tracing::warn!(
                        error = status.message(),
                        "this node is not enrolled yet, and takes no new groups"
                    );
                }
                sleep(RETRY_PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            () = self.wait_until(|| !self.is_joining()) => {}
            () = attempts => {}
        }
    }

    /// Serves the request of a joining node.
    pub async fn respond_to_join(&self, question: Question) -> Result<JoinAnswer, Status> {
        if !self.is_enrolled() {
            return Err(Status::failed_precondition(
                "the node there has no directory yet: run `multiraft cluster init`",
            ));
        }
        let mut response = JoinAnswer::default();
        match question {
            // In each case, `submit` sends an `Order` to the directory's leader, and waits for its outcome.
            Question::Enrol(node) => {
                // The incarnation of an id never changes, so even a stale copy of the records can show that the id is taken.
                let recorded_incarnation = self
                    .records()
                    .read()
                    .node(node.node_id)
                    .map(|record| record.incarnation);
                if recorded_incarnation.is_some_and(|recorded| recorded != node.incarnation) {
                    return Err(Status::already_exists(multiraft_server_cluster::reused_id(
                        node.node_id,
                    )));
                }
                self.submit(Order::Enrol(node)).await?;
                // The new node gets only the records that it needs to find the other nodes.
                response.records = Some(self.records().read().introduction());
            }
            Question::Adopt(address) => {
                let request = AdoptRequest {
                    raft_addresses: vec![address],
                    is_dry_run: false,
                };
                self.submit(Order::Adopt(request)).await?;
            }
            Question::Seat(seat) => {
                // The read barrier brings the local records up to date.
                // Seat `n` then gets the first unused id in the sequence `n`, `n + SEAT_STRIDE`, `n + 2 * SEAT_STRIDE`, and so on.
                self.submit(Order::Barrier(multiraft_proto::cluster::SurveyRequest {}))
                    .await?;
                let catalog = self.records().read();
                let mut ids = (seat..=u32::MAX).step_by(SEAT_STRIDE as usize);
                response.node_id = ids.find(|id| catalog.node(*id).is_none()).unwrap_or(0);
            }
        }
        Ok(response)
    }
}
