//! The byte stream of a connection between two nodes, either plaintext or TLS.
//!
//! Invariants:
//! - All written bytes have been passed to the socket when a write returns.
//! - A TLS connection that ends without `close_notify` is treated as a normal end of stream. Truncation is still detected,
//!   because the protocols on this stream send frames that carry their length.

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

/// The limit for unsent bytes in the kernel's socket buffer. A Raft heartbeat cannot overtake those bytes, so they must be few. By
/// default the kernel buffers up to 4 MiB, which take 3 s to send on a link of 10 Mbit/s.
#[cfg(target_os = "linux")]
const UNSENT_BYTES: u32 = 64 << 10;
/// The size of the read buffer below TLS. Without it, TLS reads only 4 KiB with each system call.
const READ_BYTES: usize = 64 << 10;

/// A TLS stream over a buffered socket.
type Socket = TlsStream<BufReader<TcpStream>>;

/// A connection with a peer. If TLS is used, the TLS handshake is complete.
pub struct Stream {
    /// The read half.
    pub reader: Reader,
    /// The write half.
    pub writer: Writer,
    /// The peer's IP address.
    pub remote: IpAddr,
    /// The certificate chain that the peer presented, beginning with the leaf. It is empty without TLS.
    pub(crate) chain: Vec<CertificateDer<'static>>,
    /// Whether the peer's certificate must name its node id (`PeerCheck::Node`). The other checks identify a peer by its host, or not
    /// at all.
    must_name_node: bool,
}

/// The read half of a connection.
pub enum Reader {
    /// Plaintext TCP.
    Plain(OwnedReadHalf),
    /// TLS.
    Tls(ReadHalf<Socket>),
}

/// The write half of a connection.
pub enum Writer {
    /// Plaintext TCP.
    Plain(OwnedWriteHalf),
    /// TLS.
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
        // `rustls` requires a server name, but this one is neither sent nor checked. The peer's identity is checked after the TLS
        // handshake: its host by `check_dialled` below, or its node id by `check_identity`.
        let placeholder_name =
            ServerName::try_from("multiraft").expect("the literal is a valid DNS name");
        let tls_config = certificates.current(); // built from the latest reload of the certificate files
        let stream = BufReader::with_capacity(READ_BYTES, stream);
        // A node may have separate certificates for outgoing connections (`dialling`). They take precedence over its main ones.
        let dialling_config = tls_config.dialling.map(|dialling| dialling.current());
        let connector = dialling_config.map_or(tls_config.connector, |config| config.connector);
        let stream = connector.connect(placeholder_name, stream).await?;
        let stream = Self::tls(stream.into(), remote, &tls_config.peer_check);
        tls_config
            .peer_check
            .check_dialled(&stream.chain, socket::certified_name(&address.host))?;
        Ok(stream)
    }

    /// Wraps an incoming connection, and runs the TLS handshake if the credentials are certificates.
    pub async fn accept(stream: TcpStream, credentials: &Credentials) -> Result<Self, Error> {
        let remote = socket::tune(&stream, set_low_latency)?;
        let Credentials::Certificates(certificates) = credentials else {
            return Ok(Self::plain(stream, remote));
        };
        let tls_config = certificates.current();
        let stream = BufReader::with_capacity(READ_BYTES, stream);
        let stream = tls_config.acceptor.accept(stream).await?;
        let stream = Self::tls(stream.into(), remote, &tls_config.peer_check);
        tls_config
            .peer_check
            .check_accepted(&stream.chain, remote)
            .await?;
        Ok(stream)
    }

    fn plain(stream: TcpStream, remote: IpAddr) -> Self {
        let (reader, writer) = stream.into_split();
        Self {
            reader: Reader::Plain(reader),
            writer: Writer::Plain(writer),
            remote,
            chain: Vec::new(),
            must_name_node: false,
        }
    }

    fn tls(stream: Socket, remote: IpAddr, check: &PeerCheck) -> Self {
        let (_, session) = stream.get_ref();
        let chain = session.peer_certificates().unwrap_or_default().to_vec();
        let (reader, writer) = split(stream);
        Self {
            reader: Reader::Tls(reader),
            writer: Writer::Tls(writer),
            remote,
            chain,
            must_name_node: *check == PeerCheck::Node,
        }
    }

    /// Checks that the peer's certificate names `node` of this cluster. Always succeeds unless the settings require such a name.
    ///
    /// # Errors
    /// The certificate is missing, or names another node.
    pub fn check_identity(&self, cluster_id: u64, node: NodeId) -> Result<(), Error> {
        match self.chain.first() {
            _ if !self.must_name_node => Ok(()),
            Some(certificate) => check_identity(certificate, cluster_id, node),
            None => Err(Error::Refused("it has shown no certificate")),
        }
    }
}

/// Disables Nagle's algorithm, and limits the unsent bytes in the kernel.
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
                // The peer has closed without `close_notify`. A read of no bytes reports a normal end of stream.
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(()),
                result => result,
            }),
        }
    }
}

impl Writer {
    /// Writes and flushes all bytes.
    pub async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Plain(writer) => writer.write_all(bytes).await,
            Self::Tls(writer) => {
                writer.write_all(bytes).await?;
                writer.flush().await // TLS buffers the bytes that the socket does not accept at once
            }
        }
    }

    /// Writes all pieces with as few system calls as possible. Plaintext is written without copying. With TLS, several pieces are
    /// combined into one TLS record.
    pub async fn send_pieces(&mut self, pieces: Vec<Bytes>) -> Result<(), Error> {
        self.drain(&mut pieces.into()).await
    }

    /// Writes all pieces like [`Self::send_pieces`], but is cancel-safe: a dropped future leaves the unsent bytes in `pieces`.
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

/// The maximum number of buffers in one vectored write.
const MAX_PIECES: usize = 64;

/// Writes all pieces with vectored writes, and removes the written bytes from `pieces` after each write.
async fn write_pieces(
    writer: &mut (impl AsyncWrite + Unpin),
    pieces: &mut VecDeque<Bytes>,
) -> Result<(), Error> {
    while let Some(first) = pieces.front() {
        // A write of only empty pieces would return 0, which means a closed connection below.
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
        // The written bytes are removed from the front. The last piece may have been written only in part.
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
