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
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// What a connection passes on at once.
const PIECE_BYTES: usize = 16 << 10;
/// Pieces under way on a link of one connection; beyond them the sender waits, as with a full TCP window.
const PIECES_UNDER_WAY: usize = 64;
/// The hello that each connection of the transport begins with, and where the dialler's id is in it.
const HELLO_BYTES: usize = 40;
const DIALLER: std::ops::Range<usize> = 16..20;

/// From which node to which, by id.
pub type Direction = (u32, u32);

/// The link that stands for a node's port. Each connection that a peer has dialled passes it, in both directions.
pub fn entrance(node: u32) -> Direction {
    (node, node)
}

/// All links.
pub struct Network {
    links: Arc<BTreeMap<Direction, Link>>,
    /// The proxies; they end with this.
    _proxies: JoinSet<()>,
}

/// One direction between two nodes.
#[derive(Debug)]
struct Link {
    state: watch::Sender<State>,
    /// When all that was sent so far has passed at the link's rate.
    passed: Mutex<Instant>,
    /// Pieces that a fault has held, delayed or slowed, and connections that it has refused.
    disturbed: AtomicU64,
}

/// What faults do to a link.
#[derive(Debug, Clone, Copy, Default)]
struct State {
    /// Faults that cut it at present.
    cuts: u32,
    is_refusing: bool,
    delay: Duration,
    bytes_per_second: Option<u64>,
    /// Rises with each reset: connections of an earlier one are broken.
    resets: u64,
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
        let links = pairs.map(|direction| (direction, Link::new()));
        let links: Arc<BTreeMap<Direction, Link>> = Arc::new(links.collect());
        let (mut proxies, mut advertised) = (JoinSet::new(), BTreeMap::new());
        for (&node, &raft) in nodes {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
            advertised.insert(node, listener.local_addr()?);
            proxies.spawn(accept(
                listener,
                (node, raft),
                nodes.clone(),
                Arc::clone(&links),
            ));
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
        // Each connection watches both of its links.
        let is_used = |link| self.links[link].state.receiver_count() > 0;
        let any = links.iter().any(is_used);
        self.change(links, |state| state.resets += 1);
        any
    }

    /// How many pieces on these links a fault has held, delayed or slowed so far.
    pub fn disturbed(&self, links: &[Direction]) -> u64 {
        let disturbed = |link| self.links[link].disturbed.load(Ordering::Relaxed);
        links.iter().map(disturbed).sum()
    }

    fn change(&self, links: &[Direction], change: impl Fn(&mut State)) {
        for link in links {
            self.links[link].state.send_modify(&change);
        }
    }
}

impl Link {
    fn new() -> Self {
        Self {
            state: watch::Sender::default(),
            passed: Mutex::new(Instant::now()),
            disturbed: AtomicU64::new(0),
        }
    }

    /// When a piece that is sent now arrives, if the link is not cut.
    fn arrival(&self, bytes: usize) -> Instant {
        let state = *self.state.borrow();
        let now = Instant::now();
        let mut passed = self.passed.lock();
        if let Some(rate) = state.bytes_per_second {
            let nanos = bytes as u64 * 1_000_000_000 / rate;
            *passed = (*passed).max(now) + Duration::from_nanos(nanos);
        } else {
            *passed = now;
        }
        if state.bytes_per_second.is_some() || !state.delay.is_zero() {
            self.disturbed.fetch_add(1, Ordering::Relaxed);
        }
        *passed + state.delay
    }

    /// Waits while the link is cut.
    async fn open(&self) {
        if self.state.borrow().cuts > 0 {
            self.disturbed.fetch_add(1, Ordering::Relaxed);
        }
        let mut state = self.state.subscribe();
        drop(state.wait_for(|state| state.cuts == 0).await); // the sender lives as long as the link
    }

    /// Waits for a refusal.
    async fn refused(&self) {
        drop(
            self.state
                .subscribe()
                .wait_for(|state| state.is_refusing)
                .await,
        );
        self.disturbed.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits for a reset.
    async fn broken(&self) {
        let mut state = self.state.subscribe();
        let before = state.borrow().resets;
        drop(state.wait_for(|state| state.resets != before).await);
    }
}

async fn accept(
    listener: TcpListener,
    node: (u32, SocketAddr),
    nodes: BTreeMap<u32, SocketAddr>,
    links: Arc<BTreeMap<Direction, Link>>,
) {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        match listener.accept().await {
            Ok((dialler, source)) => {
                let from = nodes
                    .keys()
                    .copied()
                    .find(|id| nodes[id].ip() == source.ip());
                connections.spawn(carry(dialler, from, node, Arc::clone(&links)));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await, // no file descriptors left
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
    let named = super::process::machine_of(named.expect("the range has four bytes"));
    let from = from.unwrap_or(named);
    let (Some(there), Some(back)) = (links.get(&(from, to)), links.get(&(to, from))) else {
        panic!("a connection to node {to} does not begin with the transport's hello");
    };
    let port = &links[&entrance(to)];
    tokio::select! {
        biased;
        () = there.refused() => {}
        () = port.refused() => {}
        () = relay(dialler, &hello, address, [there, back, port]) => {}
    }
}

/// Dials the node, and passes the bytes of both sides on.
async fn relay(
    dialler: TcpStream,
    hello: &[u8],
    address: SocketAddr,
    [there, back, port]: [&Link; 3],
) {
    let mut next = [0];
    tokio::select! {
        () = both_open(there, port) => {}
        _ = dialler.peek(&mut next) => return, // it has given up, or speaks before it was answered
    }
    let Ok(mut acceptor) = TcpStream::connect(address).await else {
        return; // the node is down
    };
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

async fn both_open(link: &Link, port: &Link) {
    link.open().await;
    port.open().await;
}

/// Passes bytes on until one side has ended *and* the other may hear of it.
async fn pass(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, [there, back, port]: [&Link; 3]) {
    let (sender, mut under_way) = mpsc::channel::<(Instant, Vec<u8>)>(PIECES_UNDER_WAY);
    let read = async move {
        let mut piece = vec![0; PIECE_BYTES];
        while let Ok(bytes @ 1..) = from.read(&mut piece).await {
            let arrives = there.arrival(bytes).max(port.arrival(bytes));
            if sender
                .send((arrives, piece[..bytes].to_vec()))
                .await
                .is_err()
            {
                break;
            }
        }
        drop(sender);
        std::future::pending::<()>().await;
    };
    let write = async move {
        while let Some((arrives, piece)) = under_way.recv().await {
            tokio::time::sleep_until(arrives).await;
            both_open(there, port).await;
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
