//! Lets `cluster init --waiting-seat` order a waiting node to create a new cluster.
//!
//! A *seat* is a node that was started with `--seat`, the fixed number of its machine, instead of a node id. It has no node id and no
//! API until it is *enrolled*, which means registered in a cluster's directory (the Raft group that lists all nodes and groups).
//!
//! The command and the seat therefore communicate through files in the node's data directory. The command's request to create the
//! cluster is the *order*. An order needs no credentials, and is lost if the disk is wiped or replaced.
//!
//! 1. The seat writes the file `WAITING`.
//! 2. The command sees that file, and writes `ORDER`.
//! 3. The seat removes `ORDER`, stores the request in `ACCEPTED`, and creates ("founds") the cluster. If it cannot do so yet, it
//!    writes the reason to `WAITING` instead.
//! 4. The command sees the node's copy of the cluster's records, which exists once the node is enrolled.

use std::io::{self, ErrorKind};
use std::num::NonZeroU64;
use std::path::Path;
use std::time::Duration;

use multiraft_proto::cluster::{AdoptResponse, InitRequest};
use multiraft_server_cluster::{Catalog, founding};
use prost::Message;
use tokio::time::{Instant, sleep};

use super::NodeError;
use super::enrolment::refused;
use crate::config::Config;
use crate::groups::{checked_file, records};

/// The file that exists while a seat waits. It holds a [`Notice`].
const WAITING: &str = "waiting";
/// The file with the command's request.
/// The seat removes it to accept the order, and the command removes it to withdraw the order.
const ORDER: &str = "founding-order";
/// The file with the accepted request. It exists until the cluster's first records are stored, and a restart continues from it.
const ACCEPTED: &str = "founding";

/// How long the command waits for a seat's files to appear. The seat may just be starting or enrolling.
const SEAT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The number of voters that the cluster's directory needs to survive the loss of a disk.
const SAFE_VOTERS: usize = 3;

/// The reason for waiting that the command shows until the seat has read the order.
pub(super) const NO_RESPONSE: &str =
    "the seat has not responded to the order: is its process running?";

/// The contents of the file [`WAITING`].
#[derive(Message)]
struct Notice {
    /// Why the seat has not accepted an order yet.
    #[prost(string, tag = "1")]
    obstacle: String,
    /// Whether `--join` names enough seats for the directory to grow to [`SAFE_VOTERS`] voters.
    #[prost(bool, tag = "2")]
    can_grow: bool,
}

/// Orders the seat in a data directory to create the cluster.
///
/// The call waits until that seat is enrolled, possibly by an existing cluster. If the cluster is new, the call uses the rest of the
/// timeout to wait until the directory has enough voters. `on_wait` is called with each new reason for waiting.
pub async fn order(
    data_dir: &Path,
    request: &InitRequest,
    timeout: Duration,
    mut on_wait: impl FnMut(&str),
) -> Result<AdoptResponse, NodeError> {
    // This dry run with placeholder ids only validates the request.
    founding::found(NonZeroU64::MIN, request, 1, Vec::new()).map_err(|status| refused(&status))?;
    let (files, started_at) = (SeatFiles { data_dir }, Instant::now());
    let (mut has_written_order, mut can_grow) = (false, false);
    let mut notice_seen_at = started_at;
    let mut reported_reason = String::new();
    let mut report = |reason: &str| {
        if reason != reported_reason {
            on_wait(reason);
            reason.clone_into(&mut reported_reason);
        }
    };
    // The loop returns on success. It breaks with the reason if the command gives up.
    let obstacle = loop {
        // This file is the node's copy of the cluster's records. It appears when the node is enrolled.
        if let Some(records) = files.read(records::FILE)? {
            files.remove(ORDER)?;
            let own_identity = multiraft_logdb::stored_identity(&data_dir.join("log"))?;
            let mut catalog = Catalog::default();
            catalog.apply(records);
            let ordered_node = own_identity
                .filter(|_| has_written_order)
                .map(|identity| identity.node.get());
            let response = init_response(&catalog, ordered_node);
            let has_few_voters = catalog
                .directory()
                .is_some_and(|directory| directory.nodes.len() < SAFE_VOTERS);
            // `was_done` means that the cluster existed before this order.
            let awaits_voters = !response.was_done && has_few_voters && can_grow;
            if !awaits_voters || started_at.elapsed() > timeout {
                return Ok(response);
            }
            report("the directory is founded, and is adding voters");
            sleep(POLL_INTERVAL).await;
            continue;
        }
        match files.read::<Notice>(WAITING)? {
            Some(notice) if started_at.elapsed() > timeout => break notice.obstacle,
            Some(notice) => {
                (notice_seen_at, can_grow) = (Instant::now(), notice.can_grow);
                // `NO_RESPONSE` is normal at first, so it is reported only after a while.
                if notice.obstacle != NO_RESPONSE || started_at.elapsed() > SEAT_TIMEOUT {
                    report(&notice.obstacle);
                }
                if !has_written_order {
                    has_written_order = true;
                    files.write(ORDER, request)?;
                }
            }
            None if notice_seen_at.elapsed() > SEAT_TIMEOUT.min(timeout) => {
                break format!(
                    "no seat waits in {}: name the empty data directory of `serve --wait-for-cluster`, or leave out --waiting-seat \
                     for nodes that have data",
                    data_dir.display()
                );
            }
            // The seat may still be starting.
            None => {}
        }
        sleep(POLL_INTERVAL).await;
    };
    // The command gives up, and withdraws its order. If the order's file is already gone, the seat has taken the order.
    let is_withdrawn = files.remove(ORDER)?;
    Err(NodeError::Enrolment(
        if is_withdrawn || !has_written_order {
            format!("nothing was founded: {obstacle}")
        } else {
            "the seat has taken the order, but is not enrolled yet: see its log".to_owned()
        },
    ))
}

/// Builds the command's response. `ordered_node` is the id of the node that got the order, if one was written.
///
/// That node has created the cluster if its record has revision 1, the first revision of a new cluster. In every other case the cluster
/// existed before, and `was_done` is true.
fn init_response(catalog: &Catalog, ordered_node: Option<u32>) -> AdoptResponse {
    AdoptResponse {
        nodes: catalog.nodes().cloned().collect(),
        groups: catalog.survey().group_count,
        was_done: ordered_node
            .and_then(|id| catalog.node(id))
            .is_none_or(|node| node.revision != 1),
        ..AdoptResponse::default()
    }
}

/// Reads and writes the files [`WAITING`], [`ORDER`] and [`ACCEPTED`] in one data directory.
#[derive(Clone, Copy)]
pub(super) struct SeatFiles<'a> {
    pub data_dir: &'a Path,
}

impl SeatFiles<'_> {
    /// Writes the file that shows that the seat waits, and why it has not created the cluster.
    pub fn write_notice(self, config: &Config, obstacle: &str) -> Result<(), NodeError> {
        let notice = Notice {
            obstacle: obstacle.to_owned(),
            can_grow: config.join.len() >= SAFE_VOTERS,
        };
        self.write(WAITING, &notice)
    }

    /// Reads the command's order, if there is one.
    pub fn read_order(self) -> Result<Option<InitRequest>, NodeError> {
        self.read(ORDER)
    }

    /// Removes the order. Returns whether it was still there.
    pub fn remove_order(self) -> Result<bool, NodeError> {
        self.remove(ORDER)
    }

    /// Stores the accepted request, so that a restart continues with it.
    pub fn store_accepted_order(self, request: &InitRequest) -> Result<(), NodeError> {
        self.write(ACCEPTED, request)
    }

    /// Reads the accepted request, if there is one.
    pub fn accepted_order(self) -> Result<Option<InitRequest>, NodeError> {
        self.read(ACCEPTED)
    }

    /// Removes all three files.
    pub fn clear(self) -> Result<(), NodeError> {
        [ACCEPTED, WAITING, ORDER]
            .into_iter()
            .try_for_each(|name| self.remove(name).map(drop))
    }

    fn read<M: Message + Default>(self, name: &str) -> Result<Option<M>, NodeError> {
        self.if_present(name, checked_file::read(&self.data_dir.join(name)))
    }

    /// Removes a file. Returns whether it existed.
    fn remove(self, name: &str) -> Result<bool, NodeError> {
        Ok(self
            .if_present(name, std::fs::remove_file(self.data_dir.join(name)))?
            .is_some())
    }

    fn write(self, name: &str, message: &impl Message) -> Result<(), NodeError> {
        checked_file::write(&self.data_dir.join(name), message)
            .map_err(|error| self.failure(name, &error))
    }

    /// Turns the error for a missing file into `None`.
    fn if_present<T>(self, name: &str, result: io::Result<T>) -> Result<Option<T>, NodeError> {
        match result {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            result => result.map(Some).map_err(|error| self.failure(name, &error)),
        }
    }

    fn failure(self, name: &str, error: &io::Error) -> NodeError {
        NodeError::Enrolment(format!("{}: {error}", self.data_dir.join(name).display()))
    }
}
