//! Measures the memory and the restart time of large groups. Fills a state machine without a log or peers, reopens it, and reads
//! one key of each group.
//!
//! ```sh
//! cargo run --release -p multiraft-kv --example large -- DIR GROUPS KEYS VALUE_BYTES
//! ```

#![forbid(unsafe_code)]

use std::error::Error;
use std::path::Path;
use std::time::Instant;

use bytes::Bytes;
use multiraft_engine::block::{Entry, EntryKind};
use multiraft_engine::types::{GroupId, Index, Term};
use multiraft_kv::command::{Request, encode_command};
use multiraft_kv::{KvConfig, KvMachine};
use multiraft_proto::etcdserverpb::{PutRequest, RangeRequest};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

type Failure = Box<dyn Error + Send + Sync>;

/// The entries in one call, as many as a busy log delivers.
const BATCH: u64 = 256;

fn main() -> Result<(), Failure> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [dir, groups, keys, value_bytes] = &args[..] else {
        return Err("usage: large DIR GROUPS KEYS VALUE_BYTES".into());
    };
    let (groups, keys) = (groups.parse()?, keys.parse()?);
    let dir = Path::new(dir);
    if !dir.exists() {
        fill(dir, groups, keys, value_bytes.parse()?)?;
    }
    let start = Instant::now();
    let machine = KvMachine::open(dir, KvConfig::default())?;
    println!("open: {:.2?}, {} MiB", start.elapsed(), resident_mib()?);
    let start = Instant::now();
    for group in 1..=groups {
        let request = RangeRequest {
            key: key(keys / 2),
            ..RangeRequest::default()
        };
        let found = machine.range(GroupId(group), &request)?;
        if found.count != 1 {
            return Err(format!("group {group} has lost a key").into());
        }
    }
    println!(
        "in memory: {:.2?}, {} MiB",
        start.elapsed(),
        resident_mib()?
    );
    Ok(())
}

fn fill(dir: &Path, groups: u32, keys: u64, value_bytes: usize) -> Result<(), Failure> {
    let machine = KvMachine::open(dir, KvConfig::default())?;
    let start = Instant::now();
    let mut random = SmallRng::seed_from_u64(1);
    for first in (0..keys).step_by(usize::try_from(BATCH)?) {
        for group in 1..=groups {
            let entry = |at: u64| {
                let mut value = vec![0; value_bytes];
                random.fill_bytes(&mut value);
                let put = PutRequest {
                    key: key(at),
                    value: value.into(),
                    ..PutRequest::default()
                };
                let entry = Entry {
                    index: Index(at + 1),
                    term: Term(1),
                    kind: EntryKind::Normal,
                    payload: encode_command(Request::Put(put))?,
                };
                Ok::<_, Failure>((GroupId(group), entry))
            };
            let entries: Result<Vec<_>, _> = (first..keys.min(first + BATCH)).map(entry).collect();
            for outcome in machine.apply(&entries?)? {
                outcome?.result?;
            }
        }
    }
    println!("written: {:.2?}, {} MiB", start.elapsed(), resident_mib()?);
    machine.flush()?;
    println!("durable: {:.2?}, {} MiB", start.elapsed(), resident_mib()?);
    Ok(())
}

/// Returns a key that is as long as a typical Kubernetes key.
fn key(at: u64) -> Bytes {
    format!(
        "/registry/configmaps/namespace-{:03}/object-{at:09}",
        at % 100
    )
    .into()
}

fn resident_mib() -> Result<u64, Failure> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next());
    Ok(kib.ok_or("no VmRSS")?.parse::<u64>()? / 1024)
}
