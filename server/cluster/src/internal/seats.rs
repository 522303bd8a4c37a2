//! When a blank seat may found a cluster, and when a seat has made up for its lost disk.

use multiraft_proto::cluster::{GroupRecord, NodeRecord};

use crate::{Catalog, is_live, members};

/// The distance between the ids of a seat.
pub const SEAT_STRIDE: u32 = 10_000;

fn are_siblings(one: u32, other: u32) -> bool {
    one != other && one % SEAT_STRIDE == other % SEAT_STRIDE
}

/// Whether two nodes are different disks of one seat.
pub fn share_seat(one: &NodeRecord, other: &NodeRecord) -> bool {
    are_siblings(one.node_id, other.node_id) && one.raft_address == other.raft_address
}

/// What a blank seat says of itself while it waits for a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Waiting {
    pub seat: u32,
    /// It has an order to found the cluster. A seat says so before it asks the others.
    pub is_candidate: bool,
}

/// What a candidate does next. An index is that of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Founding {
    /// It founds the cluster, and has this address itself.
    Found(usize),
    /// It asks again, because the node at this address may have a directory, or may found one.
    Await(usize),
    /// It drops its order in favour of a lower seat.
    Yield,
    /// The others would never find it, because no address is its own.
    Unlisted,
}

/// The decision from one response for each address. `None`: no blank seat has responded there.
///
/// The first `listed` addresses are those of `--join`, which every candidate asks. Only a seat among them may found.
///
/// Silence is no consent. Else: 1. a seat loses its disk; 2. the other nodes restart; 3. a script repeats `cluster init`; 4. a
/// second cluster serves behind the address of the first.
pub fn founding(seat: u32, listed: usize, responses: &[Option<Waiting>]) -> Founding {
    if responses
        .iter()
        .flatten()
        .any(|other| other.is_candidate && other.seat < seat)
    {
        return Founding::Yield;
    }
    let objects = |response: &Option<Waiting>| {
        response.is_none_or(|other| other.is_candidate && other.seat != seat)
    };
    if let Some(index) = responses.iter().position(objects) {
        return Founding::Await(index);
    }
    let own = responses[..listed]
        .iter()
        .flatten()
        .position(|other| other.seat == seat);
    own.map_or(Founding::Unlisted, Founding::Found)
}

/// Why the other nodes cannot count on a seat yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unhealed {
    /// Its copy lacks the records of the groups.
    Unenrolled,
    /// This former id of the seat is a voter.
    FormerVoter(u32),
    /// This later id of the seat is a voter, and the seat runs on an earlier disk.
    LaterVoter(u32),
    /// This group lacks a voter.
    MissingVoter(u32),
}

/// Fails while a managed group is weaker for the loss of a seat's disk.
pub fn check_healed(catalog: &Catalog, node: u32) -> Result<(), Unhealed> {
    if catalog
        .cluster()
        .is_none_or(|cluster| cluster.revision == 0)
    {
        return Err(Unhealed::Unenrolled);
    }
    if !catalog.nodes().any(|it| are_siblings(it.node_id, node)) {
        return Ok(());
    }
    let is_retired = |id: &u32| catalog.is_retired(*id);
    let can_heal =
        |group: &&GroupRecord| is_live(group) && !group.is_pinned && group.nodes.len() > 1;
    for group in catalog.groups().filter(can_heal) {
        if let Some(id) = members(group).find(|id| are_siblings(*id, node)) {
            return Err(if id > node {
                Unhealed::LaterVoter(id)
            } else if is_retired(&id) {
                Unhealed::MissingVoter(group.group_id)
            } else {
                Unhealed::FormerVoter(id)
            });
        }
        if 2 * group.nodes.iter().copied().filter(is_retired).count() >= group.nodes.len() {
            continue; // it has lost its quorum on other nodes, and cannot grow
        }
        // A former id leaves before its successor at the same address joins. The group then has no voter to spare either.
        if group.nodes.len() < group.voters as usize && !group.nodes.contains(&node) {
            return Err(Unhealed::MissingVoter(group.group_id));
        }
    }
    Ok(())
}
