//! The engine's notes between the messages of a connection.

use std::sync::{Arc, mpsc};

use crate::support::node::{local, unobserved};
use crate::support::{PATIENCE, id};
use bytes::Bytes;
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::snapshot::{SnapshotSending, Travelling};
use multiraft_engine::traits::{
    ConnectionKind, ConnectionState, MAX_NOTE_BYTES, NoteKind, PeerAddress, Transport,
    TransportObserver,
};
use multiraft_engine::types::{GroupId, Index, NodeId, Term};

#[derive(Debug, PartialEq)]
enum Heard {
    /// The sender, its incarnation, and the note's length.
    Note(NodeId, u64, usize),
    Messages,
}

/// Sends the longest note first, and then always the same short one.
struct Noting(mpsc::Sender<Heard>);

impl TransportObserver for Noting {
    fn note_for(&self, _: NodeId, kind: NoteKind) -> Option<Bytes> {
        Some(match kind {
            NoteKind::First => vec![7; MAX_NOTE_BYTES].into(),
            NoteKind::Periodic => Bytes::from_static(b"news"),
        })
    }

    fn on_note(&self, peer: NodeId, incarnation: u64, note: &[u8]) {
        drop(self.0.send(Heard::Note(peer, incarnation, note.len())));
    }

    fn on_messages(&self, _: Vec<Envelope>) {
        drop(self.0.send(Heard::Messages));
    }

    fn on_connection(&self, _: NodeId, _: &PeerAddress, _: ConnectionKind, _: ConnectionState) {}

    fn on_snapshot_sending(&self, _: Travelling, _: SnapshotSending) {}

    fn on_snapshot_received(&self, _: Envelope) {}

    fn on_peer_down(&self, _: NodeId) {}
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_note_precedes_all_messages_and_a_changed_one_follows() {
    let ((one, _), (two, _)) = (unobserved(1, |_| {}).await, unobserved(2, |_| {}).await);
    let (sender, heard) = mpsc::channel();
    one.transport
        .set_observer(Arc::new(Noting(mpsc::channel().0)));
    two.transport.set_observer(Arc::new(Noting(sender)));
    one.transport.set_peer(id(2), vec![local(two.port())]);
    let envelope = Envelope {
        group: GroupId(1),
        from: id(1),
        to: id(2),
        term: Term(1),
        incarnation: 0,
        message: Message::Quiesce {
            commit: Index::ZERO,
            ticks: 1,
        },
    };
    // The message is queued as soon as the connection exists.
    while !one.transport.send(vec![envelope.clone()]).is_empty() {
        tokio::task::yield_now().await;
    }
    let next = || heard.recv_timeout(PATIENCE).unwrap();
    assert_eq!(next(), Heard::Note(id(1), 71, MAX_NOTE_BYTES));
    let rest = [next(), next()];
    assert!(rest.contains(&Heard::Messages) && rest.contains(&Heard::Note(id(1), 71, 4)));
}
