//! Converts an event that a node reports, such as a leader change, into the parts of a line of text for an operator.

use multiraft_proto::node::event::Event as Kind;
use multiraft_proto::node::{ConnectionInfo, Event};
use prost_types::Timestamp;

use crate::text::escape;

/// The Unix timestamps of the years 1 to 9999, in seconds. The very first second is excluded, because some senders use it to mean an
/// unknown time.
const VALID_SECONDS: std::ops::RangeInclusive<i64> = -62_135_596_799..=253_402_300_799;

/// The category ("tone") of an event, which tells an operator how to regard it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tone {
    /// An operation has succeeded.
    Good,
    /// An operation has failed or was aborted.
    Bad,
    /// The leader or the membership has changed.
    Notice,
    /// A routine event.
    Quiet,
}

/// The parts of the line of text that displays an event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventText {
    /// The time in UTC, to the millisecond, or `-` if it is unknown.
    pub time: String,
    /// The event's name in the API, without `Event`.
    pub kind: &'static str,
    /// The event's category.
    pub tone: Tone,
    /// The event's fields as names and values, with the group first.
    pub fields: Vec<(&'static str, String)>,
}

impl EventText {
    /// Returns the group that the event is about, or `None` for an event about a connection.
    pub fn group(&self) -> Option<&str> {
        let group = self.fields.iter().find(|(name, _)| *name == "group");
        group.map(|(_, value)| value.as_str())
    }
}

/// The names of all events.
pub const KINDS: [&str; 14] = [
    "MemberReady",
    "LeaderUpdated",
    "MembershipChanged",
    "SendSnapshotStarted",
    "SendSnapshotCompleted",
    "SendSnapshotAborted",
    "SnapshotReceived",
    "SnapshotRecovered",
    "SnapshotCreated",
    "SnapshotCompacted",
    "LogCompacted",
    "LogDBCompacted",
    "ConnectionEstablished",
    "ConnectionFailed",
];

/// Converts an event into its displayed parts.
pub fn describe(event: &Event) -> EventText {
    let (tone, fields) = match &event.event {
        Some(kind) => describe_kind(kind),
        None => (Tone::Quiet, Vec::new()),
    };
    EventText {
        time: time_text(event.timestamp),
        kind: event.event.as_ref().map_or("Unknown", name_of),
        tone,
        fields,
    }
}

/// Returns the event's entry in [`KINDS`].
fn name_of(kind: &Kind) -> &'static str {
    match kind {
        Kind::MemberReady(_) => "MemberReady",
        Kind::LeaderUpdated(_) => "LeaderUpdated",
        Kind::MembershipChanged(_) => "MembershipChanged",
        Kind::SendSnapshotStarted(_) => "SendSnapshotStarted",
        Kind::SendSnapshotCompleted(_) => "SendSnapshotCompleted",
        Kind::SendSnapshotAborted(_) => "SendSnapshotAborted",
        Kind::SnapshotReceived(_) => "SnapshotReceived",
        Kind::SnapshotRecovered(_) => "SnapshotRecovered",
        Kind::SnapshotCreated(_) => "SnapshotCreated",
        Kind::SnapshotCompacted(_) => "SnapshotCompacted",
        Kind::LogCompacted(_) => "LogCompacted",
        Kind::LogdbCompacted(_) => "LogDBCompacted",
        Kind::ConnectionEstablished(_) => "ConnectionEstablished",
        Kind::ConnectionFailed(_) => "ConnectionFailed",
    }
}

fn describe_kind(kind: &Kind) -> (Tone, Vec<(&'static str, String)>) {
    match kind {
        Kind::MemberReady(e) => (Tone::Good, node_fields(e.group_id, e.node_id)),
        Kind::LeaderUpdated(e) => (Tone::Notice, leader_fields(e.group_id, e.term, e.leader)),
        Kind::MembershipChanged(e) => (Tone::Notice, node_fields(e.group_id, e.node_id)),
        Kind::SendSnapshotStarted(e) => (
            Tone::Quiet,
            transfer_fields(e.group_id, e.index, "to", e.to),
        ),
        Kind::SendSnapshotCompleted(e) => {
            (Tone::Good, transfer_fields(e.group_id, e.index, "to", e.to))
        }
        Kind::SendSnapshotAborted(e) => {
            (Tone::Bad, transfer_fields(e.group_id, e.index, "to", e.to))
        }
        Kind::SnapshotReceived(e) => (
            Tone::Good,
            transfer_fields(e.group_id, e.index, "from", e.from),
        ),
        Kind::SnapshotRecovered(e) => (Tone::Good, index_fields(e.group_id, e.index)),
        Kind::SnapshotCreated(e) => (Tone::Quiet, index_fields(e.group_id, e.index)),
        Kind::SnapshotCompacted(e) => (Tone::Quiet, index_fields(e.group_id, e.index)),
        Kind::LogCompacted(e) => (Tone::Quiet, index_fields(e.group_id, e.index)),
        Kind::LogdbCompacted(e) => (Tone::Quiet, index_fields(e.group_id, e.index)),
        Kind::ConnectionEstablished(e) => (Tone::Good, connection_fields(e.info.as_ref())),
        Kind::ConnectionFailed(e) => (Tone::Bad, connection_fields(e.info.as_ref())),
    }
}

fn node_fields(group: u32, node: u64) -> Vec<(&'static str, String)> {
    vec![("group", group.to_string()), ("node", node.to_string())]
}

fn leader_fields(group: u32, term: u64, leader: u64) -> Vec<(&'static str, String)> {
    let leader = if leader == 0 {
        "none".to_owned()
    } else {
        leader.to_string()
    };
    vec![
        ("group", group.to_string()),
        ("term", term.to_string()),
        ("leader", leader),
    ]
}

fn index_fields(group: u32, index: u64) -> Vec<(&'static str, String)> {
    vec![("group", group.to_string()), ("index", index.to_string())]
}

/// Returns the fields of a snapshot transfer. `direction` is `to` or `from`, and becomes the name of the field for `node`.
fn transfer_fields(
    group: u32,
    index: u64,
    direction: &'static str,
    node: u64,
) -> Vec<(&'static str, String)> {
    let mut fields = index_fields(group, index);
    fields.push((direction, node.to_string()));
    fields
}

fn connection_fields(info: Option<&ConnectionInfo>) -> Vec<(&'static str, String)> {
    let Some(info) = info else { return Vec::new() };
    // A connection carries either snapshots or Raft messages.
    let carries = if info.snapshot { "snapshots" } else { "raft" };
    vec![
        ("peer", escape(info.address.as_bytes())),
        ("carries", carries.to_owned()),
    ]
}

fn time_text(timestamp: Option<Timestamp>) -> String {
    let valid_time = timestamp.filter(|time| VALID_SECONDS.contains(&time.seconds));
    let Some(Timestamp { seconds, nanos }) = valid_time else {
        return "-".to_owned();
    };
    let whole_seconds = Timestamp { seconds, nanos: 0 }.to_string();
    let millis = nanos.clamp(0, 999_999_999) / 1_000_000;
    format!("{}.{millis:03}Z", whole_seconds.trim_end_matches('Z'))
}
