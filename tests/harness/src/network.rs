//! The network between the nodes: a proxy in front of each node's Raft port, where every *directed* link can be
//! cut, delayed and slowed by itself.
//!
//! ```text
//! node 1 ── dials the address that node 2 advertises ──▶ proxy ── link 1→2 ──▶ node 2
//!        ◀───────────────────────────────── link 2→1 ──┘
//! ```
//! The source address of a connection names its dialler, or else the hello does, which TLS would hide.
//! A cut link holds what is sent, as TCP does while packets are lost:
//! neither end hears of the other's end, and all of it arrives after the heal, if both are still there.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use multiraft_transport::credentials::SEAT_STRIDE;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::link::{Link, State};
use crate::relay::{PIECE_BYTES, both_open, listen, relay};

/// The window of a connection, in pieces.
const WINDOW: usize = 64;
/// The hello that each connection of the transport begins with, and where the dialler's id is in it.
const HELLO_BYTES: usize = 40;
const DIALLER: std::ops::Range<usize> = 16..20;

/// From which node to which, by id.
pub type Direction = (u32, u32);

/// The link that stands for a node's port. Each connection that a peer has dialled passes it, in both directions.
pub fn entrance(node: u32) -> Direction {
    (node, node)
}

/// The machine on which a node runs or ran.
pub fn machine_of(node_id: u32) -> u32 {
    node_id % SEAT_STRIDE
}

/// All links.
pub struct Network {
    links: Arc<BTreeMap<Direction, Link>>,
    /// The proxies; they end with this.
    _proxies: Vec<JoinSet<()>>,
}

impl Network {
    /// Links between the nodes with these Raft addresses; returns where each of them is reached.
    ///
    /// # Errors
    /// An address cannot be listened on.
    pub async fn start(
        nodes: &BTreeMap<u32, SocketAddr>,
    ) -> std::io::Result<(Self, BTreeMap<u32, SocketAddr>)> {
        let pairs = nodes
            .keys()
            .flat_map(|&from| nodes.keys().map(move |&to| (from, to)));
        let links = pairs.map(|direction| (direction, Link::new(WINDOW)));
        let links: Arc<BTreeMap<Direction, Link>> = Arc::new(links.collect());
        let (mut proxies, mut advertised) = (Vec::new(), BTreeMap::new());
        for (&node, &raft) in nodes {
            let (nodes, links) = (nodes.clone(), Arc::clone(&links));
            let accept = move |dialler, source: SocketAddr| {
                let from = nodes.iter().find(|(_, it)| it.ip() == source.ip());
                let from = from.map(|(&id, _)| id);
                carry(dialler, from, (node, raft), Arc::clone(&links))
            };
            let (address, proxy) = listen(accept).await?;
            advertised.insert(node, address);
            proxies.push(proxy);
        }
        let network = Self {
            links,
            _proxies: proxies,
        };
        Ok((network, advertised))
    }

    /// Nothing passes on these links from now on, until each cut is mended.
    pub fn cut(&self, links: &[Direction]) {
        self.change(links, |state| state.cuts += 1);
    }

    /// Takes back one cut of each of these links.
    pub fn mend(&self, links: &[Direction]) {
        self.change(links, |state| state.cuts -= 1);
    }

    /// Breaks the connections over these links, and closes new ones at once.
    pub fn refuse(&self, links: &[Direction]) {
        self.change(links, |state| state.is_refusing = true);
    }

    /// Ends the refusal.
    pub fn admit(&self, links: &[Direction]) {
        self.change(links, |state| state.is_refusing = false);
    }

    /// All that passes takes so much longer; zero: no longer than the machine needs.
    pub fn delay(&self, links: &[Direction], delay: Duration) {
        self.change(links, |state| state.delay = delay);
    }

    /// So many bytes a second pass; `None`: as many as the machine can.
    pub fn limit(&self, links: &[Direction], bytes_per_second: Option<u64>) {
        self.change(links, |state| state.bytes_per_second = bytes_per_second);
    }

    /// Breaks all open connections over these links; returns whether there were any.
    pub fn reset(&self, links: &[Direction]) -> bool {
        let any = links.iter().any(|link| self.links[link].is_used());
        self.change(links, |state| state.resets += 1);
        any
    }

    /// How many pieces on these links a fault has held, delayed or slowed so far.
    pub fn disturbed(&self, links: &[Direction]) -> u64 {
        links.iter().map(|link| self.links[link].disturbed()).sum()
    }

    fn change(&self, links: &[Direction], change: impl Fn(&mut State)) {
        for link in links {
            self.links[link].change(&change);
        }
    }
}

/// Carries one connection to its end. An error of a socket ends it: that is how its other end hears of it.
async fn carry(
    mut dialler: TcpStream,
    from: Option<u32>,
    (to, address): (u32, SocketAddr),
    links: Arc<BTreeMap<Direction, Link>>,
) {
    // The first message of TLS is longer than the transport's hello, and arrives in one piece on loopback.
    let mut hello = Vec::with_capacity(PIECE_BYTES);
    while hello.len() < HELLO_BYTES {
        let Ok(1..) = dialler.read_buf(&mut hello).await else {
            return;
        };
    }
    let named = hello[DIALLER].try_into().map(u32::from_le_bytes);
    let named = machine_of(named.expect("the range has four bytes"));
    let from = from.unwrap_or(named);
    let (Some(there), Some(back)) = (links.get(&(from, to)), links.get(&(to, from))) else {
        panic!("a connection to node {to} does not begin with the transport's hello");
    };
    let port = &links[&entrance(to)];
    let connection = async {
        let mut next = [0];
        tokio::select! {
            () = both_open(there, port) => {}
            _ = dialler.peek(&mut next) => return, // it has given up, or speaks before it was answered
        }
        relay(dialler, &hello, address, [there, back, port]).await;
    };
    tokio::select! {
        biased;
        () = there.refused() => {}
        () = port.refused() => {}
        () = connection => {}
    }
}
