//! What the engine asks of the log and the network, and what they tell the engine.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::block::Block;
use crate::raft::message::{Envelope, Message};
use crate::snapshot::{SnapshotSending, Travelling};
use crate::types::{GroupId, HardState, Index, NodeId, Term};

/// What one group wants made durable in one turn, as one atomic unit.
///
/// Applied in the order of the fields: removal, creation, restart, compaction, truncation, blocks,
/// hard state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupWrite {
    /// The group.
    pub group: GroupId,
    /// Delete all that is stored of the group before the rest of this write takes effect.
    pub remove: bool,
    /// Replace the group's description (opaque here; creates the group if it is new).
    pub meta: Option<Bytes>,
    /// Drop all entries: the log goes on after this one, the last that an installed snapshot covers
    /// (Raft §7).
    pub restart_after: Option<(Index, Term)>,
    /// Entries up to and including this index are no longer needed.
    pub compact_to: Option<Index>,
    /// Drop all entries from this index on; the blocks below start at or before it.
    pub truncate_from: Option<Index>,
    /// Appended after what is there: the first starts at last + 1.
    pub blocks: Vec<Block>,
    /// The new hard state.
    pub hard_state: Option<HardState>,
}

impl GroupWrite {
    /// A write that asks for nothing yet.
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

    /// Whether it asks for nothing.
    pub fn is_empty(&self) -> bool {
        *self == Self::new(self.group)
    }
}

/// What one shard wants durable at the end of one turn.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteBatch {
    /// The shard, as in [`LogObserver::on_durable`].
    pub shard: u32,
    /// Rising by one for each batch of a shard.
    pub ticket: u64,
    /// Each group at most once.
    pub writes: Vec<GroupWrite>,
}

/// A group as the log holds it when the node starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredGroup {
    /// The group.
    pub group: GroupId,
    /// Its description, as last written.
    pub meta: Bytes,
    /// Its hard state, as last written.
    pub hard_state: HardState,
    /// The entry before the first one kept: what compaction removed last; zero if nothing.
    pub compacted: (Index, Term),
    /// `(first index, last index, term)` of each run of entries of one term, gapless.
    pub terms: Vec<(Index, Index, Term)>,
}

/// Why the log refused.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages name the fields")]
pub enum LogError {
    /// Expected: the peer needs a snapshot instead.
    #[error("group {group}: entry {index} was compacted, the first kept is {first}")]
    Compacted {
        group: GroupId,
        index: Index,
        first: Index,
    },
    /// Asked beyond the last entry, or for a group that is not stored.
    #[error("group {group}: entry {index} is not in the log")]
    NotFound { group: GroupId, index: Index },
    /// Stored bytes no longer match their checksum.
    #[error("group {group}: entry {index} is damaged on disk")]
    Damaged { group: GroupId, index: Index },
    /// Final: a failed sync may have dropped dirty pages. Restart after the disk is mended.
    #[error("the log is fenced after a failed write or sync: {0}")]
    Fenced(Arc<std::io::Error>),
    /// Reading failed.
    #[error("reading the log failed: {0}")]
    Io(Arc<std::io::Error>),
}

/// Whether the log takes new entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Room {
    /// It does.
    #[default]
    Free,
    /// More is queued for the disk than it should be: soon again.
    Busy,
    /// The disk is full. What is left is kept for hard states, truncations and compactions.
    Full,
}

/// The durable log of all groups of a node.
pub trait Log: Send + Sync + 'static {
    /// Queues a batch for the writer; never waits for the disk. Batches of one shard become
    /// durable in order, and [`LogObserver::on_durable`] tells it.
    fn append(&self, batch: WriteBatch) -> Result<(), LogError>;

    /// Blocks that cover the entries from `first` on, in order and cut exactly at `first` and
    /// `last`; at least one block, then no more than `max_bytes`. Sees appended batches at once,
    /// durable or not.
    fn read(
        &self,
        group: GroupId,
        first: Index,
        last: Index,
        max_bytes: usize,
    ) -> Result<Vec<Block>, LogError>;

    /// The disk space of a group's entries from `first` to `last`, if the log knows it without reading them.
    #[doc(hidden)]
    fn stored_bytes(&self, _group: GroupId, _first: Index, _last: Index) -> Option<u64> {
        None
    }

    /// All groups found when the log was opened. Taken once, before the first append.
    fn take_stored_groups(&self) -> Vec<StoredGroup>;

    /// Whether new entries may be appended, a leader's or a client's. The log trusts its caller here: batches stay
    /// in order, so entries for which there is no room would hold up the compaction that makes some.
    fn room(&self) -> Room;

    /// Whether the disk has room for new entries. Hard states, truncations and compactions have a reserve.
    fn has_room(&self) -> bool {
        self.room() != Room::Full
    }

    /// Whether a full disk still takes a few small entries.
    #[doc(hidden)]
    fn has_reserve(&self) -> bool {
        false
    }

    /// Whether a full disk still takes the entries of this group, because its quorum needs them to free space.
    #[doc(hidden)]
    fn has_reserve_for(&self, _group: GroupId) -> bool {
        false
    }

    /// Who is told of durable batches from now on.
    fn set_observer(&self, observer: Arc<dyn LogObserver>);
}

/// Told by the log's writer, on its thread: must not block.
pub trait LogObserver: Send + Sync + 'static {
    /// All batches of `shard` up to `ticket` are on stable storage.
    fn on_durable(&self, shard: u32, ticket: u64);

    /// The same from a writer that has nothing else to do. The observer may work briefly, and may append.
    #[doc(hidden)]
    fn run_durable(&self, shard: u32, ticket: u64) {
        self.on_durable(shard, ticket);
    }

    /// A write or sync failed; nothing becomes durable any more.
    fn on_fenced(&self, error: &LogError);

    /// The space of a group's entries up to this one was given back: nothing of them is left in the log. Told
    /// some time after they were compacted, with rising indexes.
    fn on_reclaimed(&self, group: GroupId, index: Index);

    /// The log cannot give back the group's entries that end at this one, which it has to keep: as long as they
    /// are needed no space of later entries is given back either, of any group. Told again while it is so.
    fn on_unreadable(&self, group: GroupId, index: Index);
}

/// Where a node is reached for Raft: host name or IP address, and port 1..=65535.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PeerAddress {
    /// Name or address, IPv6 without brackets.
    pub host: String,
    /// TCP port.
    pub port: u16,
}

/// The longest host name there is (RFC 1035), in bytes.
pub const MAX_HOST_BYTES: usize = 255;

impl PeerAddress {
    /// Whether a peer's word for it may be kept and shown in logs.
    pub fn is_well_formed(&self) -> bool {
        let is_odd = |c: char| c.is_control() || c.is_whitespace();
        self.host.len() <= MAX_HOST_BYTES && !self.host.contains(is_odd)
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

/// An append, or the word of a leader that rests, which this node's transport has dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unsent {
    /// The group.
    pub group: GroupId,
    /// The peer.
    pub to: NodeId,
    /// The entry before the append's first one; the commit index of who rests.
    pub prev: Index,
}

impl Unsent {
    /// Describes a dropped message if its sender has to know.
    pub fn of(envelope: &Envelope) -> Option<Self> {
        let prev = match envelope.message {
            Message::AppendEntries { prev_index, .. } => prev_index,
            Message::Rest { commit, .. } => commit,
            _ => return None,
        };
        Some(Self {
            group: envelope.group,
            to: envelope.to,
            prev,
        })
    }
}

/// The longest pause between two frames of a peer that has a pulse: see [`Transport::pulses`].
#[doc(hidden)]
pub const PULSE_PERIOD: Duration = Duration::from_millis(200);

/// The way to the other nodes.
pub trait Transport: Send + Sync + 'static {
    /// Queues messages; never blocks. Appends, snapshots and forwarded proposals to one peer keep their
    /// order among each other, and so does all else, which may overtake them: heartbeats and votes do
    /// not wait behind data. None arrives twice. A full queue, an unknown peer or a broken connection
    /// drops them, which Raft mends. Returns those that were dropped at once and whose
    /// leaders need not find that out from the peer: see [`Unsent`].
    ///
    /// [`Message::AmIMember`] also wakes a quiesced replica, and is then sent once. A transport should lose it only with
    /// its connection. The replica otherwise wakes at its next request, or at the end of its quiescence period.
    fn send(&self, envelopes: Vec<Envelope>) -> Vec<Unsent>;

    /// The same for a light load. The messages that `may_defer` accepts may wait some milliseconds, and other groups may
    /// overtake them. The caller's thread may write the others.
    #[doc(hidden)]
    fn send_deferring(
        &self,
        envelopes: Vec<Envelope>,
        _may_defer: &dyn Fn(&Envelope) -> bool,
    ) -> Vec<Unsent> {
        self.send(envelopes)
    }

    /// Whether no other process with this node's id runs at `address`. Never blocks: the caller asks again.
    /// With a call of Join, a silent address counts as vacant.
    #[doc(hidden)]
    fn may_displace(&self, _address: &PeerAddress, _is_called: bool) -> bool {
        true
    }

    /// The connected peers that send a frame in each [`PULSE_PERIOD`], each with a number that changes with every frame.
    #[doc(hidden)]
    fn pulses(&self) -> BTreeMap<NodeId, u64> {
        BTreeMap::new()
    }

    /// Sends the file of the snapshot that this [`crate::raft::message::Message::InstallSnapshot`]
    /// names, on a connection of its own, and with it the message; never blocks. Always ends with
    /// one [`TransportObserver::on_snapshot_sending`] that is not `Started`.
    fn send_snapshot(&self, envelope: Envelope);

    /// Learns where a peer is reached, at least one address, in place of all that it was told before;
    /// connects in the background, and tries them in turn. A connection that works is not left.
    fn set_peer(&self, node: NodeId, addresses: Vec<PeerAddress>);

    /// No group of this node names a peer any more: it is not looked for. A connection with it stays until
    /// it ends, for the peer may still ask whether it was removed.
    fn forget_peer(&self, node: NodeId);

    /// Learns where a peer may be that no group names yet: the address counts until it fails once.
    fn introduce_peer(&self, node: NodeId, address: PeerAddress);

    /// Who gets messages and news of connections from now on; starts the work.
    fn set_observer(&self, observer: Arc<dyn TransportObserver>);

    /// Ends all connections and threads; returns when they are gone.
    fn shut_down(&self);
}

/// A change of an outgoing connection. Each that was established ends once: broken or closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionState {
    /// It came up.
    Established,
    /// It could not be made; paced by the back-off.
    Failed,
    /// It was up, and broke.
    Broken,
    /// It was up, and is not needed any more.
    Closed,
}

/// What a connection carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionKind {
    /// Messages of all groups.
    Messages,
    /// Files of snapshots.
    Snapshots,
}

/// Told by the transport, on its threads, some of it under its locks: must not block, and must not call
/// the transport.
pub trait TransportObserver: Send + Sync + 'static {
    /// Checked messages from one peer: `from` is the connection's node, `to` is this node.
    fn on_messages(&self, envelopes: Vec<Envelope>);

    /// The same from a caller that holds no lock. The observer may work briefly, and may call the transport.
    #[doc(hidden)]
    fn run_messages(&self, envelopes: Vec<Envelope>) {
        self.on_messages(envelopes);
    }

    /// An outgoing connection to `node` changed.
    fn on_connection(
        &self,
        node: NodeId,
        address: &PeerAddress,
        kind: ConnectionKind,
        state: ConnectionState,
    );

    /// A snapshot on its way to a peer; in order for each.
    fn on_snapshot_sending(&self, snapshot: Travelling, sending: SnapshotSending);

    /// Whether a snapshot of `group` from this node may be stored; asked before its first byte is written. May block.
    fn admits_snapshot(&self, _group: GroupId, _from: NodeId) -> bool {
        true
    }

    /// A snapshot has arrived: its file is whole and durable in our store. The message is that of
    /// its leader, as checked as any other.
    fn on_snapshot_received(&self, envelope: Envelope);

    /// The process of `node` is gone or cannot be reached: its end reset or refused us. Groups
    /// led there need not wait for a whole election timeout. A transport has to tell this whenever a connection has
    /// ended or was replaced: resting groups send nothing, and notice the loss of a leader in no other way.
    fn on_peer_down(&self, node: NodeId);
}
