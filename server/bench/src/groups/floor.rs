//! Measures the lower bound ("floor") for commit latency on this machine: one sync of a plain file, and one loopback round trip.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use serde::Serialize;

use super::super::measure::Figure;

const SAMPLES: u64 = 201;
/// The content of each write. Its bytes are arbitrary.
const PAGE: [u8; 4096] = [7; 4096];
/// The approximate size of an append message with one small entry.
const MESSAGE_BYTES: usize = 128;

/// The median times of a sync and of a round trip, in microseconds.
#[derive(Serialize)]
pub(super) struct Floor {
    sync: Figure,
    round_trip: Figure,
}

impl Floor {
    /// Measures both times, with a new file in `dir`. The call blocks.
    pub fn measure(dir: &Path) -> io::Result<Self> {
        Ok(Self {
            sync: sync(dir)?,
            round_trip: round_trip()?,
        })
    }
}

/// Runs `operation` `SAMPLES` times, with the number of the sample as its argument. Returns the median time in microseconds.
fn median(mut operation: impl FnMut(u64) -> io::Result<()>) -> io::Result<Figure> {
    let mut times = Vec::new();
    for sample in 0..SAMPLES {
        let start = Instant::now();
        operation(sample)?;
        times.push(start.elapsed());
    }
    times.sort_unstable();
    Ok(Figure(times[times.len() / 2].as_secs_f64() * 1e6))
}

/// Returns the median time of a write and its sync. The writes overwrite existing pages, as those of the node's log do, so that a sync
/// writes no metadata.
fn sync(dir: &Path) -> io::Result<Figure> {
    let file = File::create_new(dir.join("floor"))?;
    let write = |page| file.write_all_at(&PAGE, page * PAGE.len() as u64);
    (0..SAMPLES).try_for_each(write)?;
    file.sync_all()?;
    median(|page| write(page).and_then(|()| file.sync_data()))
}

fn round_trip() -> io::Result<Figure> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let mut client = TcpStream::connect(listener.local_addr()?)?;
    let (mut server, _) = listener.accept()?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let mut message = [0; MESSAGE_BYTES];
    // The echo thread ends when the client's socket is dropped.
    std::thread::Builder::new().spawn(move || {
        while server.read_exact(&mut message).is_ok() && server.write_all(&message).is_ok() {}
    })?;
    median(|_| {
        client.write_all(&message)?;
        client.read_exact(&mut message)
    })
}
