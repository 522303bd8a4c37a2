//! A slow and breakable link to one port.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::link::Link;
use crate::relay::{listen, relay};

/// The window of a connection, in pieces. A larger one would queue heartbeats behind a snapshot that shares the rate.
const WINDOW: usize = 1;

/// All connections to one node. They share a rate in its direction, and end with the proxy.
pub struct Proxy {
    /// The port on 127.0.0.1 that leads to the node.
    pub port: u16,
    links: Arc<Links>,
    _listener: JoinSet<()>,
}

struct Links {
    inbound: Link,
    outbound: Link,
    /// One link for each connection, which both of its directions pass.
    connections: Mutex<Vec<Weak<Link>>>,
    /// The time before a new connection reaches the node.
    opening_delay: Mutex<Duration>,
}

impl Proxy {
    /// A proxy for a port on 127.0.0.1. A rate of `None` is unlimited.
    pub async fn start(target: u16, bytes_per_second: Option<u64>) -> io::Result<Self> {
        let links = Arc::new(Links {
            inbound: Link::new(WINDOW),
            outbound: Link::new(WINDOW),
            connections: Mutex::default(),
            opening_delay: Mutex::default(),
        });
        let inbound = &links.inbound;
        inbound.change(|state| state.bytes_per_second = bytes_per_second);
        let (target, shared) = ((Ipv4Addr::LOCALHOST, target).into(), Arc::clone(&links));
        let accept = move |dialler, _| carry(dialler, target, Arc::clone(&shared));
        let (address, listener) = listen(accept).await?;
        Ok(Self {
            port: address.port(),
            links,
            _listener: listener,
        })
    }

    /// The bytes that have been passed on to the node.
    pub fn passed(&self) -> u64 {
        self.links.inbound.passed()
    }

    /// Breaks all connections, and closes new ones at once.
    pub fn refuse(&self) {
        self.links.inbound.change(|state| state.is_refusing = true);
    }

    /// Makes each new connection wait before its handshake, as an overloaded node does.
    pub fn delay_openings(&self, delay: Duration) {
        *self.links.opening_delay.lock() = delay;
    }

    /// Makes each connection hang at its next large write to the node, as a wrong MTU does.
    pub fn lose_large_packets(&self) {
        let inbound = &self.links.inbound;
        inbound.change(|state| state.loses_large_packets = true);
    }

    /// Ends the loss of large packets. A connection that hangs stays so.
    pub fn mend(&self) {
        let inbound = &self.links.inbound;
        inbound.change(|state| state.loses_large_packets = false);
    }

    /// Breaks the open connection that has passed the most bytes.
    pub fn break_busiest(&self) {
        let connections = self.links.connections.lock();
        let open = connections.iter().filter_map(Weak::upgrade);
        let busiest = open.max_by_key(|link| link.passed());
        let busiest = busiest.expect("there is a connection");
        busiest.change(|state| state.is_refusing = true);
    }
}

async fn carry(dialler: TcpStream, target: SocketAddr, links: Arc<Links>) {
    let own = Arc::new(Link::new(WINDOW));
    links.connections.lock().push(Arc::downgrade(&own));
    let delay = *links.opening_delay.lock();
    let passing = async {
        tokio::time::sleep(delay).await;
        let route = [&links.inbound, &links.outbound, &own];
        relay(dialler, &[], target, route).await;
    };
    tokio::select! {
        biased;
        () = links.inbound.refused() => {}
        () = own.refused() => {}
        () = passing => {}
    }
}
