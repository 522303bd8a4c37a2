//! Runs `multiraft bench kv`, which measures puts and gets at any etcd v3 endpoint.
//!
//! The load is a closed loop: each worker starts a call when its previous call has ended.

use std::ffi::OsStr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::builder::{EnumValueParser, PossibleValue, TypedValueParser};
use clap::{Arg, Args, Command, ValueEnum, value_parser};
use hdrhistogram::Histogram;
use multiraft_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use multiraft_server_client::{Client, GroupRef, Options};
use parking_lot::Mutex;
use rand::Rng;
use serde::Serialize;
use tokio::task::JoinSet;
use tonic::{Request, Status};

use crate::args::seconds;
use crate::groups::readable;
use crate::measure::{count_f64, new_histogram};
use crate::plot::figure_table;
use crate::stop::{POLL, Signals, Stop};
use crate::usage::{MEMORY_NOTE, Servers, Usage};
use crate::{Error, Figure, Latency, OutputFormat, Running, print, print_line, spinner};

/// The command's name in error messages.
const WHAT: &str = "bench kv";
/// The number of workers that write each key once, before the measurement.
const FILL_WORKERS: u32 = 64;

/// The flags of `multiraft bench kv`.
#[derive(Debug, Args)]
pub struct KvBenchArgs {
    /// The name or id of a multiraft group. The default is the group that the endpoint selects.
    #[arg(long, env = "MULTIRAFT_GROUP", value_parser = |text: &str| text.parse::<GroupRef>().map_err(|error: Status| error.message().to_owned()))]
    group: Option<GroupRef>,
    /// The calls to measure, one after the other.
    #[arg(long, value_delimiter = ',', default_value = "put,get", value_parser = CallParser)]
    calls: Vec<Call>,
    /// The number of calls in flight. A list, such as 1,64, measures each number.
    ///
    /// The calls go to all endpoints in turn, over one connection each.
    #[arg(long, value_delimiter = ',', default_value = "64", value_parser = value_parser!(u32).range(1..=100_000))]
    inflight: Vec<u32>,
    /// The number of keys. Each call takes a random one.
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(1..=1_000_000))]
    keys: u32,
    /// The size of a value. Its bytes are random.
    #[arg(long, value_name = "BYTES", default_value_t = 256, value_parser = value_parser!(u32).range(..=1 << 20))]
    value_size: u32,
    /// The duration of the load before each measurement.
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = seconds)]
    warmup: Duration,
    /// The duration of each measurement.
    #[arg(long, default_value = "5", value_parser = seconds)]
    seconds: Duration,
    /// The process ids of servers on this machine, whose CPU time, anonymous memory and mapped files are reported.
    #[arg(long, value_name = "PID", value_delimiter = ',')]
    pids: Vec<u32>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Call {
    /// A put of one key.
    Put,
    /// A linearizable get of one key.
    Get,
}

/// Parses a [`Call`] that may have spaces around it, as each item of a list may.
#[derive(Clone)]
struct CallParser;

impl TypedValueParser for CallParser {
    type Value = Call;

    fn parse_ref(
        &self,
        command: &Command,
        flag: Option<&Arg>,
        value: &OsStr,
    ) -> Result<Call, clap::Error> {
        let value = value.to_str().map_or(value, |text| text.trim().as_ref());
        EnumValueParser::<Call>::new().parse_ref(command, flag, value)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        let calls = Call::value_variants().iter();
        Some(Box::new(calls.filter_map(Call::to_possible_value)))
    }
}

/// The result for one kind of call and one number of calls in flight.
#[derive(Serialize)]
struct Row {
    call: &'static str,
    inflight: u32,
    count: u64,
    per_s: Figure,
    latency_us: Latency,
    /// The resource usage of the server processes, if `--pids` was given.
    servers: Option<Servers>,
}

/// Returns the future that runs the whole benchmark: it connects, measures, prints the results, and deletes its keys.
#[inline(never)]
pub(crate) fn start(args: KvBenchArgs, options: Options, format: OutputFormat) -> Running {
    Box::pin(async move {
        // Reading the servers' resource usage now detects a wrong process id before the run.
        Usage::of(&args.pids)?;
        let mut clients = Vec::new();
        for endpoint in &options.endpoints {
            clients.push(Client::connect(endpoint, &options).await?);
        }
        let prefix = format!("/multiraft-bench/kv-{:08x}", rand::random::<u32>());
        let leftover_text = format!("the keys below {prefix}/");
        let load = Arc::new(Load {
            args,
            clients,
            prefix,
            stop: Stop::default(),
        });
        // A read detects a wrong group or wrong credentials before anything is written.
        for client in &load.clients {
            load.get(client, 0).await?;
        }
        let mut signals = Signals::listen()?;
        // A signal sets `stop` instead of cancelling the work. The keys are deleted afterwards, even after an error or a signal.
        let done = signals.run_to_end(&load.stop, load.report(format)).await;
        signals
            .clean_up(done, &leftover_text, load.delete_keys())
            .await
    })
}

/// The state that all workers share.
struct Load {
    args: KvBenchArgs,
    /// One connection for each endpoint.
    clients: Vec<Client>,
    /// The random prefix of this run's keys.
    prefix: String,
    stop: Stop,
}

impl Load {
    /// Writes each key once, runs all measurements, and prints the results.
    async fn report(self: &Arc<Self>, format: OutputFormat) -> Result<(), Error> {
        let bar = spinner("puts and gets");
        bar.enable_steady_tick(POLL);
        self.run_workers(FILL_WORKERS, |worker| Arc::clone(self).fill(worker))
            .await?;
        let mut rows = Vec::new();
        for &inflight in &self.args.inflight {
            for &call in &self.args.calls {
                rows.push(self.measure(call, inflight).await?);
            }
        }
        bar.finish_and_clear();
        if format == OutputFormat::Text {
            return print_line(&table(&rows));
        }
        rows.iter().try_for_each(|row| print(format, row, ""))
    }

    /// Runs `count` workers, and waits for all of them. The first failure tells the others to stop.
    ///
    /// Their calls are awaited and not cancelled, because a cancelled put could take effect after the final deletion of the keys.
    async fn run_workers<F>(&self, count: u32, work: impl Fn(u32) -> F) -> Result<(), Error>
    where
        F: Future<Output = Result<(), Error>> + Send + 'static,
    {
        let mut workers: JoinSet<_> = (0..count).map(work).collect();
        let mut outcome = Ok(());
        while let Some(done) = workers.join_next().await {
            let done = done.expect("a worker does not panic");
            outcome = outcome.and(done.inspect_err(|_| self.stop.set()));
        }
        outcome
    }

    /// Writes one worker's share of the keys.
    async fn fill(self: Arc<Self>, worker: u32) -> Result<(), Error> {
        for key in (worker..self.args.keys).step_by(FILL_WORKERS as usize) {
            self.stop.check()?;
            self.put(&self.clients[0], key).await?;
        }
        Ok(())
    }

    /// Runs the warm-up and then the measurement for one kind of call, with `inflight` workers.
    async fn measure(self: &Arc<Self>, call: Call, inflight: u32) -> Result<Row, Error> {
        let args = &self.args;
        let latency = Arc::new(Mutex::new(new_histogram()));
        let work =
            |worker, end| Arc::clone(self).run_worker(worker, call, end, Arc::clone(&latency));
        let warmup_end = Instant::now() + args.warmup;
        self.run_workers(inflight, |worker| work(worker, warmup_end))
            .await?;
        latency.lock().reset();

        let (usage_before, started_at) = (Usage::of(&args.pids)?, Instant::now());
        self.run_workers(inflight, |worker| work(worker, started_at + args.seconds))
            .await?;
        let (seconds, usage_after) = (started_at.elapsed().as_secs_f64(), Usage::of(&args.pids)?);
        let latency = latency.lock();
        Ok(Row {
            call: ["put", "get"][call as usize],
            inflight,
            count: latency.len(),
            per_s: Figure(count_f64(latency.len()) / seconds),
            latency_us: Latency::of(&latency),
            servers: (!args.pids.is_empty()).then(|| usage_after.since(usage_before, seconds)),
        })
    }

    /// Runs one worker until `end`. The worker rotates through the endpoints, so that its results do not depend on which node leads.
    async fn run_worker(
        self: Arc<Self>,
        worker: u32,
        call: Call,
        end: Instant,
        latency: Arc<Mutex<Histogram<u64>>>,
    ) -> Result<(), Error> {
        let first = worker as usize % self.clients.len();
        for client in self.clients.iter().cycle().skip(first) {
            self.stop.check()?;
            let (key, started_at) = (rand::random_range(0..self.args.keys), Instant::now());
            match call {
                Call::Put => self.put(client, key).await?,
                // The key exists, as expected.
                Call::Get if self.get(client, key).await? => {}
                Call::Get => {
                    let message = format!(
                        "{} lacks a written key: name endpoints of one cluster",
                        client.endpoint()
                    );
                    return Err(Error::refused(WHAT, message));
                }
            }
            let now = Instant::now();
            *latency.lock() += u64::try_from((now - started_at).as_nanos()).unwrap_or(u64::MAX);
            if now >= end {
                break;
            }
        }
        Ok(())
    }

    async fn put(&self, client: &Client, key: u32) -> Result<(), Error> {
        let mut value = vec![0; self.args.value_size as usize];
        rand::rng().fill_bytes(&mut value);
        let put = self.request(PutRequest {
            key: self.key(key),
            value: value.into(),
            ..PutRequest::default()
        });
        // `answer` waits for the response, at most until the client's timeout.
        client.answer(WHAT, client.kv().put(put)).await?;
        Ok(())
    }

    /// Returns whether the key exists.
    async fn get(&self, client: &Client, key: u32) -> Result<bool, Error> {
        let get = self.request(RangeRequest {
            key: self.key(key),
            ..RangeRequest::default()
        });
        let found = client.answer(WHAT, client.kv().range(get)).await?;
        Ok(!found.kvs.is_empty())
    }

    async fn delete_keys(&self) -> Result<(), Error> {
        let delete = self.request(DeleteRangeRequest {
            key: format!("{}/", self.prefix).into(),
            // `0` is the byte after `/`, so the range covers the whole prefix.
            range_end: format!("{}0", self.prefix).into(),
            ..DeleteRangeRequest::default()
        });
        let client = &self.clients[0];
        client
            .answer(WHAT, client.kv().delete_range(delete))
            .await?;
        Ok(())
    }

    fn key(&self, number: u32) -> bytes::Bytes {
        format!("{}/{number:06}", self.prefix).into()
    }

    /// Wraps a message in a request, which is addressed to the Raft group in `--group` if that flag was given.
    fn request<T>(&self, message: T) -> Request<T> {
        match &self.args.group {
            Some(group) => self.clients[0].group_request(group, message),
            None => self.clients[0].request(message),
        }
    }
}

fn table(rows: &[Row]) -> String {
    let mut header = vec!["CALL", "IN FLIGHT", "PER SECOND", "P50 ms", "P99 ms"];
    let has_servers = rows.iter().any(|row| row.servers.is_some());
    if has_servers {
        header.extend(["CPU µs EACH", "ANONYMOUS MiB", "MAPPED FILES MiB"]);
    }
    let mut table = figure_table(header);
    for row in rows {
        let Latency { p50, p99, .. } = row.latency_us;
        let mut cells = vec![row.call.to_owned(), row.inflight.to_string()];
        cells.extend([row.per_s.0, p50.0 / 1e3, p99.0 / 1e3].map(readable));
        if let Some(servers) = row.servers {
            // The servers' CPU time for each call, in microseconds.
            cells.push(readable(servers.cores.0 / row.per_s.0 * 1e6));
            cells.push(servers.anonymous_mib.to_string());
            cells.push(servers.mapped_files_mib.to_string());
        }
        table.add_row(cells);
    }
    if has_servers {
        format!("{table}\n{MEMORY_NOTE}")
    } else {
        table.to_string()
    }
}
