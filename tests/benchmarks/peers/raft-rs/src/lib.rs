//! A closed loop of proposals at each group's leader, for three hosts in one process.

use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant};

use clap::Parser;
use hdrhistogram::Histogram;
use rustix::time::{ClockId, clock_gettime};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
pub struct Args {
    #[arg(long, default_value_t = 48)]
    pub groups: u32,
    #[arg(long, default_value_t = 4096)]
    pub inflight: u32,
    /// Bytes of a proposal
    #[arg(long, default_value_t = 16)]
    pub payload: usize,
    #[arg(long, default_value_t = 3)]
    pub seconds: u64,
    #[arg(long, default_value_t = 2)]
    pub warmup: u64,
    /// Threads of each host that step replicas
    #[arg(long, default_value_t = 1)]
    pub workers: u32,
    /// The election timeout is ten times as long
    #[arg(long, default_value_t = 200)]
    pub heartbeat_ms: u64,
    #[arg(long)]
    pub dir: PathBuf,
}

#[derive(Clone, Copy)]
pub struct Call {
    pub group: u32,
    pub sent: Instant,
    pub is_applied: bool,
}

pub fn leader_of(group: u32) -> usize {
    group as usize % 3
}

pub fn measure<I: From<Vec<Call>>>(
    system: &str,
    args: &Args,
    mailboxes: &[Sender<I>],
    finished: &Receiver<Vec<Call>>,
) {
    let submit = |groups: &mut dyn Iterator<Item = u32>| {
        let mut batches = vec![Vec::new(); mailboxes.len()];
        for group in groups {
            let call = Call {
                group,
                sent: Instant::now(),
                is_applied: false,
            };
            batches[3 * (group % args.workers) as usize + leader_of(group)].push(call);
        }
        for (batch, mailbox) in batches
            .into_iter()
            .zip(mailboxes)
            .filter(|(batch, _)| !batch.is_empty())
        {
            mailbox.send(batch.into()).unwrap();
        }
    };
    // With fewer proposals than groups, each walks through a share of the groups.
    let next = |group: u32| {
        Some(group + args.inflight)
            .filter(|&next| next < args.groups)
            .unwrap_or(group % args.inflight)
    };
    let run = |seconds| {
        let (end, mut latencies, mut errors) = (
            Instant::now() + Duration::from_secs(seconds),
            Histogram::<u64>::new(3).unwrap(),
            0,
        );
        while Instant::now() < end {
            let calls: Vec<Call> = finished
                .recv_timeout(Duration::from_secs(1))
                .into_iter()
                .chain(finished.try_iter())
                .flatten()
                .collect();
            for call in &calls {
                if call.is_applied {
                    latencies += call.sent.elapsed().as_micros() as u64
                } else {
                    errors += 1
                }
            }
            submit(&mut calls.iter().map(|call| next(call.group)));
        }
        (latencies, errors)
    };
    submit(&mut (0..args.inflight).map(|slot| slot % args.groups));
    run(args.warmup);
    let (began, cpu_before) = (Instant::now(), cpu_seconds());
    let (latencies, errors) = run(args.seconds);
    let (count, window, cpu) = (
        latencies.len() as f64,
        began.elapsed().as_secs_f64(),
        cpu_seconds() - cpu_before,
    );
    let [p50, p99] = [0.5, 0.99].map(|quantile| latencies.value_at_quantile(quantile));
    println!(
        r#"{{"system":"{system}","proposals_per_s":{:.0},"cpu_s_per_million":{:.3},"cpu_percent":{:.0},"latency_us":{{"p50":{p50},"p99":{p99}}},"errors":{errors}}}"#,
        count / window,
        1e6 * cpu / count.max(1.0),
        100.0 * cpu / window,
    );
    while finished.recv_timeout(Duration::from_millis(300)).is_ok() {} // the writers still need their files
}

fn cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}
