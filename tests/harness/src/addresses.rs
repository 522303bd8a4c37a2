//! Loopback ports and hosts for tests. No two processes of a machine get the same, whatever checkouts they test.

use std::net::{Ipv4Addr, TcpListener};

use parking_lot::Mutex;

/// Below those that the system gives to outgoing connections.
const FIRST: u16 = 10_000;
/// Ports that a process takes at once.
const BLOCK: u16 = 200;
const BLOCKS: u16 = 100;

/// The ports that this process may still hand out, and what keeps others off its blocks.
struct Taken {
    next: u16,
    end: u16,
    guards: Vec<TcpListener>,
}

static TAKEN: Mutex<Taken> = Mutex::new(Taken {
    next: 0,
    end: 0,
    guards: Vec::new(),
});

impl Taken {
    /// A block of its own: nobody else binds its first port while this process runs.
    fn take_block(&mut self) -> u16 {
        let start = std::process::id() % u32::from(BLOCKS);
        let start = u16::try_from(start).expect("there are fewer blocks");
        let firsts = (0..BLOCKS).map(|at| FIRST + (start + at) % BLOCKS * BLOCK);
        for first in firsts {
            if let Ok(guard) = TcpListener::bind(("127.0.0.1", first)) {
                self.guards.push(guard);
                return first;
            }
        }
        panic!("each block of ports from {FIRST} on is taken");
    }
}

/// The first of 199 consecutive ports that belong to this process.
pub fn free_base() -> u16 {
    TAKEN.lock().take_block() + 1
}

/// Ports that are free, and that nobody takes while a node is down: each is given only once.
pub fn free_ports(count: usize) -> Vec<u16> {
    let mut taken = TAKEN.lock();
    let mut ports = Vec::new();
    while ports.len() < count {
        if taken.next == taken.end {
            let first = taken.take_block();
            (taken.next, taken.end) = (first + 1, first + BLOCK);
        }
        let port = taken.next;
        taken.next += 1;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            ports.push(port);
        }
    }
    ports
}

/// The address of a node of a cluster of this process: no other process listens there, and outgoing connections are
/// given none of its ports.
pub fn host(cluster: u32, node: u32) -> Ipv4Addr {
    let [_, _, high, low] = std::process::id().to_be_bytes();
    let [_, _, _, cluster] = cluster.to_be_bytes();
    let [_, _, _, node] = node.to_be_bytes();
    // 127.0.0.1 is left to others, and so is the first block: 127.128-255.
    Ipv4Addr::new(127, 128 | high, low, cluster % 32 * 8 + node)
}
