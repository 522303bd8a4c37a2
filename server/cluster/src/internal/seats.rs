//! The rules for seats. A seat is a machine's fixed number, which survives the loss of its disk.
//!
//! Each new disk of a seat gets a new node id, so the other nodes never mistake it for the old disk. For example, the ids 3, 10003 and
//! 20003 belong to successive disks of one seat. A seat with an empty disk is *blank*.
//!
//! - A starting node calls [`founding`], which decides whether a blank seat may create a new cluster.
//! - The readiness check calls [`check_healed`], which checks whether the cluster has replaced the replicas on a seat's lost disk.

use multiraft_proto::cluster::{GroupRecord, NodeRecord};

use crate::{Catalog, is_live, members};

/// The difference between two successive node ids of one seat.
pub const SEAT_STRIDE: u32 = 10_000;

/// Whether two different node ids belong to one seat.
fn are_ids_of_one_seat(one: u32, other: u32) -> bool {
    one != other && one % SEAT_STRIDE == other % SEAT_STRIDE
}

/// Whether two nodes are different disks of one seat.
pub fn is_same_machine(one: &NodeRecord, other: &NodeRecord) -> bool {
    are_ids_of_one_seat(one.node_id, other.node_id) && one.raft_address == other.raft_address
}

/// The state that a blank seat reports while it waits for a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Waiting {
    /// The seat's number.
    pub seat: u32,
    /// Whether the operator has asked the seat to create the cluster. This is unrelated to a Raft election. A seat sets this flag
    /// before it queries the other seats.
    pub is_candidate: bool,
}

/// The next step of a candidate, which is a seat that was asked to create the cluster. Each index refers to the list of addresses
/// that the candidate has queried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Founding {
    /// Create ("found") the cluster. The index is that of the candidate's own address.
    Found(usize),
    /// Query again, because the node at this address may belong to a cluster, or may create one.
    Await(usize),
    /// Stop being a candidate, because a seat with a lower number is one too.
    Yield,
    /// Fail, because no listed address is the candidate's own, so the other seats would never find it.
    Unlisted,
}

/// Decides the next step of the candidate `seat`, which has queried a list of addresses.
///
/// `responses` has one entry per address, with `None` if no blank seat has responded there. The first `join_count` addresses are those
/// of `--join`, which every candidate queries. Only a seat among them may create the cluster, so that all candidates see each other.
///
/// A missing response blocks the creation, because a cluster may exist at that address. Without this rule:
/// 1. A seat loses its disk.
/// 2. The other nodes are restarting, and do not respond.
/// 3. A script repeats `cluster init` on the blank seat.
/// 4. The seat creates a second cluster, which serves the clients of the first.
pub fn founding(seat: u32, join_count: usize, responses: &[Option<Waiting>]) -> Founding {
    if responses
        .iter()
        .flatten()
        .any(|other| other.is_candidate && other.seat < seat)
    {
        return Founding::Yield;
    }
    // Any other candidate has a higher seat number here. It must yield first.
    let blocks_creation = |response: &Option<Waiting>| {
        response.is_none_or(|other| other.is_candidate && other.seat != seat)
    };
    if let Some(index) = responses.iter().position(blocks_creation) {
        return Founding::Await(index);
    }
    // All addresses have responded, so `flatten` keeps the indexes.
    let own_index = responses[..join_count]
        .iter()
        .flatten()
        .position(|other| other.seat == seat);
    own_index.map_or(Founding::Unlisted, Founding::Found)
}

/// The reason why the other nodes cannot rely on a seat yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unhealed {
    /// The node has not yet received the group records from the directory, the cluster's metadata group.
    Unenrolled,
    /// An earlier disk of the seat is still a voter. The value is that disk's node id.
    FormerVoter(u32),
    /// A later disk of the seat is a voter, so the node runs on an outdated disk. The value is the later disk's node id.
    LaterVoter(u32),
    /// A group lacks a voter. The value is the group's id.
    MissingVoter(u32),
}

/// Fails while a group has less redundancy because this node's seat has lost a disk. `catalog` is the node's copy of the
/// cluster's records. A pinned group, whose members the operator chooses, is ignored.
pub fn check_healed(catalog: &Catalog, node: u32) -> Result<(), Unhealed> {
    // A revision of 0 means that the node has received no records yet.
    if catalog
        .cluster()
        .is_none_or(|cluster| cluster.revision == 0)
    {
        return Err(Unhealed::Unenrolled);
    }
    // A seat that never had another node id has lost no disk.
    if !catalog
        .nodes()
        .any(|other| are_ids_of_one_seat(other.node_id, node))
    {
        return Ok(());
    }
    // A retired node has left the cluster for good.
    let is_retired = |id: &u32| catalog.is_retired(*id);
    // A live group is one that is not deleted. `nodes` lists its voters. A group with a single voter has no other replica from which a
    // lost one could be rebuilt.
    let is_repairable =
        |group: &&GroupRecord| is_live(group) && !group.is_pinned && group.nodes.len() > 1;
    for group in catalog.groups().filter(is_repairable) {
        if let Some(id) = members(group).find(|id| are_ids_of_one_seat(*id, node)) {
            // The group still lists another disk of this seat. A seat's node id rises with each new disk.
            return Err(if id > node {
                Unhealed::LaterVoter(id)
            } else if is_retired(&id) {
                // The message for `FormerVoter` would advise the operator to retire the earlier disk, but that disk is already retired.
                Unhealed::MissingVoter(group.group_id)
            } else {
                Unhealed::FormerVoter(id)
            });
        }
        let retired_voters = group.nodes.iter().copied().filter(is_retired).count();
        if 2 * retired_voters >= group.nodes.len() {
            // At least half of the voters are retired. Such a group has no quorum and cannot add a voter, so waiting would not help.
            continue;
        }
        // A group replaces a seat's former id in two steps, because both ids have the same address: it removes the former id, and then
        // adds the new one. In between, the list `nodes` is shorter than `voters`, the wanted number of voters.
        if group.nodes.len() < group.voters as usize && !group.nodes.contains(&node) {
            return Err(Unhealed::MissingVoter(group.group_id));
        }
    }
    Ok(())
}
