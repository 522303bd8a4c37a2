//! Listening and connecting on TCP addresses and Unix sockets.
//!
//! A Unix socket is represented as an address whose host is `unix:PATH`. Its connections are wrapped in `TcpStream`, which works
//! because both kinds of socket are read and written with the same system calls. Their remote address is reported as 127.0.0.1.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileTypeExt;
use std::time::Duration;

use multiraft_engine::traits::PeerAddress;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UnixListener, UnixStream};

const UNIX_PREFIX: &str = "unix:";
/// The placeholder address for both ends of a Unix socket, which have neither an IP address nor a port.
const UNIX_PLACEHOLDER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
/// The length of the kernel's queue of connections that are not accepted yet.
const BACKLOG: u32 = 1024;

/// Returns the address in a `unix` or `unixs` URL, and whether it uses TLS. All text after the scheme is the path.
///
/// A Unix socket has no port, so the address gets the placeholder port 1. Port 0 would mean "no address" when announced to peers.
pub fn parse_unix_url(url: &str) -> Option<(PeerAddress, bool)> {
    let (scheme, path) = url.trim().split_once(':')?;
    let path = path.strip_prefix("//").unwrap_or(path);
    let has_tls = scheme.eq_ignore_ascii_case("unixs");
    let host = format!("{UNIX_PREFIX}{path}");
    (has_tls || scheme.eq_ignore_ascii_case("unix"))
        .then_some((PeerAddress { host, port: 1 }, has_tls))
}

/// Returns the path, if the host stands for a Unix socket.
pub fn unix_path(host: &str) -> Option<&str> {
    host.strip_prefix(UNIX_PREFIX)
}

/// Returns the name that a certificate for this host must have.
///
/// etcd names its socket files like TCP addresses: the URL `unix://HOST:PORT` means a file called `HOST:PORT`. The name for such a path
/// is `HOST`. The name for any other Unix socket is `localhost`.
pub fn certified_name(host: &str) -> &str {
    unix_path(host).map_or(host, |path| {
        path.split_once(':').map_or("localhost", |(name, _)| name)
    })
}

/// Formats an address as a URL, as etcd does.
pub fn url(address: &PeerAddress, has_tls: bool) -> String {
    let secure = if has_tls { "s" } else { "" };
    match unix_path(&address.host) {
        Some(path) => format!("unix{secure}://{path}"),
        None => format!("http{secure}://{address}"),
    }
}

/// Whether the host means all addresses of this machine.
pub fn is_wildcard(host: &str) -> bool {
    host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified())
}

/// Whether the host is reachable only from this machine.
pub fn is_local(host: &str) -> bool {
    host == "localhost"
        || unix_path(host).is_some()
        || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// A listening socket.
#[derive(Debug)]
pub enum Bound {
    /// A TCP port.
    Tcp(TcpListener),
    /// A Unix socket.
    Unix(UnixListener),
}

impl From<TcpListener> for Bound {
    fn from(listener: TcpListener) -> Self {
        Self::Tcp(listener)
    }
}

impl Bound {
    /// Listens as etcd does. A wildcard host covers both IPv4 and IPv6. A Unix socket replaces an earlier process's socket file.
    pub async fn open(host: &str, port: u16) -> io::Result<Self> {
        if let Some(path) = unix_path(host) {
            if std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket()) {
                std::fs::remove_file(path)?;
            }
            return UnixListener::bind(path).map(Self::Unix);
        }
        let dual_stack_if_wildcard = is_wildcard(host).then(|| listen_dual_stack(port));
        let listener = match dual_stack_if_wildcard {
            None => TcpListener::bind((host, port)).await, // a specific host
            // Any error except a busy port is taken to mean that the machine has no IPv6, so only IPv4 is served.
            Some(Err(error)) if error.kind() != ErrorKind::AddrInUse => {
                TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await
            }
            Some(bound_or_busy) => bound_or_busy,
        };
        listener.map(Self::Tcp)
    }

    /// Returns the bound address, or a placeholder for a Unix socket.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Tcp(listener) => listener.local_addr(),
            Self::Unix(_) => Ok(UNIX_PLACEHOLDER),
        }
    }

    /// Returns the next connection and its remote address. This is cancel-safe: dropping the future loses no connection.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, mut from) = listener.accept().await?;
                from.set_ip(from.ip().to_canonical()); // a dual-stack socket reports an IPv4 client as `::ffff:a.b.c.d`
                Ok((stream, from))
            }
            Self::Unix(listener) => Ok((as_tcp(listener.accept().await?.0)?, UNIX_PLACEHOLDER)),
        }
    }
}

/// Listens on all IPv4 and IPv6 addresses with one socket.
fn listen_dual_stack(port: u16) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v6()?;
    SockRef::from(&socket).set_only_v6(false)?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
    socket.listen(BACKLOG)
}

/// Wraps the descriptor of a Unix socket in a `TcpStream`.
fn as_tcp(stream: UnixStream) -> io::Result<TcpStream> {
    TcpStream::from_std(OwnedFd::from(stream.into_std()?).into())
}

pub(crate) async fn connect(address: &PeerAddress) -> io::Result<TcpStream> {
    match unix_path(&address.host) {
        Some(path) => as_tcp(UnixStream::connect(path).await?),
        None => TcpStream::connect((address.host.as_str(), address.port)).await,
    }
}

/// Calls `set_options` unless the stream is a Unix socket, which has no TCP options. Returns the remote IP address.
pub(crate) fn tune(
    stream: &TcpStream,
    set_options: impl FnOnce(&TcpStream) -> io::Result<()>,
) -> io::Result<IpAddr> {
    match SockRef::from(stream).peer_addr()?.as_socket() {
        Some(remote) => set_options(stream).map(|()| remote.ip()),
        None => Ok(UNIX_PLACEHOLDER.ip()), // only a Unix socket has no IP address
    }
}

/// Disables Nagle's algorithm on a client's connection, and enables TCP keepalive probes after `idle_time`.
pub fn tune_for_client(stream: &TcpStream, idle_time: Duration) -> io::Result<()> {
    let tuned = tune(stream, |stream| {
        stream.set_nodelay(true)?;
        SockRef::from(stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(idle_time))
    });
    tuned.map(drop)
}
