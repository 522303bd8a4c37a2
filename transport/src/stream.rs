//! A connection's bytes: as they are, or within TLS.
//!
//! Invariants: whatever is written is on its way when the call returns; a connection that ends without a goodbye ends like any
//! other, for each frame says its own length.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, IoSlice};
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use tokio::io::{
    AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, ReadBuf, ReadHalf, WriteHalf, split,
};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio_rustls::TlsStream;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};

use crate::credentials::{Credentials, check_identity};
use crate::error::Error;
use crate::hosts::PeerCheck;
use crate::socket;

/// Bytes of a connection that the kernel holds unsent: a heartbeat waits behind them, whatever lane it has.
/// By itself the kernel takes up to 4 MiB, 3 s on a link of 10 Mbit/s.
#[cfg(target_os = "linux")]
const UNSENT_BYTES: u32 = 256 << 10;
/// What is read at once for TLS, which by itself takes 4 KiB with each system call.
const READ_BYTES: usize = 64 << 10;

/// The socket below TLS.
type Socket = TlsStream<BufReader<TcpStream>>;

/// A connection with a peer, which has shown its certificate if it needs one.
pub struct Stream {
    /// What comes.
    pub reader: Reader,
    /// What goes.
    pub writer: Writer,
    /// Where the other end is.
    pub remote: IpAddr,
    /// The certificates that it has shown, its own first.
    pub(crate) chain: Vec<CertificateDer<'static>>,
    /// Its certificate must be for its node.
    names_node: bool,
}

/// What comes.
pub enum Reader {
    /// As it is.
    Plain(OwnedReadHalf),
    /// Within TLS.
    Tls(ReadHalf<Socket>),
}

/// What goes.
pub enum Writer {
    /// As it is.
    Plain(OwnedWriteHalf),
    /// Within TLS.
    Tls(WriteHalf<Socket>),
}

impl Stream {
    /// Connects to an address.
    pub async fn dial(address: &PeerAddress, credentials: &Credentials) -> Result<Self, Error> {
        let stream = socket::connect(address).await?;
        let remote = socket::tune(&stream, set_low_latency)?;
        let Credentials::Certificates(certificates) = credentials else {
            return Ok(Self::plain(stream, remote));
        };
        // Nobody sees or checks this name: a certificate is for a node, wherever it is.
        let name = ServerName::try_from("multiraft").expect("a name");
        let ends = certificates.current();
        let stream = BufReader::with_capacity(READ_BYTES, stream);
        let connector = ends
            .dialling
            .map_or(ends.connector, |own| own.current().connector);
        let stream = connector.connect(name, stream).await?;
        let stream = Self::tls(stream.into(), remote, &ends.check);
        ends.check
            .check_dialled(&stream.chain, socket::certified_name(&address.host))?;
        Ok(stream)
    }

    /// Takes a connection that somebody else has made.
    pub async fn accept(stream: TcpStream, credentials: &Credentials) -> Result<Self, Error> {
        let remote = socket::tune(&stream, set_low_latency)?;
        let Credentials::Certificates(certificates) = credentials else {
            return Ok(Self::plain(stream, remote));
        };
        let ends = certificates.current();
        let stream = BufReader::with_capacity(READ_BYTES, stream);
        let stream = ends.acceptor.accept(stream).await?;
        let stream = Self::tls(stream.into(), remote, &ends.check);
        ends.check.check_accepted(&stream.chain, remote).await?;
        Ok(stream)
    }

    fn plain(stream: TcpStream, remote: IpAddr) -> Self {
        let (reader, writer) = stream.into_split();
        Self {
            reader: Reader::Plain(reader),
            writer: Writer::Plain(writer),
            remote,
            chain: Vec::new(),
            names_node: false,
        }
    }

    fn tls(stream: Socket, remote: IpAddr, check: &PeerCheck) -> Self {
        let presented = stream.get_ref().1.peer_certificates();
        let chain = presented.unwrap_or_default().to_vec();
        let (reader, writer) = split(stream);
        Self {
            reader: Reader::Tls(reader),
            writer: Writer::Tls(writer),
            remote,
            chain,
            names_node: *check == PeerCheck::Node,
        }
    }

    /// Whether the other end may be this node.
    ///
    /// # Errors
    /// Its certificate is for another.
    pub fn check_identity(&self, cluster_id: u64, node: NodeId) -> Result<(), Error> {
        match self.chain.first() {
            _ if !self.names_node => Ok(()),
            Some(certificate) => check_identity(certificate, cluster_id, node),
            None => Err(Error::Refused("it has shown no certificate")),
        }
    }
}

/// Nothing waits in the kernel for more to come, and only a little for its turn.
fn set_low_latency(stream: &TcpStream) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES)?;
    stream.set_nodelay(true)
}

impl AsyncRead for Reader {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(reader) => Pin::new(reader).poll_read(cx, out),
            Self::Tls(reader) => Poll::Ready(match ready!(Pin::new(reader).poll_read(cx, out)) {
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(()),
                result => result,
            }),
        }
    }
}

impl Writer {
    /// Sends some bytes.
    pub async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Plain(writer) => writer.write_all(bytes).await,
            Self::Tls(writer) => {
                writer.write_all(bytes).await?;
                writer.flush().await // TLS keeps what the socket does not take at once
            }
        }
    }

    /// Sends all pieces with as few system calls as the kernel allows. In the clear none is copied; within TLS they share its
    /// records.
    pub async fn send_pieces(&mut self, pieces: Vec<Bytes>) -> Result<(), Error> {
        self.drain(&mut pieces.into()).await
    }

    /// The same. A dropped future leaves the unsent bytes in `pieces`.
    pub(crate) async fn drain(&mut self, pieces: &mut VecDeque<Bytes>) -> Result<(), Error> {
        match self {
            Self::Plain(writer) => write_pieces(writer, pieces).await,
            Self::Tls(writer) => {
                write_pieces(writer, pieces).await?;
                Ok(writer.flush().await?)
            }
        }
    }
}

/// The pieces of one system call.
const MAX_PIECES: usize = 64;

async fn write_pieces(
    writer: &mut (impl AsyncWrite + Unpin),
    pieces: &mut VecDeque<Bytes>,
) -> Result<(), Error> {
    while let Some(first) = pieces.front() {
        if first.is_empty() {
            pieces.pop_front();
            continue;
        }
        let mut slices = [IoSlice::new(&[]); MAX_PIECES];
        for (slice, piece) in slices.iter_mut().zip(&*pieces) {
            *slice = IoSlice::new(piece);
        }
        let mut written = writer
            .write_vectored(&slices[..pieces.len().min(MAX_PIECES)])
            .await?;
        if written == 0 {
            return Err(Error::Closed);
        }
        while let Some(piece) = pieces.front_mut().filter(|_| written > 0) {
            let part = written.min(piece.len());
            piece.advance(part);
            written -= part;
            if piece.is_empty() {
                pieces.pop_front();
            }
        }
    }
    Ok(())
}
