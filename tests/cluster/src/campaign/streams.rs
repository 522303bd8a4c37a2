//! The canary's watches, leases and locks. A stream has to deliver or end while its group commits.
//!
//! The writer, the leases and the holders of locks use the ready nodes. Each node has watchers, and a waiter for a lock.
//! Silence is measured on a clock that only acknowledged puts advance, so neither an outage nor a stalled machine counts.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use multiraft_proto::etcdserverpb::lease_client::LeaseClient;
use multiraft_proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, WatchCreateRequest};
use multiraft_proto::v3lockpb::lock_client::LockClient;
use multiraft_proto::v3lockpb::{LockRequest, UnlockRequest};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use super::canary::BEAT;
use super::clients::{Client, in_time};
use super::table::Scope;
use super::{Campaign, NODES, RETRY};
use crate::Problem;
use crate::directory::{persist, require};
use crate::watch::Watch;

const BEAT_INTERVAL: Duration = Duration::from_millis(300);
/// The most by which one put advances the clock.
const LONGEST_STEP: Duration = Duration::from_millis(600);
const HOLDER: i64 = 1;
const WAITER: i64 = 2;
const TTL: i64 = 15;
/// The time for which a lock is held, and between two renewals.
const TURN: Duration = Duration::from_secs(2);
const NO_LEADER: &str = "etcdserver: no leader";

#[derive(Default)]
pub struct Streams {
    /// The time for which the canary has committed.
    clock: watch::Sender<Duration>,
    last_commit: Mutex<Duration>,
    /// The time until which a response has promised the holders' lease.
    held_until: Mutex<Duration>,
    /// The beginning of each wait for a stream that is under way.
    waits: Mutex<Vec<std::sync::Weak<Duration>>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Leader {
    Optional,
    Required,
}

impl Campaign {
    pub fn open_streams(self: &Arc<Self>, tasks: &mut JoinSet<()>) {
        tasks.spawn(Arc::clone(self).beat());
        for lease in [HOLDER, WAITER] {
            tasks.spawn(Arc::clone(self).keep_lease(lease));
        }
        for node in NODES {
            tasks.spawn(Arc::clone(self).contend(node));
            for leader in [Leader::Optional, Leader::Required] {
                tasks.spawn(Arc::clone(self).listen(node, leader));
            }
        }
    }

    /// Waits until each stream that is silent now has its verdict. An earlier cure would hide the silence.
    pub async fn check_streams(&self) -> Result<(), Problem> {
        let waits = self.streams.waits.lock().clone();
        let look = || async {
            let open: Vec<_> = waits.iter().filter_map(std::sync::Weak::upgrade).collect();
            require(open.is_empty(), &("silent since", open))
        };
        persist(
            "puts through the ready nodes reach the streams",
            self.patience(),
            look,
        )
        .await
    }

    /// Waits for a response that is due. A wait beyond `--silence` is a broken rule, unless the node cannot answer at all.
    async fn hear<T>(&self, kind: &str, node: u32, response: impl Future<Output = T>) -> Option<T> {
        let (mut clock, began) = (self.streams.clock.subscribe(), Arc::new(self.now()));
        let bound = Duration::from_secs(self.options.silence);
        let end = *clock.borrow() + bound;
        self.streams.waits.lock().retain(|it| it.strong_count() > 0);
        self.streams.waits.lock().push(Arc::downgrade(&began));
        let is_excused = || {
            self.round
                .lock()
                .as_ref()
                .is_some_and(|it| it.silences(node))
        };
        tokio::select! {
            biased;
            response = response => return Some(response),
            _ = clock.wait_for(|&now| now > end || is_excused()) => {}
        }
        if !is_excused() {
            self.blame(&format!(
                "streams: {kind} through node {node} is silent for {bound:?} of commits"
            ));
        }
        None
    }

    async fn beat(self: Arc<Self>) {
        let mut puts = JoinSet::new();
        loop {
            let campaign = Arc::clone(&self);
            puts.spawn(async move {
                in_time(campaign.canary_at_ready()?.put(BEAT, 1)).await?;
                let (streams, now) = (&campaign.streams, campaign.now());
                let step =
                    now.saturating_sub(std::mem::replace(&mut streams.last_commit.lock(), now));
                streams
                    .clock
                    .send_modify(|it| *it += step.min(LONGEST_STEP));
                campaign.report.lock().count("puts through ready nodes", 1);
                Ok::<(), Status>(())
            });
            sleep(BEAT_INTERVAL).await;
            while puts.try_join_next().is_some() {}
        }
    }

    async fn listen(self: Arc<Self>, node: u32, leader: Leader) {
        loop {
            if let Err(status) = self.watch_beats(node, leader).await
                && !self.may_end_watch(&status, leader)
            {
                let (code, message) = (status.code(), status.message());
                self.blame(&format!(
                    "streams: a watch through node {node} ends for good: {code:?}: {message}"
                ));
            }
            sleep(RETRY).await;
        }
    }

    /// etcd's client resumes after a broken connection, `UNAVAILABLE` and `INTERNAL`, but not after "no leader".
    /// That status is certainly wrong beside one sick link, which leaves each node a way to a leader.
    fn may_end_watch(&self, status: &Status, leader: Leader) -> bool {
        if status.message() == NO_LEADER {
            let cell = self.round.lock().as_ref().and_then(|it| it.fault.cell());
            return leader == Leader::Required
                && !cell.is_some_and(|it| it.is_of_links() && it.scope == Scope::One);
        }
        status.source().is_some() || matches!(status.code(), Code::Unavailable | Code::Internal)
    }

    async fn watch_beats(&self, node: u32, leader: Leader) -> Result<(), Status> {
        let client = self.canary_at(node);
        let create = WatchCreateRequest {
            key: BEAT.to_string().into(),
            ..WatchCreateRequest::default()
        };
        let open = Watch::open(&client.channel, create, |requests| {
            let mut request = client.request(requests);
            if leader == Leader::Required {
                request
                    .metadata_mut()
                    .insert("hasleader", MetadataValue::from_static("true"));
            }
            request
        });
        if let Some(mut watch) = self.hear("a new watch", node, open).await.transpose()? {
            while let Some(response) = self
                .hear("a watch", node, super::watchers::next(&mut watch))
                .await
            {
                response?;
            }
        }
        Ok(())
    }

    /// Renews a lease for ever, and grants it again after its end. It must last as long as each response has promised.
    async fn keep_lease(self: Arc<Self>, id: i64) {
        let mut promised = Duration::ZERO;
        loop {
            let began = self.now();
            let renewal = async {
                let client = self.canary_at_ready()?;
                let mut leases = LeaseClient::new(client.channel.clone());
                let request = client.request(tokio_stream::once(LeaseKeepAliveRequest { id }));
                let response = leases
                    .lease_keep_alive(request)
                    .await?
                    .into_inner()
                    .message()
                    .await?;
                let ttl = response
                    .ok_or_else(|| Status::unavailable("no response"))?
                    .ttl;
                if ttl > 0 {
                    return Ok(ttl);
                }
                if self.now() < promised {
                    self.blame(&format!(
                        "leases: lease {id} has ended before {promised:.1?}"
                    ));
                }
                let request = client.request(LeaseGrantRequest { id, ttl: TTL });
                Ok(leases.lease_grant(request).await?.get_ref().ttl)
            };
            let Ok(ttl) = in_time(renewal).await else {
                sleep(RETRY).await;
                continue;
            };
            promised = began + Duration::from_secs(ttl.unsigned_abs());
            if id == HOLDER {
                *self.streams.held_until.lock() = promised;
            }
            self.report.lock().count("lease renewals", 1);
            sleep(TURN).await;
        }
    }

    /// A failed call may leave its key behind, so each turn has a lock of its own.
    async fn contend(self: Arc<Self>, node: u32) {
        loop {
            let name = format!("lock-{node}-{}", self.now().as_millis());
            if self.pass_lock(&name, node).await.is_err() {
                sleep(TURN / 2).await;
            }
        }
    }

    /// A holder passes a lock to a waiter at this node.
    async fn pass_lock(&self, name: &str, node: u32) -> Result<(), Status> {
        let held_until = *self.streams.held_until.lock();
        let held = in_time(lock(self.canary_at_ready()?, name, HOLDER)).await?;
        let mut waiting = Box::pin(lock(self.canary_at(node), name, WAITER));
        if let Ok(early) = timeout(TURN, &mut waiting).await {
            if early.is_ok() && self.now() < held_until {
                self.blame(&format!("locks: {name} has two holders"));
            }
            self.unlock(held).await;
            return early.map(drop);
        }
        self.unlock(held).await;
        if let Some(passed) = self.hear("a free lock", node, waiting).await {
            self.unlock(passed?).await;
            self.report.lock().count("locks passed", 1);
        }
        Ok(())
    }

    async fn unlock(&self, request: UnlockRequest) {
        let attempt = || async {
            let client = self.canary_at_ready()?;
            let request = client.request(request.clone());
            LockClient::new(client.channel).unlock(request).await
        };
        while !matches!(timeout(TURN, attempt()).await, Ok(Ok(_))) {
            sleep(RETRY).await;
        }
    }
}

/// Returns the request that releases the lock.
async fn lock(client: Client, name: &str, lease: i64) -> Result<UnlockRequest, Status> {
    let name = name.to_owned().into();
    let request = client.request(LockRequest { name, lease });
    let key = LockClient::new(client.channel)
        .lock(request)
        .await?
        .into_inner()
        .key;
    Ok(UnlockRequest { key })
}
