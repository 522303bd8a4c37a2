//! What a received frame costs as long as somebody keeps a part of it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{Bytes, BytesMut};
use multiraft_engine::block::{Block, EntryKind};
use multiraft_engine::raft::message::Message;
use multiraft_engine::types::{GroupId, Index, Term};
use multiraft_transport::codec::Item;
use multiraft_transport::frame::{FrameBuilder, HEADER_BYTES, decode_body, decode_header};

/// Memory that counts itself while it lives.
struct Counted(Vec<u8>, Arc<AtomicUsize>);

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.1.fetch_sub(self.0.len(), Ordering::Relaxed);
    }
}

fn append(group: u32, payload_bytes: usize) -> Item {
    let payload = Bytes::from(vec![7; payload_bytes]);
    let block = Block::encode(Index(1), Term(1), &[(EntryKind::Normal, payload)]);
    Item {
        group: GroupId(group),
        term: Term(1),
        message: Message::AppendEntries {
            prev_index: Index::ZERO,
            prev_term: Term::ZERO,
            commit: Index::ZERO,
            blocks: vec![block],
        },
    }
}

/// Sends these through a frame, and tells what it keeps alive when only the messages of group 1 are left.
fn pinned_by_group_1(items: &[Item]) -> (usize, usize) {
    let mut builder = FrameBuilder::default();
    for item in items {
        builder.push(item).expect("a frame of one message takes it");
    }
    let mut frame = BytesMut::new();
    for piece in builder.finish() {
        frame.extend_from_slice(&piece);
    }
    let header = frame.split_to(HEADER_BYTES);
    let header =
        decode_header(&header[..].try_into().expect("its length")).expect("as it was made");
    let alive = Arc::new(AtomicUsize::new(frame.len()));
    let body = Bytes::from_owner(Counted(frame.to_vec(), Arc::clone(&alive)));
    let mut items = decode_body(header, body).expect("as it was made");
    items.retain(|item| item.group == GroupId(1));
    let Message::AppendEntries { blocks, .. } = &items[0].message else {
        panic!("an append was sent");
    };
    (blocks[0].bytes().len(), alive.load(Ordering::Relaxed))
}

#[test]
fn a_block_of_a_quiet_group_does_not_keep_the_frame_of_a_busy_one() {
    let (block, pinned) = pinned_by_group_1(&[append(1, 100), append(2, 1 << 20)]);
    assert_eq!((block, pinned), (137, 0));
    let (_, pinned) = pinned_by_group_1(&[append(1, 100)]);
    assert_eq!(pinned, 0, "its buffer may be larger than the frame");
    let (block, pinned) = pinned_by_group_1(&[append(1, 1 << 20), append(2, 100)]);
    assert!(pinned < 2 * block, "a large one is not copied: {pinned}");
}
