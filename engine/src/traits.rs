//! The engine's interfaces to the log and the network: [`Log`], [`Transport`], and the observers through which they call back.
//!
//! The engine calls them from its *shards*, which are event loops that each run many groups.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::block::Block;
use crate::raft::message::{Envelope, Message};
use crate::snapshot::{SnapshotSending, Travelling};
use crate::types::{GroupId, HardState, Index, NodeId, Term};

/// The changes of one group in one loop iteration, which must become durable atomically.
///
/// The log applies them in the order in which the fields are declared.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupWrite {
    /// The group.
    pub group: GroupId,
    /// Delete all stored data of the group before the other fields take effect.
    pub remove: bool,
    /// Replace the group's *description*: the engine's metadata, such as the membership, which is opaque to the log. This creates the
    /// group if it is new.
    pub meta: Option<Bytes>,
    /// Drop all entries, and continue the log after this index and term: the last entry of an installed snapshot (Raft §7).
    pub restart_after: Option<(Index, Term)>,
    /// Entries up to and including this index are no longer needed.
    pub compact_to: Option<Index>,
    /// Drop all entries from this index on. `blocks` starts at or before this index.
    pub truncate_from: Option<Index>,
    /// The entries to append. A *block* is an encoded run of entries of one term. The fields above take effect first, and the first
    /// block must then start directly after the log's last entry.
    pub blocks: Vec<Block>,
    /// The new hard state.
    pub hard_state: Option<HardState>,
}

impl GroupWrite {
    /// Creates an empty write.
    pub fn new(group: GroupId) -> Self {
        Self {
            group,
            remove: false,
            meta: None,
            restart_after: None,
            compact_to: None,
            truncate_from: None,
            blocks: Vec::new(),
            hard_state: None,
        }
    }

    /// Whether the write changes nothing.
    pub fn is_empty(&self) -> bool {
        *self == Self::new(self.group)
    }
}

/// The writes of one loop iteration of one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteBatch {
    /// The shard, as in [`LogObserver::on_durable`].
    pub shard: u32,
    /// The batch's sequence number, which rises by one for each batch of the shard.
    pub ticket: u64,
    /// At most one write for each group.
    pub writes: Vec<GroupWrite>,
    /// Replaces the *node record*: the engine's metadata about the node as a whole, which is opaque to the log.
    pub node_record: Option<Bytes>,
}

/// The [node record](WriteBatch::node_record) as the log holds it when the node starts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StoredNode {
    /// The record as last written. It is empty if there is none.
    pub record: Bytes,
    /// Whether the log may have lost durable writes of unknown groups, or a later record. The next write of the record clears it.
    pub may_have_forgotten: bool,
}

/// A group as the log holds it when the node starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredGroup {
    /// The group.
    pub group: GroupId,
    /// Its description (`GroupWrite::meta`), as last written.
    pub meta: Bytes,
    /// Its hard state, as last written.
    pub hard_state: HardState,
    /// The index and term of the last compacted entry, or zeros if the log was never compacted.
    pub compacted: (Index, Term),
    /// `(first index, last index, term)` of each run of entries of one term, in index order and without gaps.
    pub terms: Vec<(Index, Index, Term)>,
    /// Whether the log may have lost durable writes of this group. The next write of its description clears it.
    pub may_have_forgotten: bool,
}

/// Why a log operation failed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages name the fields")]
pub enum LogError {
    /// The entry was compacted. This is normal: the peer needs a snapshot instead.
    #[error("group {group}: entry {index} was compacted, the first kept is {first}")]
    Compacted {
        group: GroupId,
        index: Index,
        first: Index,
    },
    /// The index is beyond the last entry, or the group is not stored.
    #[error("group {group}: entry {index} is not in the log")]
    NotFound { group: GroupId, index: Index },
    /// Stored bytes no longer match their checksum.
    #[error("group {group}: entry {index} is damaged on disk")]
    Damaged { group: GroupId, index: Index },
    /// The log has failed permanently ("is fenced"), because a failed sync may have dropped dirty pages. Repair the disk, and
    /// restart the node.
    #[error("the log is fenced after a failed write or sync: {0}")]
    Fenced(Arc<std::io::Error>),
    /// Reading failed.
    #[error("reading the log failed: {0}")]
    Io(Arc<std::io::Error>),
}

/// Whether the log has the capacity ("room") for new entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Room {
    /// The log accepts new entries.
    #[default]
    Free,
    /// Too much data is queued for the disk. The log will accept entries again soon.
    Busy,
    /// The disk is full. The remaining space is reserved for hard states, truncations and compactions.
    Full,
}

/// The durable log of all groups of a node. Its *writer* is the thread that writes and syncs the batches of all shards.
pub trait Log: Send + Sync + 'static {
    /// Queues a batch for the writer, without waiting for the disk. The batches of one shard become durable in order, and
    /// [`LogObserver::on_durable`] reports that.
    fn append(&self, batch: WriteBatch) -> Result<(), LogError>;

    /// Returns the entries `first..=last` as blocks in index order, trimmed to that range. The result stops early at
    /// `max_bytes`, but always has at least one block. Appended batches are readable at once, even before they are durable.
    fn read(
        &self,
        group: GroupId,
        first: Index,
        last: Index,
        max_bytes: usize,
    ) -> Result<Vec<Block>, LogError>;

    /// The disk space of a group's entries from `first` to `last`, if the log knows it without reading them.
    fn stored_bytes(&self, _group: GroupId, _first: Index, _last: Index) -> Option<u64> {
        None
    }

    /// Returns all groups that were found when the log was opened. Called once, before the first append.
    fn take_stored_groups(&self) -> Vec<StoredGroup>;

    /// Returns the node record that was found when the log was opened.
    fn stored_node(&self) -> StoredNode;

    /// Returns whether new entries may be appended, from a leader or from a client.
    ///
    /// The caller must check this, because [`Log::append`] does not. Batches are written in order, so entries that do not fit
    /// would block the compaction that frees space.
    fn room(&self) -> Room;

    /// Whether the disk is not [full](Room::Full). A [busy](Room::Busy) log also has room in this sense.
    fn has_room(&self) -> bool {
        self.room() != Room::Full
    }

    /// Measures the disk's free space for [`Self::room`], because other files may have filled it since the log's last write. May block.
    fn measure_room(&self) {}

    /// Whether a few small entries still fit into the reserved space of a full disk. The engine asks this only for the groups that hold
    /// the cluster's metadata.
    fn has_reserve(&self) -> bool {
        false
    }

    /// Whether this group's entries may use the reserved space of a full disk. That is allowed if every quorum needs this replica.
    /// Without the reserve, such a group could not even commit the entries that free space.
    fn has_reserve_for(&self, _group: GroupId) -> bool {
        false
    }

    /// Sets the observer that receives the log's notifications.
    fn set_observer(&self, observer: Arc<dyn LogObserver>);
}

/// Receives the log's notifications. It is called on the writer's thread, so it must not block.
pub trait LogObserver: Send + Sync + 'static {
    /// All batches of `shard` up to `ticket` are on stable storage.
    fn on_durable(&self, shard: u32, ticket: u64);

    /// Like [`Self::on_durable`], but called when the writer has no other work. The observer may then use the writer's thread to
    /// process the event itself, if that is brief, and may call [`Log::append`].
    fn run_durable(&self, shard: u32, ticket: u64) {
        self.on_durable(shard, ticket);
    }

    /// A write or sync has failed, and no further batch will become durable.
    fn on_fenced(&self, error: &LogError);

    /// The disk space of a group's entries up to `index` was freed. Called some time after their compaction, with ascending
    /// indexes.
    fn on_reclaimed(&self, group: GroupId, index: Index);

    /// Some of the group's entries are unreadable, and `index` is the last of them. They keep the log from freeing the space of later
    /// entries of any group. The call is repeated until the unreadable entries are compacted.
    fn on_unreadable(&self, group: GroupId, index: Index);
}

/// A node's address for Raft traffic: a host name or IP address, and a port from 1 to 65535.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PeerAddress {
    /// Name or address, IPv6 without brackets.
    pub host: String,
    /// TCP port.
    pub port: u16,
}

/// The maximum length of a host name (RFC 1035), in bytes.
pub const MAX_HOST_BYTES: usize = 255;

impl PeerAddress {
    /// Whether an address that came from a peer is safe to store and to log.
    pub fn is_well_formed(&self) -> bool {
        let is_forbidden = |c: char| c.is_control() || c.is_whitespace();
        self.host.len() <= MAX_HOST_BYTES && !self.host.contains(is_forbidden)
    }
}

impl std::fmt::Display for PeerAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// Identifies an append, or a request to quiesce, that this node's transport has dropped.
///
/// A *quiesced* group is idle, and has paused its heartbeats and election timers. Its leader starts the pause with a *request to
/// quiesce*, which is [`Message::Quiesce`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unsent {
    /// The group.
    pub group: GroupId,
    /// The peer.
    pub to: NodeId,
    /// For an append, the index before its first entry. For a request to quiesce, the leader's commit index.
    pub prev: Index,
}

impl Unsent {
    /// Describes a dropped message, or returns `None` if its sender need not be notified.
    pub fn of(envelope: &Envelope) -> Option<Self> {
        let prev = match envelope.message {
            Message::AppendEntries { prev_index, .. } => prev_index,
            Message::Quiesce { commit, .. } => commit,
            _ => return None,
        };
        Some(Self {
            group: envelope.group,
            to: envelope.to,
            prev,
        })
    }
}

/// The maximum time between two frames from a peer that sends frequent pings. See [`Transport::pulses`].
pub const PULSE_PERIOD: Duration = Duration::from_millis(200);

/// The network between this node and its peers.
pub trait Transport: Send + Sync + 'static {
    /// Queues messages without blocking. Returns the appends and requests to quiesce that were dropped at once, so that their
    /// leaders need not discover the loss from the peer's responses.
    ///
    /// - Appends, snapshots and forwarded proposals to one peer stay in order among themselves.
    /// - All other messages also stay in order among themselves, but may overtake those three. Heartbeats and votes thus do not wait
    ///   for data.
    /// - No message is delivered twice.
    /// - A full queue, an unknown peer or a broken connection drops messages, which Raft tolerates.
    ///
    /// A transport should drop [`Message::WakeUp`] only when the connection breaks, because the engine does not repeat it. If it is lost,
    /// the replica wakes only at its next request, or at the end of its quiescence period.
    fn send(&self, envelopes: Vec<Envelope>) -> Vec<Unsent>;

    /// Like [`Self::send`], for a light load. The messages that `may_defer` accepts may wait a few milliseconds, and those of
    /// other groups may overtake them. The remaining messages may be written to the socket on the caller's thread.
    fn send_deferring(
        &self,
        envelopes: Vec<Envelope>,
        _may_defer: &dyn Fn(&Envelope) -> bool,
    ) -> Vec<Unsent> {
        self.send(envelopes)
    }

    /// Whether this node, which has lost its data, may replace the member that a group still lists under this node's id. `address` is
    /// that member's address. The result is true only if no other process with the same id still runs there.
    ///
    /// If such a process was seen earlier and the address is silent now, the process may only be restarting. The result is then true
    /// only if an operator has told this node to join (`is_join_requested`).
    ///
    /// The call never blocks. False can also mean that the check is not finished, so the caller asks again later.
    fn may_displace(&self, _address: &PeerAddress, _is_join_requested: bool) -> bool {
        true
    }

    /// Returns a liveness counter for each connected peer that sends a frame (messages or a ping) in every [`PULSE_PERIOD`]. The
    /// counter changes whenever bytes arrive, so an unchanged counter reveals a silent peer.
    fn pulses(&self) -> BTreeMap<NodeId, u64> {
        BTreeMap::new()
    }

    /// Sends a [`Message::InstallSnapshot`] together with the snapshot's file, on a separate connection. Never blocks. Each
    /// transfer ends with exactly one call of [`TransportObserver::on_snapshot_sending`] whose state is not `Started`.
    fn send_snapshot(&self, envelope: Envelope);

    /// Replaces a peer's addresses, of which there is at least one. The transport connects in the background, and tries them
    /// in order. It keeps a working connection.
    fn set_peer(&self, node: NodeId, addresses: Vec<PeerAddress>);

    /// Stops dialling a peer that is no longer a member of any group on this node. An existing connection stays open until it
    /// ends, because the peer may still ask whether it was removed.
    fn forget_peer(&self, node: NodeId);

    /// Adds a tentative address for a peer that is not yet a member of any group on this node. The address is used until it fails.
    fn introduce_peer(&self, node: NodeId, address: PeerAddress);

    /// Sets the observer that receives messages and connection events, and starts the transport.
    fn set_observer(&self, observer: Arc<dyn TransportObserver>);

    /// Closes all connections, and waits for the transport's threads to end.
    fn shut_down(&self);
}

/// A state change of an outgoing connection. Each `Established` is followed by exactly one `Broken` or `Closed`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionState {
    /// The connection was established.
    Established,
    /// A connection attempt failed. The reconnection backoff limits how often this is reported.
    Failed,
    /// An established connection broke.
    Broken,
    /// An established connection was closed, because it is not needed.
    Closed,
}

/// The kind of traffic on a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionKind {
    /// Messages of all groups.
    Messages,
    /// Snapshot files.
    Snapshots,
}

/// The longest [note](crate::meetings), in bytes.
pub const MAX_NOTE_BYTES: usize = 4 << 20;

/// The occasion of a [note](crate::meetings).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoteKind {
    /// A connection begins. The note must reach the peer before any message.
    First,
    /// The transport looks for news, about once in each second. It sends the note only if that has changed.
    Periodic,
}

/// Receives the transport's messages and notifications. It is called on the transport's threads, sometimes under the
/// transport's locks, so it must neither block nor call the transport.
pub trait TransportObserver: Send + Sync + 'static {
    /// Receives validated messages from one peer. In each, `from` is the connection's peer and `to` is this node.
    fn on_messages(&self, envelopes: Vec<Envelope>);

    /// Like [`Self::on_messages`], but called without any lock held. The observer may then use the calling thread to process the
    /// messages itself, if that is brief, and may call the transport.
    fn run_messages(&self, envelopes: Vec<Envelope>) {
        self.on_messages(envelopes);
    }

    /// Returns the [note](crate::meetings) for a peer, if this node sends notes.
    fn note_for(&self, _node: NodeId, _kind: NoteKind) -> Option<Bytes> {
        None
    }

    /// Receives a peer's note, in its order among that peer's messages.
    fn on_note(&self, _node: NodeId, _incarnation: u64, _note: &[u8]) {}

    /// The state of an outgoing connection to `node` has changed.
    fn on_connection(
        &self,
        node: NodeId,
        address: &PeerAddress,
        kind: ConnectionKind,
        state: ConnectionState,
    );

    /// Reports the progress of a snapshot transfer to a peer. `snapshot` identifies the transfer, and `sending` is its new state.
    /// The reports of one transfer arrive in order.
    fn on_snapshot_sending(&self, snapshot: Travelling, sending: SnapshotSending);

    /// Whether a snapshot of `group` from the node `from` may be stored. Called before its first byte is written. May block.
    fn admits_snapshot(&self, _group: GroupId, _from: NodeId) -> bool {
        true
    }

    /// A snapshot has arrived, and its file is complete and durable in the local store. `envelope` holds the leader's
    /// `InstallSnapshot`, which was validated like any other message.
    fn on_snapshot_received(&self, envelope: Envelope);

    /// The process of `node` has ended or is unreachable: it reset or refused a connection. The groups that it led need not
    /// wait for a whole election timeout.
    ///
    /// A transport must call this whenever a connection ends or is replaced. Quiesced groups exchange no messages, so they have
    /// no other way to notice the loss of their leader.
    fn on_peer_down(&self, node: NodeId);
}
