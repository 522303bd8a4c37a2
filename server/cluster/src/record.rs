//! The ranges of group ids, and helpers that read the record of one group.
//!
//! The records are stored in the *directory*, which is the cluster's metadata group. The directory's leader and the nodes that keep
//! copies of the records both use these helpers.

use multiraft_engine::traits::PeerAddress;
use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::{GroupRecord, Sighting};
use multiraft_server_client::address::parse_host;

/// The first group id that the directory allocates. Lower ids are for groups that are bootstrapped by hand.
pub const FIRST_GROUP_ID: u32 = 1_000_000_000;
/// Group ids from this one upwards are reserved for the directory's own group.
pub(crate) const FIRST_DIRECTORY_ID: u32 = 4_294_900_000;
/// How long the data of a deleted group is kept. The same time applies to the exported data of a replica that was left out when its
/// group was recovered from a lost quorum.
pub(crate) const RETENTION_MILLIS: u64 = 24 * 3600 * 1000;

/// Returns the id of the directory's group. Each recovery of the directory from a lost quorum starts a new *generation*. A generation
/// needs a new id, because a node never bootstraps an id twice.
///
/// The ids count down from `u32::MAX` in steps of two. The step skips `u32::MAX - 1`, which stands for "no default group".
pub fn directory_group(generation: u32) -> u32 {
    u32::MAX - 2 * generation
}

/// Whether a group id belongs to the directory, in any of its generations.
pub fn is_directory(group: u32) -> bool {
    group >= FIRST_DIRECTORY_ID
}

/// Whether a group has not been deleted. A live group owns its name and its port, and takes requests.
pub fn is_live(group: &GroupRecord) -> bool {
    matches!(group.state(), State::Creating | State::Active)
}

/// Whether a group must refuse all clients, because it is deleted, or another group with imported data replaces it.
/// `successor` is the id of that other group, or 0 if there is none.
pub(crate) fn is_sealed(group: &GroupRecord) -> bool {
    !is_live(group) || group.successor != 0
}

/// Returns the nodes that have a replica of a group, or are getting one: the voters (`nodes`), the learners and witnesses
/// (`other_members`), and the target of a replica move.
pub fn members(group: &GroupRecord) -> impl Iterator<Item = u32> {
    let current = group.nodes.iter().chain(&group.other_members).copied();
    // `to` is 0 for a move that only removes a voter. A target that is a member already is not listed twice.
    let move_target = group
        .r#move
        .map(|step| step.to)
        .filter(|to| *to != 0 && !group.nodes.contains(to) && !group.other_members.contains(to));
    current.chain(move_target)
}

/// Whether `record` and `replica`, which have the same group id, describe the same group. A `Sighting` is a replica's own report of
/// its group.
///
/// Ids that the directory allocates are unique. Two manually bootstrapped groups can have the same id, so for those the replica and
/// the record must have a member in common.
pub fn same_group(record: &GroupRecord, replica: &Sighting) -> bool {
    let mut replica_members = replica.nodes.iter().chain(&replica.other_members);
    record.group_id >= FIRST_GROUP_ID
        || replica_members.any(|node| members(record).any(|member| member == *node))
}

/// Parses a `HOST:PORT` address from a record.
pub fn address(text: &str) -> Option<PeerAddress> {
    let (host, port) = parse_host(text).ok()?;
    Some(PeerAddress { host, port: port? })
}

/// Formats ids as a comma-separated list.
pub fn list<'a>(ids: impl IntoIterator<Item = &'a u32>) -> String {
    let ids: Vec<String> = ids.into_iter().map(u32::to_string).collect();
    ids.join(", ")
}

/// Returns the dedicated client port of a live group, if it has one.
pub(crate) fn port(group: &GroupRecord) -> Option<u16> {
    let port = group.policy.filter(|_| is_live(group))?.port;
    u16::try_from(port).ok().filter(|port| *port != 0)
}

/// Returns the name by which messages refer to a group.
pub(crate) fn label(group: &GroupRecord) -> String {
    if is_directory(group.group_id) {
        "directory".to_owned()
    } else if group.name.is_empty() {
        group.group_id.to_string()
    } else {
        group.name.clone()
    }
}
