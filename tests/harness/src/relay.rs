//! The sockets of a proxy: a listener on loopback, and the copy of bytes over links.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::link::Link;

/// What a connection passes on at once.
pub const PIECE_BYTES: usize = 16 << 10;

/// The kernel would let a receive buffer grow to megabytes, which a heartbeat on a slow link could not overtake.
const RECEIVE_BUFFER_BYTES: usize = 64 << 10;

/// Runs `carry` for each connection to a new port, with its source address. All connections end with the returned task.
pub async fn listen<F: Future<Output = ()> + Send + 'static>(
    carry: impl Fn(TcpStream, SocketAddr) -> F + Send + 'static,
) -> io::Result<(SocketAddr, JoinSet<()>)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let address = listener.local_addr()?;
    let accept = async move {
        let mut connections = JoinSet::new();
        loop {
            while connections.try_join_next().is_some() {}
            match listener.accept().await {
                Ok((dialler, source)) => drop(connections.spawn(carry(dialler, source))),
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await, // no file descriptors left
            }
        }
    };
    Ok((address, JoinSet::from_iter([accept])))
}

/// Dials the node, sends it `hello`, and passes the bytes of both sides on. Both directions also pass `port`.
pub async fn relay(
    dialler: TcpStream,
    hello: &[u8],
    address: SocketAddr,
    [there, back, port]: [&Link; 3],
) {
    let Ok(mut acceptor) = TcpStream::connect(address).await else {
        return; // the node is down
    };
    for socket in [&dialler, &acceptor] {
        // The call fails only for a socket that has ended, which the copy below notices.
        SockRef::from(socket)
            .set_recv_buffer_size(RECEIVE_BUFFER_BYTES)
            .ok();
    }
    let quick = (dialler.set_nodelay(true), acceptor.set_nodelay(true));
    if quick.0.and(quick.1).is_err() || acceptor.write_all(hello).await.is_err() {
        return;
    }
    let ((asks, hears), (answers, takes)) = (dialler.into_split(), acceptor.into_split());
    tokio::select! {
        () = pass(asks, takes, [there, back, port]) => {}
        () = pass(answers, hears, [back, there, port]) => {}
        () = there.broken() => {}
        () = back.broken() => {}
    }
}

/// Waits while one of two links is cut.
pub async fn both_open(link: &Link, port: &Link) {
    link.open().await;
    port.open().await;
}

/// Passes bytes on until one side has ended *and* the other may hear of it.
async fn pass(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, [there, back, port]: [&Link; 3]) {
    let (sender, mut under_way) = mpsc::channel::<(Instant, Vec<u8>)>(there.window);
    let read = async move {
        let mut piece = vec![0; PIECE_BYTES];
        while let Ok(slot) = sender.reserve().await
            && let Ok(bytes @ 1..) = from.read(&mut piece).await
        {
            if there.loses(bytes) {
                // TCP delivers nothing behind a lost packet.
                drop(tokio::io::copy(&mut from, &mut tokio::io::sink()).await);
                break;
            }
            let arrives = there.arrival(bytes).max(port.arrival(bytes));
            slot.send((arrives, piece[..bytes].to_vec()));
            there.has_queue_space().await;
        }
        drop(sender);
        std::future::pending::<()>().await;
    };
    let write = async move {
        while let Some((arrives, piece)) = under_way.recv().await {
            tokio::time::sleep_until(arrives).await;
            both_open(there, port).await;
            there.count_passed(piece.len());
            port.count_passed(piece.len());
            if to.write_all(&piece).await.is_err() {
                return both_open(back, port).await;
            }
        }
        both_open(there, port).await;
    };
    tokio::select! {
        () = read => {}
        () = write => {}
    }
}
