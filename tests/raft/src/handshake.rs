//! The transport's check of enrolments, for networks without connections.

use multiraft_engine::enrolment::Roster;
use multiraft_engine::types::NodeId;

/// A node, its incarnation, and its roster if it is enrolled.
pub type End<'a> = (NodeId, u64, Option<&'a Roster>);

/// Whether both ends of a connection admit the other.
pub fn connect(one: End<'_>, other: End<'_>) -> bool {
    admits(one.2, other) && admits(other.2, one)
}

fn admits(roster: Option<&Roster>, (node, incarnation, theirs): End<'_>) -> bool {
    let directory = theirs.map(Roster::directory);
    roster.is_none_or(|roster| roster.admit(node, incarnation, directory).is_ok())
}
