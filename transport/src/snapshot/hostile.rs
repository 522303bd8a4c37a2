//! A fuzzing harness: turns arbitrary bytes into the actions of a snapshot sender that violates the protocol.
//!
//! A correct sender first sends an *offer*, which describes the snapshot file, and then the file in *chunks* ([`super::wire`]). The
//! receiver keeps an incomplete file as a *partial* file, so that a new connection can resume it. When the file is complete, the
//! receiver *delivers* an `InstallSnapshot` message for Raft.
//!
//! Every parameter `data` is the remaining fuzz input. A function consumes bytes from its front to make its choices.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use multiraft_engine::raft::effects::Snapshot;
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::snapshot::SnapshotStore;
use multiraft_engine::types::{GroupId, Index, NodeId, Term};

use super::receiver::{Ends, Incoming, Receiver};
use super::wire::{self, Frame, Offer, Refusal, Taken};
use crate::config::SnapshotLimits;
use crate::error::Error;

/// The maximum number of partial files of the receiver under test.
const MAX_PARTIALS: usize = 2;
/// The number of the sender's concurrent connections.
const CONNECTIONS: usize = 3;

/// Interprets `data` as a sequence of steps against a receiver with this store: offers, chunks, raw bytes, broken connections and
/// clock advances. Returns the messages that the receiver delivered.
///
/// # Panics
/// As [`Hostile::step`].
pub fn play(mut data: &[u8], store: &Arc<dyn SnapshotStore>) -> Vec<Envelope> {
    let mut hostile = Hostile::new(store, Vec::new());
    let mut delivered = Vec::new();
    while data.has_remaining() {
        delivered.extend(hostile.step(&mut data));
    }
    delivered
}

/// A valid snapshot file with its correct offer.
#[derive(Debug, Clone)]
pub struct Genuine {
    /// The offer that describes the file.
    pub offer: Offer,
    /// The file's contents.
    pub file: Bytes,
}

/// The misbehaving sender, its connections, and the receiver under test.
pub struct Hostile {
    store: Arc<dyn SnapshotStore>,
    receiver: Arc<Receiver>,
    /// How long the receiver keeps a partial file that does not grow.
    retention: Duration,
    connections: Vec<Connection>,
    files: Vec<Genuine>,
    now: Duration,
}

impl Hostile {
    /// Creates a sender and a new receiver with this store. The sender can send `files`, intact or corrupted.
    pub fn new(store: &Arc<dyn SnapshotStore>, files: Vec<Genuine>) -> Self {
        let limits = SnapshotLimits {
            parallel_receives: MAX_PARTIALS,
            ..SnapshotLimits::default()
        };
        let receiver = Receiver::new(Arc::clone(store), &limits);
        Self {
            store: Arc::clone(store),
            connections: (0..CONNECTIONS)
                .map(|_| Connection::new(&receiver))
                .collect(),
            receiver,
            retention: limits.partial_retention,
            files,
            now: Duration::ZERO,
        }
    }

    /// Returns the receiver, so that other senders can use it too.
    pub fn receiver(&self) -> &Arc<Receiver> {
        &self.receiver
    }

    /// Returns the simulated time.
    pub fn now(&self) -> Duration {
        self.now
    }

    /// Breaks all connections, and opens new ones.
    pub fn hang_up(&mut self) {
        let connections = self.connections.iter_mut();
        connections.for_each(|connection| *connection = Connection::new(&self.receiver));
    }

    /// Advances the time until all existing partial files have expired.
    pub fn wait(&mut self) {
        self.now += self.retention;
        self.receiver.expire(self.now);
    }

    /// Decodes one step from the front of `data`, which must not be empty, and runs it. Returns the delivered messages.
    ///
    /// # Panics
    /// Panics if the receiver violates an invariant: it exceeds its limit of partial files, delivers a message without its file,
    /// or sends a response that does not decode.
    pub fn step(&mut self, data: &mut &[u8]) -> Vec<Envelope> {
        let step = data.get_u8();
        // The high four bits select the connection, and the low four bits the action.
        let connection = &mut self.connections[usize::from(step >> 4) % CONNECTIONS];
        match step & 0xF {
            0 => *connection = Connection::new(&self.receiver),
            1 => {
                self.now += self.retention / 2;
                self.receiver.expire(self.now);
            }
            2 => connection.unread.extend_from_slice(&take_bytes(data)),
            3 => connection.send(&Frame::Offer(arbitrary_offer(data))),
            4 => connection.offer_arbitrary_bytes(data),
            5 => connection.offer_genuine(&self.files, data),
            6 => connection.offer_with_wrong_field(&self.files, data),
            7 => connection.send(&Frame::Chunk {
                offset: take_byte(data).into(),
                bytes: take_bytes(data),
            }),
            8 => connection.send(&wrong_direction_frame(data)),
            9 => connection.send_damaged_chunk(take_byte(data)),
            10 => connection.unread.extend_from_slice(&truncated_frame(data)),
            _ => connection.send_next_chunk(),
        }
        let delivered = connection.feed_receiver(self.now);
        let is_closed = delivered.is_none();
        if is_closed {
            *connection = Connection::new(&self.receiver);
        }
        assert!(
            self.receiver.partials() <= MAX_PARTIALS,
            "more partial files than allowed"
        );
        let delivered = delivered.unwrap_or_default();
        for envelope in &delivered {
            check_delivered(self.store.as_ref(), envelope);
        }
        delivered
    }
}

/// Panics unless the message is an `InstallSnapshot` whose file is in the store, with the same index, term and membership.
fn check_delivered(store: &dyn SnapshotStore, envelope: &Envelope) {
    let Message::InstallSnapshot { snapshot } = &envelope.message else {
        panic!("delivered something else");
    };
    let file = store.open(envelope.group, snapshot.index);
    assert!(file.is_ok(), "delivered without its file");
    assert!(
        store.of(envelope.group).contains(snapshot),
        "delivered with another description than its file's"
    );
}

/// One simulated connection, with both of its ends.
struct Connection {
    /// The receiver's end. The other fields are the sender's.
    incoming: Incoming,
    /// The bytes that were sent, but that the receiver has not read yet.
    unread: BytesMut,
    /// The contents of the last offered file. An offer from `arbitrary_offer` has no file, and leaves this field unchanged.
    file: Bytes,
    /// The number of bytes of `file` that the receiver has acknowledged.
    acked: u64,
}

impl Connection {
    fn new(receiver: &Arc<Receiver>) -> Self {
        let node = |id| NodeId::new(id).expect("not 0");
        // These values are arbitrary. `incarnation` is the id of the sender's data directory.
        let ends = Ends {
            from: node(1),
            incarnation: 7,
            to: node(2),
        };
        Self {
            incoming: receiver.connection(ends),
            unread: BytesMut::new(),
            file: Bytes::new(),
            acked: 0,
        }
    }

    fn send(&mut self, frame: &Frame) {
        self.unread.extend_from_slice(&wire::encode(frame));
    }

    /// Offers arbitrary bytes as a file, with their correct length and checksum. A store that parses its files will reject them.
    fn offer_arbitrary_bytes(&mut self, data: &mut &[u8]) {
        self.file = take_bytes(data);
        let checksum = crc32fast::hash(&self.file);
        let offer = offer_for(data, self.file.len() as u64, checksum);
        self.send(&Frame::Offer(offer));
    }

    fn offer_genuine(&mut self, files: &[Genuine], data: &mut &[u8]) {
        if let Some(genuine) = choose(files, data) {
            self.file = genuine.file.clone();
            self.send(&Frame::Offer(genuine.offer.clone()));
        }
    }

    /// Sends an offer for a valid file, with one field falsified.
    fn offer_with_wrong_field(&mut self, files: &[Genuine], data: &mut &[u8]) {
        let Some(genuine) = choose(files, data) else {
            return;
        };
        self.file = genuine.file.clone();
        let mut offer = genuine.offer.clone();
        let snapshot = &mut offer.snapshot;
        match take_byte(data) % 8 {
            0 => offer.bytes += 1,
            1 => offer.bytes -= 1,
            2 => offer.bytes = arbitrary_length(data),
            3 => offer.checksum ^= 1,
            4 => offer.group.0 ^= 3,
            5 => snapshot.index = snapshot.index.next(),
            6 => snapshot.term.0 += 1,
            _ => *snapshot.membership = Membership::default(),
        }
        self.send(&Frame::Offer(offer));
    }

    /// Sends the next chunk of the offered file, if any bytes remain.
    fn send_next_chunk(&mut self) {
        if let Some(bytes) = self.next_chunk_bytes() {
            let offset = self.acked;
            self.send(&Frame::Chunk { offset, bytes });
        }
    }

    /// Sends the next chunk with one bit flipped, in a frame whose checksum is correct.
    fn send_damaged_chunk(&mut self, position: u8) {
        if let Some(bytes) = self.next_chunk_bytes() {
            let (offset, mut bytes) = (self.acked, bytes.to_vec());
            let at = usize::from(position) % bytes.len();
            bytes[at] ^= 1 << (position % 8);
            let bytes = bytes.into();
            self.send(&Frame::Chunk { offset, bytes });
        }
    }

    /// Returns the next chunk: half of the unacknowledged bytes, and at least 64 if that many remain.
    fn next_chunk_bytes(&self) -> Option<Bytes> {
        let first = usize::try_from(self.acked).unwrap_or(usize::MAX);
        let rest = self.file.get(first..)?.len();
        let count = (rest / 2).max(64).min(rest);
        (count > 0).then(|| self.file.slice(first..first + count))
    }

    /// Feeds all sent bytes to the receiver. Returns the delivered messages, or `None` if the receiver closes the connection.
    fn feed_receiver(&mut self, now: Duration) -> Option<Vec<Envelope>> {
        let mut delivered = Vec::new();
        let mut handle_frames = || -> Result<(), Error> {
            while let Taken::Frame(frame) = wire::take(&mut self.unread)? {
                let (replies, message) = self.incoming.on_frame_to_end(frame, now)?;
                for reply in replies {
                    assert_eq!(wire::decode(wire::encode(&reply)).ok(), Some(reply.clone()));
                    if let Frame::Resume { offset } | Frame::Ack { offset } = reply {
                        self.acked = offset;
                    }
                }
                delivered.extend(message);
            }
            Ok(())
        };
        match handle_frames() {
            Ok(()) => Some(delivered),
            Err(_) => None,
        }
    }
}

/// Picks one of `files` by the next input byte. Returns `None` if there are none.
fn choose<'a>(files: &'a [Genuine], data: &mut &[u8]) -> Option<&'a Genuine> {
    let at = usize::from(take_byte(data)).checked_rem(files.len())?;
    files.get(at)
}

/// Returns an offer for a file of this length and checksum. The group and the index come from small ranges, so offers often collide.
fn offer_for(data: &mut &[u8], bytes: u64, checksum: u32) -> Offer {
    Offer {
        group: GroupId((take_byte(data) % 4).into()),
        term: Term(take_byte(data).into()),
        snapshot: Snapshot {
            index: Index((1 + take_byte(data) % 3).into()),
            term: Term(1),
            membership: Box::new(Membership::default()),
        },
        bytes,
        checksum,
    }
}

/// Returns an offer with an arbitrary length and checksum, which belong to no file.
fn arbitrary_offer(data: &mut &[u8]) -> Offer {
    let bytes = arbitrary_length(data);
    let checksum = take_byte(data).into();
    offer_for(data, bytes, checksum)
}

/// Returns an arbitrary length: a small number, a power of two, or the maximum.
fn arbitrary_length(data: &mut &[u8]) -> u64 {
    match take_byte(data) {
        few @ 0..=63 => few.into(),
        u8::MAX => u64::MAX,
        many => 1 << (many % 64),
    }
}

/// Returns the header of a long frame whose body is never sent.
fn truncated_frame(data: &mut &[u8]) -> [u8; wire::HEADER_BYTES] {
    let mut header = [0; wire::HEADER_BYTES];
    // Byte 6 is the third byte of the body's little-endian length, so the length is a multiple of 64 KiB. Byte 8 is the frame's kind.
    (header[6], header[8]) = (take_byte(data), take_byte(data) % 3);
    header
}

/// Returns a frame that only a receiver may send.
fn wrong_direction_frame(data: &mut &[u8]) -> Frame {
    let offset = take_byte(data).into();
    match take_byte(data) % 5 {
        0 => Frame::Resume { offset },
        1 => Frame::Ack { offset },
        2 => Frame::Refuse(Refusal::Busy),
        3 => Frame::Alive,
        _ => Frame::Done,
    }
}

/// Takes one byte of the input, or returns 0 at its end.
fn take_byte(data: &mut &[u8]) -> u8 {
    data.try_get_u8().unwrap_or(0)
}

/// Takes a length byte and then that many bytes, or all that remain.
fn take_bytes(data: &mut &[u8]) -> Bytes {
    let length = usize::from(take_byte(data)).min(data.len());
    data.copy_to_bytes(length)
}
