//! Runs a node that was started with `--wait-for-cluster` and an empty disk, until it has a node id.
//!
//! Such a node knows only its *seat*, which is the fixed number of its machine. A machine keeps its seat when its disk is replaced,
//! but needs a new node id. The messages call a waiting node itself a (blank) seat. The node gets its id in one of two ways:
//! - An existing cluster assigns it.
//! - An operator tells this node to create ("found") the cluster, with `cluster init --waiting-seat`. The command leaves this *order*
//!   as a file in the data directory.
//!
//! A node *accepts* its order only after all other nodes that it contacts have responded that they wait too, and have no order. This
//! prevents a second cluster.
//!
//! The node has no log and no transport yet. Its metrics port serves the health probes. Its Raft port serves only this check:
//! ```text
//! request    the 8 bytes of REQUEST
//! response   the 8 bytes of RESPONSE | u32 seat | u8 has_order
//! ```
//! The exchange is not authenticated, because no response can make a node create a cluster without an order.
//!
//! The node contacts the addresses of `--join` and of `--join-any`. The second set matters if all nodes of `--join` have lost their
//! disks: the cluster then still exists on other nodes. A name in `--join-any` that does not resolve is skipped.

use std::convert::Infallible;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::http::StatusCode;
use axum::response::IntoResponse;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use multiraft_server_cluster::internal::seats::{Founding, Waiting, founding};
use multiraft_transport::socket::Bound;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::NodeError;
use super::enrolment::{ID_TIMEOUT, RETRY_PAUSE, refused};
use super::founding_order::{NO_RESPONSE, SeatFiles};
use super::listeners::{METRICS, listen};
use crate::cluster::joining::{ATTEMPTS_PER_WARNING, contacts, id_for_seat, is_final};
use crate::config::Config;

const REQUEST: [u8; 8] = *b"MRSEAT1?";
const RESPONSE: [u8; 8] = *b"MRSEAT1!";
/// The maximum lifetime of a connection.
const CONNECTION_TIME: Duration = Duration::from_secs(3);
const MAX_CONNECTIONS: usize = 64;

const ADVICE: &str = "this seat waits for its id: a new cluster needs `multiraft cluster init --waiting-seat` at one seat, and one that has lost most disks needs `multiraft cluster recover` at a survivor";

/// Waits for the node's id. The Raft port and the metrics port are free again when this returns.
///
/// `transport_config` has the seat's number in place of a node id. A node that creates the cluster keeps that number as its id.
pub(super) async fn wait_for_id(
    config: &Config,
    transport_config: &multiraft_transport::Config,
) -> Result<NodeId, NodeError> {
    let seat = transport_config.node.get();
    let files = SeatFiles {
        data_dir: &config.data_dir,
    };
    // An accepted order is still valid after a restart.
    // No other node can have created a cluster meanwhile, because that needs a response from this node.
    if files.accepted_order()?.is_some() {
        return Ok(transport_config.node);
    }
    let raft_listener = listen(
        config,
        &config.raft_host,
        config.raft_port,
        ("peers", "--raft-port"),
    )
    .await?;
    let probe_listener = match config.metrics_port {
        Some(port) => Some(listen(config, &config.api_host, port, METRICS).await?),
        None => None,
    };
    multiraft_logdb::create_private_dir(&config.data_dir)?;
    // The notice is a file that tells the operator's command why the cluster has not been created yet. `NO_RESPONSE` is the reason
    // until this node has read an order.
    files.write_notice(config, NO_RESPONSE)?;
    let has_order = AtomicBool::new(false);
    tokio::select! {
        id = ask_for_id(transport_config, config) => id,
        accepted = accept_order(files, seat, config, &has_order) => accepted.map(|()| transport_config.node),
        never = serve(Some(raft_listener), |stream| respond_to_seat(stream, seat, &has_order)) => match never {},
        never = serve(probe_listener, respond_to_probe) => match never {},
    }
}

/// Asks the cluster for this seat's node id, until the cluster assigns an id or refuses permanently.
async fn ask_for_id(
    transport_config: &multiraft_transport::Config,
    config: &Config,
) -> Result<NodeId, NodeError> {
    let mut attempts = 0;
    loop {
        // A timeout yields 0, which is not a valid node id.
        let response = timeout(ID_TIMEOUT, id_for_seat(transport_config, config))
            .await
            .unwrap_or(Ok(0));
        match response.and_then(|id| {
            NodeId::new(id)
                .ok_or_else(|| Status::unavailable("no node of --join has given one in time"))
        }) {
            Ok(id) => return Ok(id),
            Err(status) if is_final(&status) => return Err(refused(&status)),
            Err(status) if attempts % ATTEMPTS_PER_WARNING == 0 => {
                tracing::warn!(error = status.message(), "{ADVICE}");
            }
            // Only some of the failed attempts are logged.
            Err(_) => {}
        }
        attempts += 1;
        sleep(RETRY_PAUSE).await;
    }
}

/// Waits for an operator's order, and returns when this seat has accepted it and must create the cluster.
async fn accept_order(
    files: SeatFiles<'_>,
    seat: u32,
    config: &Config,
    has_order: &AtomicBool,
) -> Result<(), NodeError> {
    loop {
        sleep(RETRY_PAUSE).await;
        let order = files.read_order()?;
        has_order.store(order.is_some(), Ordering::Relaxed);
        let Some(mut order) = order else {
            continue;
        };
        // The addresses of `--join` come first, and those of `--join-any` follow.
        let (join_count, addresses) = (config.join.len(), contacts(config).await);
        let responses = join_all(addresses.iter().map(ask_seat)).await;
        // `founding` decides whether this node may create the cluster.
        match founding(seat, join_count, &responses) {
            // This node creates the cluster. `own_index` is the position of its own address in `addresses`.
            Founding::Found(own_index) => {
                // The file is already gone if the operator's command has withdrawn the order meanwhile.
                if files.remove_order()? {
                    order.host.clone_from(&addresses[own_index].host);
                    return files.store_accepted_order(&order);
                }
            }
            // Another node with an order and a lower seat number creates the cluster, so this order is dropped.
            Founding::Yield => drop(files.remove_order()?),
            // The node at this address does not respond as a waiting node, or has an order too. The next iteration asks again.
            Founding::Await(blocker_index) => files.write_notice(
                config,
                &format!(
                    "no blank seat waits at {}: start all nodes. If that one has data, a cluster may exist",
                    addresses[blocker_index]
                ),
            )?,
            // `--join` lacks this node's address, so the other seats would never find the new cluster.
            Founding::Unlisted => files.write_notice(
                config,
                "--join does not name this seat: run the command at a seat that it names",
            )?,
        }
    }
}

/// Sends `REQUEST` to an address. Returns `None` unless a waiting seat responds.
async fn ask_seat(address: &PeerAddress) -> Option<Waiting> {
    let exchange = async {
        let mut stream = TcpStream::connect((address.host.as_str(), address.port)).await?;
        stream.write_all(&REQUEST).await?;
        read_magic(&mut stream, RESPONSE).await?;
        io::Result::Ok(Waiting {
            seat: stream.read_u32_le().await?,
            // A candidate for creating the cluster is a seat that has an order.
            is_candidate: stream.read_u8().await? != 0,
        })
    };
    timeout(CONNECTION_TIME, exchange).await.ok()?.ok()
}

async fn respond_to_seat(
    mut stream: TcpStream,
    seat: u32,
    has_order: &AtomicBool,
) -> io::Result<()> {
    read_magic(&mut stream, REQUEST).await?;
    let has_order = u8::from(has_order.load(Ordering::Relaxed));
    stream
        .write_all(&[&RESPONSE[..], &seat.to_le_bytes(), &[has_order]].concat())
        .await
}

async fn read_magic(stream: &mut TcpStream, magic: [u8; 8]) -> io::Result<()> {
    let is_expected = stream.read_u64_le().await?.to_le_bytes() == magic;
    is_expected
        .then_some(())
        .ok_or(io::ErrorKind::InvalidData.into())
}

/// Serves a health probe. A waiting seat counts as alive, because a restart would not help it.
async fn respond_to_probe(stream: TcpStream) -> io::Result<()> {
    let pages = service_fn(|request: hyper::Request<_>| {
        std::future::ready(Ok::<_, Infallible>(match request.uri().path() {
            "/healthz" | "/livez" => "ok\n".into_response(),
            _ => (
                StatusCode::SERVICE_UNAVAILABLE,
                format!("NOT_ENROLLED: {ADVICE}\n"),
            )
                .into_response(),
        }))
    });
    let served = http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), pages);
    served.await.map_err(io::Error::other)
}

/// Accepts and serves connections for ever. Without a listener, the future stays pending.
///
/// The errors of a connection are ignored, because they concern only its client.
async fn serve<F: Future<Output = io::Result<()>>>(
    listener: Option<Bound>,
    respond: impl Fn(TcpStream) -> F,
) -> ! {
    let Some(listener) = listener else {
        std::future::pending().await
    };
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                Ok((stream, _)) => connections.push(timeout(CONNECTION_TIME, respond(stream))),
                Err(_) => sleep(RETRY_PAUSE).await,
            },
            Some(_) = connections.next() => {}
        }
    }
}
