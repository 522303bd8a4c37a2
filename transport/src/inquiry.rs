//! One question to a peer and its answer, on a connection of their own. The transport does not look into them.
//!
//! ```text
//! hello, kind 4 ─▶ ◀─ hello;   question ─▶ ◀─ answer, each as: u32 length | u32 crc32 | bytes
//! ```
//! Monitors use it, for which a node's identity among its peers is the only one that it has.

#![deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)]

use std::time::Duration;

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio::sync::{mpsc, oneshot};

use crate::error::Error;
use crate::handshake;
use crate::link::Common;
use crate::slots::Slots;
use crate::stream::Stream;
use crate::tunnel;

const QUESTION_BYTES: u32 = 4 << 10;
const ANSWER_BYTES: u32 = 2 << 20;
/// Inquiries that are served at a time, of all peers and of one.
const MOST_OPEN: usize = 64;
const MOST_OF_PEER: usize = 8;
/// How long one may take.
pub const INQUIRY_TIME: Duration = Duration::from_secs(70);

/// A peer's question.
#[derive(Debug)]
pub struct Inquiry {
    /// The peer.
    pub from: NodeId,
    /// What it asks.
    pub question: Vec<u8>,
    /// Takes the answer. It is closed when the peer waits no longer.
    pub answer: oneshot::Sender<Vec<u8>>,
}

pub(crate) struct Inquiries {
    slots: Slots,
    listener: Mutex<Option<mpsc::Sender<Inquiry>>>,
}

impl Inquiries {
    pub fn new() -> Self {
        Self {
            slots: Slots::new(MOST_OPEN, MOST_OF_PEER),
            listener: Mutex::default(),
        }
    }

    pub fn listen(&self) -> mpsc::Receiver<Inquiry> {
        let (sender, receiver) = mpsc::channel(MOST_OPEN);
        *self.listener.lock() = Some(sender);
        receiver
    }

    /// Returns the connection if the peer opens a tunnel with it.
    pub async fn serve(
        &self,
        common: &Common,
        from: NodeId,
        mut stream: Stream,
    ) -> Result<Option<Stream>, Error> {
        let _slot = self
            .slots
            .take(from)
            .ok_or(Error::Refused("too many inquiries"))?;
        let chain = stream.chain.clone();
        let serving = async {
            let head = read_head(&mut stream).await?;
            if head == (tunnel::OPEN, 0) {
                return Ok(Some(stream));
            }
            let Some(listener) = self.listener.lock().clone() else {
                tracing::debug!(%from, "an inquiry is dropped: the node may still be starting");
                return Ok(None);
            };
            let question = read(&mut stream, head, QUESTION_BYTES).await?;
            let (answer, answered) = oneshot::channel();
            listener
                .send(Inquiry {
                    from,
                    question,
                    answer,
                })
                .await
                .map_err(|_| Error::Closed)?;
            tokio::select! {
                answer = answered => write(&mut stream, &answer.map_err(|_| Error::Closed)?).await?,
                _ = stream.reader.read_u8() => {}
            }
            Ok(None)
        };
        tokio::select! {
            biased;
            error = common.admission.revoked(&common.credentials, from, &chain) => Err(error),
            served = tokio::time::timeout(INQUIRY_TIME, serving) => served.unwrap_or(Err(Error::Silent)),
        }
    }
}

pub(crate) async fn inquire(
    common: &Common,
    peer: NodeId,
    address: &PeerAddress,
    question: &[u8],
) -> Result<Vec<u8>, Error> {
    let mut stream = handshake::connect_to_inquire(common, peer, address).await?;
    write(&mut stream, question).await?;
    let head = read_head(&mut stream).await?;
    read(&mut stream, head, ANSWER_BYTES).await
}

async fn write(stream: &mut Stream, bytes: &[u8]) -> Result<(), Error> {
    let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes();
    let message = [&length, &crc32fast::hash(bytes).to_le_bytes(), bytes].concat();
    Ok(stream.writer.send(&message).await?)
}

/// Reads a length and a checksum.
async fn read_head(stream: &mut Stream) -> Result<(u32, u32), Error> {
    let reader = &mut stream.reader;
    Ok((reader.read_u32_le().await?, reader.read_u32_le().await?))
}

async fn read(stream: &mut Stream, (length, crc): (u32, u32), most: u32) -> Result<Vec<u8>, Error> {
    if length > most {
        return Err(Error::Malformed("an inquiry or its answer is too long"));
    }
    let mut bytes = Vec::new();
    (&mut stream.reader)
        .take(length.into())
        .read_to_end(&mut bytes)
        .await?;
    if crc32fast::hash(&bytes) == crc {
        Ok(bytes)
    } else {
        Err(Error::Checksum)
    }
}
