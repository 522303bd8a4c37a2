//! Frames on their way: the real codec's bytes, and what a network does to them.
//!
//! Each lane of the transport has frames of its own here: so control messages overtake data, and data
//! control messages, as far as the contract lets them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::types::NodeId;
use multiraft_judges_wire::codec::{Item, decode, encode};
use multiraft_judges_wire::queue::Lane;
use rand::RngExt;

use super::dice::Dice;
use super::faults::{Counters, Fault, FaultSet};

/// Bytes that messages are encoded into, before more are asked of the allocator.
const ARENA_BYTES: usize = 64 << 10;

/// One message's bytes: head and blocks.
type Encoded = (Bytes, Bytes);

/// A message on its way.
struct Sent {
    bytes: Encoded,
    may_repeat: bool,
    is_rest: bool,
    is_call: bool,
}

/// A frame of one peer to another.
struct Frame {
    from: NodeId,
    to: NodeId,
    /// The sender's, as its end of the connection said.
    incarnation: u64,
    messages: Vec<Encoded>,
}

/// All links.
#[derive(Default)]
pub struct Network {
    /// By tick of arrival, then by order of sending.
    frames: BTreeMap<(u64, u64), Frame>,
    sent: u64,
    /// Where heads are encoded.
    arena: BytesMut,
    /// Cut links, from and to.
    pub cut: BTreeSet<(NodeId, NodeId)>,
    /// All that was sent, frame by frame, if somebody listens.
    pub heard: Option<Vec<Vec<Item>>>,
    /// The tick in which each link's last `Rest` arrives, if the links keep the wake-up calls.
    last_rests: Option<BTreeMap<(NodeId, NodeId), u64>>,
}

impl Network {
    /// A network that loses a wake-up call only with its connection, as the transport and the host do. A dropped frame stands
    /// for a full queue or inbox.
    pub fn keeping_calls() -> Self {
        Self {
            last_rests: Some(BTreeMap::new()),
            ..Self::default()
        }
    }

    /// Sends messages, one frame a peer and lane; some are lost, doubled or late.
    pub fn send(
        &mut self,
        tick: u64,
        incarnation: u64,
        envelopes: Vec<Envelope>,
        faults: FaultSet,
        rng: &mut Dice,
        counters: &mut Counters,
    ) {
        let mut frames: BTreeMap<_, Vec<Sent>> = BTreeMap::new();
        if let Some(heard) = self.heard.as_mut().filter(|_| !envelopes.is_empty()) {
            heard.push(envelopes.iter().cloned().map(Item::from).collect());
        }
        for envelope in envelopes {
            let lane = Lane::of(&envelope.message);
            let frame = frames
                .entry((envelope.from, envelope.to, lane))
                .or_default();
            frame.push(Sent {
                may_repeat: !is_forwarded(&envelope.message),
                is_rest: matches!(envelope.message, Message::Quiesce { .. }),
                is_call: envelope.message == Message::WakeUp,
                bytes: to_bytes(envelope, &mut self.arena),
            });
        }
        for ((from, to, _), messages) in frames {
            if self.cut.contains(&(from, to)) {
                continue;
            }
            let frame = |has: fn(&Sent) -> bool| {
                let own = messages.iter().filter(|it| has(it));
                Frame {
                    from,
                    to,
                    incarnation,
                    messages: own.map(|it| it.bytes.clone()).collect(),
                }
            };
            if faults.has(Fault::Drop) && rng.random_bool(0.05) {
                counters.count(Fault::Drop);
                if let Some(last_rest) = self.last_rest(from, to).copied() {
                    self.put(last_rest.max(tick + 1), frame(|it| it.is_call));
                }
                continue;
            }
            let mut arrival = tick + u64::from(rng.random_bool(0.3));
            if faults.has(Fault::Delay) && rng.random_bool(0.1) {
                counters.count(Fault::Delay);
                arrival += rng.random_range(1..25);
            }
            let mut last = arrival;
            if faults.has(Fault::Duplicate) && rng.random_bool(0.03) {
                counters.count(Fault::Duplicate);
                last += rng.random_range(0..15);
                self.put(last, frame(|it| it.may_repeat));
            }
            self.put(arrival, frame(|_| true));
            if let Some(last_rest) = self.last_rest(from, to) {
                let overtaken = *last_rest;
                if messages.iter().any(|it| it.is_rest) {
                    *last_rest = overtaken.max(last);
                }
                if last < overtaken {
                    self.put(overtaken, frame(|it| it.is_call));
                }
            }
        }
    }

    fn last_rest(&mut self, from: NodeId, to: NodeId) -> Option<&mut u64> {
        Some(self.last_rests.as_mut()?.entry((from, to)).or_default())
    }

    fn put(&mut self, tick: u64, frame: Frame) {
        if frame.messages.is_empty() {
            return;
        }
        self.sent += 1;
        self.frames.insert((tick, self.sent), frame);
    }

    /// Whether frames pass from one node to another.
    pub fn is_open(&self, from: NodeId, to: NodeId) -> bool {
        !self.cut.contains(&(from, to))
    }

    /// What arrives by `tick`, decoded, in order.
    pub fn arrivals(&mut self, tick: u64) -> Vec<Vec<Envelope>> {
        let later = self.frames.split_off(&(tick + 1, 0));
        let now = std::mem::replace(&mut self.frames, later);
        let is_open = |frame: &Frame| !self.cut.contains(&(frame.from, frame.to));
        let open = now.into_values().filter(is_open);
        open.map(from_bytes).collect()
    }

    /// All links work, and all delayed frames arrive in the next tick: later they would be a fault in a cluster that
    /// counts as healthy.
    pub fn heal(&mut self) {
        self.cut.clear();
        let frames = std::mem::take(&mut self.frames).into_iter();
        self.frames = frames
            .map(|((_, sent), frame)| ((0, sent), frame))
            .collect();
    }

    /// All between two nodes is lost.
    pub fn reset(&mut self, one: NodeId, other: NodeId) {
        self.lose(one, other);
        self.lose(other, one);
    }

    /// All from one node to another is lost.
    pub fn lose(&mut self, from: NodeId, to: NodeId) {
        self.frames
            .retain(|_, frame| (frame.from, frame.to) != (from, to));
    }

    /// All to and from a node is lost.
    pub fn reset_node(&mut self, node: NodeId) {
        self.frames
            .retain(|_, frame| frame.from != node && frame.to != node);
    }
}

/// The transport's contract is that nothing arrives twice. The core needs it only for what a follower
/// forwards: the same command would be logged twice. All else is doubled here all the same.
fn is_forwarded(message: &Message) -> bool {
    matches!(
        message,
        Message::Propose { .. } | Message::ProposeConfChange { .. }
    )
}

fn to_bytes(envelope: Envelope, arena: &mut BytesMut) -> Encoded {
    let item = Item::from(envelope);
    if arena.capacity() < ARENA_BYTES / 64 {
        *arena = BytesMut::with_capacity(ARENA_BYTES);
    }
    let mut blocks = Vec::new();
    encode(&item, arena, &mut blocks);
    (arena.split().freeze(), blocks.concat().into())
}

fn from_bytes(frame: Frame) -> Vec<Envelope> {
    let Frame {
        from,
        to,
        incarnation,
        messages,
    } = frame;
    let decode_one = |(mut meta, mut blocks): Encoded| {
        let item = decode(&mut meta, &mut blocks).expect("what was encoded decodes");
        assert!(meta.is_empty() && blocks.is_empty(), "bytes left over");
        Envelope {
            group: item.group,
            from,
            to,
            term: item.term,
            incarnation,
            message: item.message,
        }
    };
    messages.into_iter().map(decode_one).collect()
}
