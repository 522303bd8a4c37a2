//! Simulates one tenant of `multiraft bench tenants`. A tenant is a Kubernetes control plane with its connections, objects and calls.
//!
//! An *object* is one key, and belongs to one *kind* (a Kubernetes resource kind). Object `i` has the kind `i % --kinds`.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicUsize};
use std::time::Duration;

use bytes::Bytes;
use multiraft_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use multiraft_proto::etcdserverpb::{
    CompactionRequest, Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    request_op, response_op,
};
use multiraft_server_client::{Client, Options};
use parking_lot::Mutex;
use rand::Rng;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::{Request, Status};

use super::WHAT;
use super::args::{Isolation, TenantsArgs};
use super::report::Tally;
use crate::Error;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Upper bounds for the objects and the bytes in one transaction of the initial load.
const LOAD_BATCH_OBJECTS: usize = 50;
const LOAD_BATCH_BYTES: usize = 1 << 20;

/// The types of call that a tenant makes, each at its own rate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Call {
    Write,
    Read,
    List,
    Compact,
}

impl Call {
    pub const ALL: [Self; 4] = [Self::Write, Self::Read, Self::List, Self::Compact];

    fn name(self) -> &'static str {
        ["write", "read", "list", "compact"][self as usize]
    }
}

/// The revisions that the tenant has observed for one object.
#[derive(Default)]
pub(super) struct Object {
    /// The object's newest revision, according to the responses to the tenant's writes.
    pub written: AtomicI64,
    /// The revision of the object's last watch event, or of the initial load.
    pub seen: AtomicI64,
}

/// One simulated control plane.
pub(super) struct Tenant {
    pub args: Arc<TenantsArgs>,
    /// The collector of all tenants' latencies and failures.
    pub tally: Arc<Tally>,
    pub objects: Vec<Object>,
    /// The connections: a single one, or with `--client-per-kind` one for each Kubernetes resource kind.
    pub clients: Vec<Mutex<Client>>,
    /// The origin of timestamps. Each value starts with the scheduled time of its write, in nanoseconds since this instant.
    pub time_origin: Instant,
    /// The tenant's index, from 0.
    number: u32,
    /// The id of the tenant's own Raft group. It is set only with `--isolation group`.
    group: Option<u32>,
    options: Options,
    /// A counter that selects the endpoint of the next connection, round-robin.
    next_endpoint: AtomicUsize,
    /// The revision that was current at the previous `Call::Compact`, or 0 before the first. The next compaction discards the history
    /// before that revision.
    next_compaction_revision: AtomicI64,
}

impl Tenant {
    /// Connects, and writes each object once.
    pub async fn start(
        number: u32,
        group: Option<u32>,
        args: Arc<TenantsArgs>,
        mut options: Options,
        tally: Arc<Tally>,
    ) -> Result<Arc<Self>, Error> {
        // With this isolation, each tenant has its own etcd cluster, and uses only its share of the endpoints.
        if args.isolation == Isolation::Cluster {
            let endpoints_per_tenant = options.endpoints.len() / args.tenants as usize;
            options.endpoints = options.endpoints[number as usize * endpoints_per_tenant..]
                [..endpoints_per_tenant]
                .to_vec();
        }
        let mut tenant = Self {
            objects: (0..args.keys).map(|_| Object::default()).collect(),
            clients: Vec::new(),
            time_origin: Instant::now(),
            // The first endpoint is random, so only some tenants are connected to their group's leader.
            next_endpoint: rand::random_range(0..options.endpoints.len()).into(),
            next_compaction_revision: AtomicI64::new(0),
            args,
            tally,
            number,
            group,
            options,
        };
        let connection_count = if tenant.args.client_per_kind {
            tenant.args.kinds
        } else {
            1
        };
        for _ in 0..connection_count {
            let client = tenant.connect().await;
            tenant.clients.push(Mutex::new(client?));
        }
        tenant
            .load_objects()
            .await
            .map_err(|status| tenant.bench_error(&status))?;
        Ok(Arc::new(tenant))
    }

    /// Converts a failed call into an error of the benchmark.
    pub fn bench_error(&self, status: &Status) -> Error {
        Error::refused(WHAT, self.describe(status))
    }

    /// Formats the error of a failed call, with the tenant's number.
    pub fn describe(&self, status: &Status) -> String {
        format!(
            "tenant {}: {:?}: {}",
            self.number + 1,
            status.code(),
            status.message()
        )
    }

    /// Connects to the next endpoint.
    pub async fn connect(&self) -> Result<Client, multiraft_server_client::Error> {
        let endpoints = &self.options.endpoints;
        let next = self.next_endpoint.fetch_add(1, Relaxed) % endpoints.len();
        Client::connect(&endpoints[next], &self.options).await
    }

    /// Wraps a message in a request, which is addressed to the tenant's group if the tenant has one.
    pub fn request<T>(&self, client: &Client, message: T) -> Request<T> {
        match self.group {
            Some(group) => client.group_request(&group.into(), message),
            None => client.request(message),
        }
    }

    fn prefix(&self) -> String {
        format!("/multiraft-bench/{}/", self.number + 1)
    }

    /// Returns the key and the range end that select all objects of a kind.
    pub fn range_of_kind(&self, kind: usize) -> (Bytes, Bytes) {
        // `0` is the byte after `/`, so the range covers the whole prefix.
        let bound = |last: char| format!("{}kind{kind:03}{last}", self.prefix()).into();
        (bound('/'), bound('0'))
    }

    fn key(&self, object: usize) -> Bytes {
        let kind = object % self.args.kinds as usize;
        format!(
            "{}kind{kind:03}/namespace/object-{object:06}",
            self.prefix()
        )
        .into()
    }

    /// Returns the object that a key belongs to. A key ends with the object's index.
    pub fn object_of(&self, key: &[u8]) -> Option<&Object> {
        let number = str::from_utf8(key).ok()?.rsplit('-').next()?;
        self.objects.get(number.parse::<usize>().ok()?)
    }

    /// Returns the connection for the object's kind.
    fn client(&self, object: usize) -> Client {
        let kind = object % self.args.kinds as usize;
        self.clients[kind % self.clients.len()].lock().clone()
    }

    /// Returns a put of a random value. The value starts with `scheduled_at`, from which a watcher computes the event's latency.
    fn put_operation(&self, object: usize, scheduled_at: Instant) -> RequestOp {
        let mut value = vec![0; self.args.value_size as usize];
        rand::rng().fill_bytes(&mut value);
        let nanos = u64::try_from((scheduled_at - self.time_origin).as_nanos()).unwrap_or(u64::MAX);
        value[..8].copy_from_slice(&nanos.to_le_bytes());
        let put = PutRequest {
            key: self.key(object),
            value: value.into(),
            ..PutRequest::default()
        };
        let request = Some(request_op::Request::RequestPut(put));
        RequestOp { request }
    }

    fn get_request(&self, object: usize) -> RangeRequest {
        RangeRequest {
            key: self.key(object),
            ..RangeRequest::default()
        }
    }

    /// Writes each object once.
    async fn load_objects(&self) -> Result<(), Status> {
        let (client, batch_size) = (
            self.client(0),
            LOAD_BATCH_OBJECTS.min(LOAD_BATCH_BYTES / self.args.value_size as usize),
        );
        for first in (0..self.objects.len()).step_by(batch_size) {
            let objects = first..self.objects.len().min(first + batch_size);
            let txn = TxnRequest {
                success: objects
                    .clone()
                    .map(|object| self.put_operation(object, Instant::now()))
                    .collect(),
                ..TxnRequest::default()
            };
            let header = client
                .kv()
                .txn(self.request(&client, txn))
                .await?
                .into_inner()
                .header;
            let revision = header.unwrap_or_default().revision;
            for object in &self.objects[objects] {
                object.written.store(revision, Relaxed);
                object.seen.store(revision, Relaxed);
            }
        }
        Ok(())
    }

    /// Returns the newest revision of any object, according to the responses to the tenant's writes.
    pub fn revision(&self) -> i64 {
        let written = self
            .objects
            .iter()
            .map(|object| object.written.load(Relaxed));
        written.max().unwrap_or(0)
    }

    /// Returns the number of objects whose last acknowledged write has not produced a watch event yet.
    pub fn unseen_writes(&self) -> u64 {
        let is_unseen = |object: &&Object| object.seen.load(Relaxed) < object.written.load(Relaxed);
        self.objects.iter().filter(is_unseen).count() as u64
    }

    /// Starts calls of one type at the configured rate until `end`, without waiting for the earlier ones.
    pub async fn drive(self: Arc<Self>, call: Call, end: Instant) {
        let mean_pause_s = match call {
            Call::Write => self.args.writes.recip(),
            Call::Read => self.args.reads.recip(),
            Call::List => self.args.lists.recip(),
            Call::Compact if self.args.compact_every == 0 => f64::INFINITY,
            Call::Compact => self.args.compact_every.into(),
        };
        let (mut scheduled_at, mut calls) = (Instant::now(), JoinSet::new());
        // Each pause is the mean pause times a factor. Compactions have a random factor first, and are periodic afterwards. The other
        // calls are a Poisson process, whose pauses are exponentially distributed.
        let mut compaction_factor: f64 = rand::random();
        loop {
            let pause_factor = if call == Call::Compact {
                std::mem::replace(&mut compaction_factor, 1.0)
            } else {
                -(1.0 - rand::random::<f64>()).ln()
            };
            match Duration::try_from_secs_f64(mean_pause_s * pause_factor) {
                Ok(pause) if scheduled_at + pause < end => scheduled_at += pause,
                // The next call would start after `end`, or the pause is infinite because this type of call is disabled.
                Ok(_) | Err(_) => break,
            }
            sleep_until(scheduled_at).await;
            // Finished tasks are removed, so that the set does not keep growing.
            while calls.try_join_next().is_some() {}
            calls.spawn(Arc::clone(&self).call_and_record(call, scheduled_at));
        }
        calls.join_all().await;
    }

    /// Makes one call on a random object, and records its latency or its failure.
    async fn call_and_record(self: Arc<Self>, call: Call, scheduled_at: Instant) {
        let object = rand::random_range(0..self.objects.len());
        let done = timeout(CALL_TIMEOUT, self.call(call, object, scheduled_at)).await;
        match done.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in 10 s"))) {
            Ok(()) => self.tally.record(call.name(), scheduled_at),
            Err(status) => self.tally.fail(self.describe(&status)),
        }
    }

    async fn call(&self, call: Call, object: usize, scheduled_at: Instant) -> Result<(), Status> {
        let client = self.client(object);
        // Reads and lists yield a range request, and the number of objects that it must return.
        let (range, expected_count) = match call {
            Call::Write => return self.update(&client, object, scheduled_at).await,
            Call::Compact => {
                let revision = self.next_compaction_revision.swap(self.revision(), Relaxed);
                // The first call only records a revision. A later call compacts only if there was a write since the previous call.
                if revision > 0 && revision < self.revision() {
                    let compaction = CompactionRequest {
                        revision,
                        physical: false,
                    };
                    client
                        .kv()
                        .compact(self.request(&client, compaction))
                        .await?;
                }
                return Ok(());
            }
            Call::Read => (self.get_request(object), 1),
            Call::List => {
                let (key, _) = self.range_of_kind(0);
                let (_, range_end) = self.range_of_kind(self.args.kinds as usize - 1);
                let all = RangeRequest {
                    key,
                    range_end,
                    ..RangeRequest::default()
                };
                (all, self.objects.len())
            }
        };
        let found = client.kv().range(self.request(&client, range)).await?;
        if found.get_ref().kvs.len() < expected_count {
            return Err(Status::data_loss("an object is missing"));
        }
        Ok(())
    }

    /// Updates an object with compare-and-swap. Like a Kubernetes API server, it retries after a conflict.
    async fn update(
        &self,
        client: &Client,
        object: usize,
        scheduled_at: Instant,
    ) -> Result<(), Status> {
        let written = &self.objects[object].written;
        loop {
            let txn = TxnRequest {
                compare: vec![Compare {
                    key: self.key(object),
                    target: CompareTarget::Mod as i32,
                    target_union: Some(TargetUnion::ModRevision(written.load(Relaxed))),
                    ..Compare::default()
                }],
                success: vec![self.put_operation(object, scheduled_at)],
                failure: vec![RequestOp {
                    request: Some(request_op::Request::RequestRange(self.get_request(object))),
                }],
            };
            let mut response = client
                .kv()
                .txn(self.request(client, txn))
                .await?
                .into_inner();
            if response.succeeded {
                written.fetch_max(response.header.unwrap_or_default().revision, Relaxed);
                return Ok(());
            }
            // The comparison has failed. The transaction has read the object instead, which gives the revision for the retry.
            let found = match response.responses.pop().and_then(|op| op.response) {
                Some(response_op::Response::ResponseRange(RangeResponse { mut kvs, .. })) => {
                    kvs.pop()
                }
                _ => None,
            };
            let found = found.ok_or_else(|| Status::data_loss("an object is missing"))?;
            written.fetch_max(found.mod_revision, Relaxed);
        }
    }
}
