//! How a node with `--join` gets enrolled: its questions, and the answers of the nodes that it names.

use std::net::UdpSocket;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use multiraft_engine::traits::PeerAddress;
use multiraft_proto::cluster::join_question::Question;
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{AdoptRequest, JoinAnswer, JoinQuestion};
use multiraft_transport::credentials::SEAT_STRIDE;
use multiraft_transport::inquiry::inquire_at;
use multiraft_transport::{Config, Error};
use prost::Message;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::Agent;
use super::adoption::reached_at;
use crate::config::NodeSettings;

/// How long the nodes may take to answer. They may wait for the directory's leader themselves.
const ANSWER_PATIENCE: Duration = Duration::from_secs(30);
const LOOKUP_PATIENCE: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Every so many failed attempts are logged.
pub(crate) const ATTEMPTS_PER_WARNING: usize = 60;

/// Whether a refusal stays the same however often the node asks.
pub(crate) fn is_final(status: &Status) -> bool {
    matches!(status.code(), Code::AlreadyExists | Code::InvalidArgument)
}

/// The addresses of `--join`, followed by those that `--join-any` has now.
pub(crate) async fn contacts(settings: &NodeSettings) -> Vec<PeerAddress> {
    let mut addresses = settings.join.clone();
    if let Some(PeerAddress { host, port }) = &settings.join_any
        && let Ok(Ok(found)) = timeout(LOOKUP_PATIENCE, lookup_host((&**host, *port))).await
    {
        addresses.extend(found.map(|one| PeerAddress {
            host: one.ip().to_string(),
            port: *port,
        }));
    }
    addresses
}

/// Asks the nodes at these addresses. Returns the first answer, or else a final refusal before any other.
async fn ask(
    own: &Config,
    addresses: &[PeerAddress],
    question: Question,
) -> Result<JoinAnswer, Status> {
    let question = JoinQuestion {
        question: Some(question),
    };
    let question = question.encode_to_vec();
    let ask = async |address: &PeerAddress| {
        let answer = timeout(ANSWER_PATIENCE, inquire_at(own.clone(), address, &question)).await;
        let answer = answer.unwrap_or(Err(Error::Silent)).map_err(|error| {
            let (code, cause) = match error {
                Error::Cluster { .. } | Error::Secret(_) | Error::Banned(_) => {
                    (Code::InvalidArgument, error.to_string())
                }
                // The address may be this node's own, and a node that has lost power counts as connected for some seconds.
                Error::Duplicate(node) if address.port != own.port => (
                    Code::Aborted,
                    format!(
                        "the node id {node} is in use by a running node: choose another --node"
                    ),
                ),
                error => (Code::Unavailable, error.to_string()),
            };
            Status::new(code, format!("--join {address}: {cause}"))
        })?;
        let answer = JoinAnswer::decode(&answer[..]).unwrap_or_default();
        match Code::from(answer.code) {
            Code::Ok => Ok(answer),
            code => Err(Status::new(
                code,
                format!("--join {address}: {}", answer.message),
            )),
        }
    };
    let mut asking: FuturesUnordered<_> = addresses.iter().map(ask).collect();
    let mut failures = Vec::new();
    while let Some(answer) = asking.next().await {
        match answer {
            Ok(answer) => return Ok(answer),
            Err(status) if status.code() == Code::AlreadyExists => return Err(status),
            Err(status) => failures.push(status),
        }
    }
    let telling = |status: &Status| (is_final(status), status.code() != Code::Unavailable);
    let failure = failures.into_iter().max_by_key(telling);
    Err(failure.unwrap_or_else(|| Status::invalid_argument("--join names no node")))
}

/// The id that a blank disk in a seat gets. `own` has the seat as its node.
pub(crate) async fn id_for_seat(own: &Config, settings: &NodeSettings) -> Result<u32, Status> {
    let answer = ask(
        own,
        &contacts(settings).await,
        Question::Seat(own.node.get()),
    )
    .await?;
    Ok(answer.node_id)
}

/// The address of this machine from which packets to a peer leave. Nothing is sent.
fn own_host(peer: &PeerAddress) -> Option<String> {
    ["0.0.0.0:0", "[::]:0"].into_iter().find_map(|any| {
        let socket = UdpSocket::bind(any).ok()?;
        socket.connect((peer.host.as_str(), peer.port)).ok()?;
        Some(socket.local_addr().ok()?.ip().to_string())
    })
}

impl Agent {
    /// Whether the node is to be enrolled before it takes groups.
    pub fn is_joining(&self) -> bool {
        !self.node.gate.settings().join.is_empty() && !self.is_enrolled()
    }

    /// One attempt. A node with groups has to be adopted, together with the other members of these.
    pub async fn try_to_join(&self) -> Result<(), Status> {
        let (own, addresses) = (
            self.node.transport.config(),
            &contacts(self.node.gate.settings()).await,
        );
        let peers = addresses.clone();
        let host = tokio::task::spawn_blocking(move || peers.iter().find_map(own_host)).await;
        let address = self.own_address(&host.ok().flatten().unwrap_or_default())?;
        if !self.node.events.is_empty() {
            return ask(own, addresses, Question::Adopt(address.to_string()))
                .await
                .map(drop);
        }
        self.fix_incarnation().await?;
        let question = Question::Enrol(reached_at(self.own_record(), &address));
        let answer = ask(own, addresses, question).await?;
        let _enrolling = self.enrolling.lock().await;
        self.enrol(answer.records.unwrap_or_default()).await
    }

    /// Until the node is enrolled, by its own request or by an adoption.
    pub(super) async fn join(&self) {
        let asking = async {
            for attempt in 0.. {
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
            () = self.until(|| !self.is_joining()) => {}
            () = asking => {}
        }
    }

    /// The response to a joining node.
    pub async fn answer_joiner(&self, question: Question) -> Result<JoinAnswer, Status> {
        if !self.is_enrolled() {
            return Err(Status::failed_precondition(
                "the node there has no directory yet: run `multiraft cluster init`",
            ));
        }
        let mut answer = JoinAnswer::default();
        match question {
            Question::Enrol(node) => {
                // A binding never changes, so the copy suffices to refuse an id.
                let known = self
                    .records()
                    .read()
                    .node(node.node_id)
                    .map(|known| known.incarnation);
                if known.is_some_and(|known| known != node.incarnation) {
                    return Err(Status::already_exists(multiraft_server_cluster::reused_id(
                        node.node_id,
                    )));
                }
                self.submit(Order::Enrol(node)).await?;
                answer.records = Some(self.records().read().introduction());
            }
            Question::Adopt(address) => {
                let request = AdoptRequest {
                    raft_addresses: vec![address],
                    is_dry_run: false,
                };
                self.submit(Order::Adopt(request)).await?;
            }
            Question::Seat(seat) => {
                self.submit(Order::Barrier(multiraft_proto::cluster::SurveyRequest {}))
                    .await?;
                let catalog = self.records().read();
                let mut ids = (seat..=u32::MAX).step_by(SEAT_STRIDE as usize);
                answer.node_id = ids.find(|id| catalog.node(*id).is_none()).unwrap_or(0);
            }
        }
        Ok(answer)
    }
}
