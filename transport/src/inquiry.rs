//! One question to a peer and its answer, on a connection of their own. The transport answers only the
//! questions of `discovery.rs` and `standby.rs` itself.
//!
//! ```text
//! hello, kind 4 ─▶ ◀─ hello;   question ─▶ ◀─ answer, each as: u32 length | u32 crc32 | bytes
//! ```
//! Monitors use it, for which a node's identity among its peers is the only one that it has.
//!
//! A new `multiraft etcd` member must ask its peers before it has a node id, so it calls itself node 2³² − 1 (`visit`). It may
//! not know the peer's cluster id and node id either. The peer responds even to a hello that it rejects, so the member learns
//! these ids from the response, and asks again.

#![deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)]

use std::time::{Duration, Instant};

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio::sync::{mpsc, oneshot};

use crate::config::Config;
use crate::credentials::Credentials;
use crate::error::Error;
use crate::handshake;
use crate::link::Common;
use crate::ports::PeerPorts;
use crate::slots::Slots;
use crate::stream::Stream;
use crate::{discovery, standby, tunnel};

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
        peer @ (from, _): (NodeId, u64),
        mut stream: Stream,
    ) -> Result<Option<Stream>, Error> {
        let _slot = self
            .slots
            .take(from)
            .ok_or(Error::Refused("too many inquiries"))?;
        let chain = stream.chain.clone();
        let serving = async {
            // A path that loses a question loses the end of its connection too. Such inquiries must not keep their slots.
            let reading =
                tokio::time::timeout(common.config.handshake_timeout, read_question(&mut stream));
            let Some(question) = reading.await.unwrap_or(Err(Error::Silent))? else {
                return Ok(Some(stream));
            };
            if let Some(question) = question.strip_prefix(discovery::MARK) {
                let answer = discovery::answer(common, peer, stream.remote, question).await?;
                return write(&mut stream, &answer).await.map(|()| None);
            }
            if question == standby::MARK && common.admission.has_standbys() {
                write(&mut stream, standby::MARK).await?;
                common.admission.standbys.keep(from, stream);
                return Ok(None);
            }
            let Some(listener) = self.listener.lock().clone() else {
                tracing::debug!(%from, "an inquiry is dropped: the node may still be starting");
                return Ok(None);
            };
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
    exchange(&mut stream, question).await
}

pub(crate) async fn round_trip(
    common: &Common,
    peer: NodeId,
    address: &PeerAddress,
    question: &[u8],
) -> Result<Duration, Error> {
    let mut stream = handshake::connect_to_inquire(common, peer, address).await?;
    let asked = Instant::now();
    exchange(&mut stream, question).await?;
    Ok(asked.elapsed())
}

/// Asks the node at an address before the caller has an id of its own. Returns that node's cluster id and its answer.
///
/// `guess` is the expected cluster and node. A node that refuses a hello still answers it, which corrects a wrong guess.
pub async fn inquire_as_visitor(
    credentials: &Credentials,
    guess: (u64, NodeId),
    address: &PeerAddress,
    question: &[u8],
) -> Result<(u64, Vec<u8>), Error> {
    visit(
        (credentials, &PeerPorts::default()),
        guess,
        address,
        question,
    )
    .await
}

/// The same for a caller that will listen on these ports.
#[doc(hidden)]
pub async fn visit(
    (credentials, ports): (&Credentials, &PeerPorts),
    (mut cluster_id, mut peer): (u64, NodeId),
    address: &PeerAddress,
    question: &[u8],
) -> Result<(u64, Vec<u8>), Error> {
    let visitor = NodeId::new(u32::MAX).ok_or(Error::Closed)?;
    let mut corrections = 0..2;
    loop {
        let config = Config::new(cluster_id, visitor, u64::MAX);
        let mut common = Common::new(config, credentials.clone(), address.clone());
        common.admission.dialler.ports = ports.clone();
        match inquire(&common, peer, address, question).await {
            Err(Error::Cluster { theirs, .. }) if corrections.next().is_some() => {
                cluster_id = theirs;
            }
            Err(Error::Node { found, .. }) if corrections.next().is_some() => {
                peer = NodeId::new(found).ok_or(Error::Malformed("a hello of node 0"))?;
            }
            answer => return Ok((cluster_id, answer?)),
        }
    }
}

/// Asks whoever listens at an address, as the node of `config`, which needs no transport yet.
pub async fn inquire_at(
    config: Config,
    address: &PeerAddress,
    question: &[u8],
) -> Result<Vec<u8>, Error> {
    let credentials = Credentials::open(&config.authentication, config.cluster_id, config.node)?;
    let common = Common::new(config, credentials, address.clone());
    let (mut stream, ..) = handshake::connect_to_any(&common, address).await?;
    exchange(&mut stream, question).await
}

pub(crate) async fn exchange(stream: &mut Stream, question: &[u8]) -> Result<Vec<u8>, Error> {
    write(stream, question).await?;
    let head = read_head(stream).await?;
    read(stream, head, ANSWER_BYTES).await
}

async fn write(stream: &mut Stream, bytes: &[u8]) -> Result<(), Error> {
    let length = u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_le_bytes();
    let message = [&length, &crc32fast::hash(bytes).to_le_bytes(), bytes].concat();
    Ok(stream.writer.send(&message).await?)
}

/// `None`: the peer opens a tunnel.
async fn read_question(stream: &mut Stream) -> Result<Option<Vec<u8>>, Error> {
    let head = read_head(stream).await?;
    if head == (tunnel::OPEN, 0) {
        return Ok(None);
    }
    read(stream, head, QUESTION_BYTES).await.map(Some)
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
