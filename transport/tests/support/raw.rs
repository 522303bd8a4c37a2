//! A peer of our own making, byte by byte as `transport/src/handshake.rs` describes it.

use bytes::{Buf, BufMut, BytesMut};
use multiraft_transport::handshake::VERSION;
use multiraft_transport::{Error, introduce};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::PATIENCE;
use super::node::End;

pub const MESSAGES: u32 = 1;
pub const SNAPSHOTS: u32 = 2;
pub const INTRODUCTION: u32 = 3;
pub const INQUIRY: u32 = 4;
pub const HELLO_BYTES: usize = 40;
/// The ids that follow the hellos: process 9, which is not enrolled in a directory.
pub const IDS: [u8; 16] = 9_u128.to_le_bytes();

/// What tells one hello of cluster 1 from another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hello {
    pub from: u32,
    pub to: u32,
    pub kind: u32,
}

impl Hello {
    pub fn encode(self) -> Vec<u8> {
        self.encode_as(VERSION, 1)
    }

    /// The same hello in any protocol version, and of any cluster.
    pub fn encode_as(self, version: u16, cluster: u64) -> Vec<u8> {
        let mut out = BytesMut::new();
        out.put_slice(b"MRFT");
        out.put_u16_le(version);
        out.put_u16_le(0);
        out.put_u64_le(cluster);
        out.put_u32_le(self.from);
        out.put_u32_le(self.to);
        out.put_u64_le(77);
        out.put_u32_le(self.kind);
        out.put_u32_le(crc32fast::hash(&out));
        out.to_vec()
    }

    pub async fn read(stream: &mut TcpStream) -> Self {
        let mut bytes = [0; HELLO_BYTES];
        stream.read_exact(&mut bytes).await.unwrap();
        let mut rest = &bytes[16..];
        let (from, to) = (rest.get_u32_le(), rest.get_u32_le());
        let kind = (&rest[8..]).get_u32_le();
        Self { from, to, kind }
    }

    /// The hello with which the receiver answers.
    pub fn reversed(self) -> Self {
        Self {
            from: self.to,
            to: self.from,
            ..self
        }
    }

    /// Completes the handshake that a node has begun with this hello. The address of an introduction stays unread.
    pub async fn answer(self, stream: &mut TcpStream) {
        stream.write_all(&self.reversed().encode()).await.unwrap();
        exchange_ids(stream).await;
        if self.kind == MESSAGES {
            for _own_and_client_address in 0..2 {
                introduce::read(stream).await.unwrap();
            }
            stream.write_all(&told(b"", 0)).await.unwrap();
        }
    }
}

async fn exchange_ids(stream: &mut TcpStream) {
    stream.write_all(&IDS).await.unwrap();
    stream.read_exact(&mut [0; IDS.len()]).await.unwrap();
}

/// Where nodes of our own making are.
pub struct Place {
    pub listener: TcpListener,
    pub port: u16,
}

impl Place {
    pub async fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        Self { listener, port }
    }

    /// Who calls next, not answered yet.
    pub async fn called(&self) -> (TcpStream, Hello) {
        let calling = async {
            let (mut stream, _) = self.listener.accept().await.unwrap();
            let hello = Hello::read(&mut stream).await;
            (stream, hello)
        };
        let called = tokio::time::timeout(PATIENCE, calling).await;
        called.expect("called in time")
    }

    /// As [`Place::called`], and answered.
    pub async fn answered(&self) -> (TcpStream, Hello) {
        let (mut stream, hello) = self.called().await;
        hello.answer(&mut stream).await;
        (stream, hello)
    }
}

/// Calls a node and says this hello; the answer has been read.
pub async fn say_hello(end: &End, hello: Hello) -> TcpStream {
    let address = end.transport.local_addr();
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(&hello.encode()).await.unwrap();
    Hello::read(&mut stream).await;
    stream
}

/// As [`say_hello`], and the ids have been exchanged.
pub async fn call(end: &End, hello: Hello) -> TcpStream {
    let mut stream = say_hello(end, hello).await;
    exchange_ids(&mut stream).await;
    stream
}

/// All that a dialler says in a handshake for messages: its hello, its ids, a closed port, and no address for clients.
pub fn greeting(from: u32, to: u32) -> Vec<u8> {
    let hello = Hello {
        from,
        to,
        kind: MESSAGES,
    };
    [hello.encode(), IDS.to_vec(), told(b"", 1), told(b"", 0)].concat()
}

/// Runs a dialler's whole handshake for messages. It fails if the node closes the connection.
pub async fn greet(stream: &mut TcpStream, from: u32, to: u32) -> Result<(), Error> {
    stream.write_all(&greeting(from, to)).await?;
    stream.read_exact(&mut [0; HELLO_BYTES + IDS.len()]).await?;
    introduce::read(stream).await.map(drop)
}

/// What the other end still says before it closes.
pub async fn rest(mut stream: TcpStream) -> Vec<u8> {
    let mut rest = Vec::new();
    let reading = tokio::time::timeout(PATIENCE, stream.read_to_end(&mut rest));
    reading.await.expect("closed in time").unwrap();
    rest
}

/// What follows the hello of an introduction.
pub fn told(host: &[u8], port: u16) -> Vec<u8> {
    let mut out = BytesMut::new();
    out.put_u16_le(port);
    out.put_u16_le(host.len().try_into().unwrap());
    out.put_slice(host);
    out.put_u32_le(crc32fast::hash(&out));
    out.to_vec()
}

/// Introduces node `from` to node 1 as being there; returns when node 1 has dealt with it.
pub async fn introduce(one: &End, from: u32, host: &str, port: u16) {
    let hello = Hello {
        from,
        to: 1,
        kind: INTRODUCTION,
    };
    let mut stream = call(one, hello).await;
    stream
        .write_all(&told(host.as_bytes(), port))
        .await
        .unwrap();
    assert_eq!(rest(stream).await, [], "it closes without a word");
}
