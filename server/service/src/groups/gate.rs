//! The gate, through which every request of the etcd API reaches its group.
//!
//! The request handlers use it in four steps:
//!
//! 1. `sender` finds the request's group and the sender's credentials. A parameter named `from` holds these credentials.
//! 2. `ticket` applies the admission checks, and returns a permit.
//! 3. A write is proposed to the group. A read waits for `barrier`, and then queries the local state machine.
//! 4. `sign_for` fills in the response header.
//!
//! For a write, `propose` runs steps 2 to 4.
//!
//! The admission checks are the rate limits, concurrency limits and memory budgets that protect the node. Each group's requests
//! wait in several queues (*lanes*), one for each kind of work, so that one kind does not delay another.
//!
//! A *read barrier* waits until the local replica has applied the group's log up to its read index.
//!
//! The methods whose names begin with `ask` run a query on the local state machine, on a thread that may block. `admit` and `check`
//! check the sender's permission for a request that does not go through the log.

pub(crate) mod call;
mod counting;
mod fence;
mod identity;
mod options;
mod serving;
mod startup;
mod work;

use std::sync::Arc;
use std::time::Instant;

use multiraft_engine::host::Stage;
use multiraft_engine::types::{GroupId, Index};
use multiraft_kv::auth::{AuthRefusal, Caller, Need};
use multiraft_kv::check::has_puts;
use multiraft_kv::command::{self, by_caller, encode_within, format_of};
use multiraft_kv::machine::IndexPin;
use multiraft_kv::{Credentials, KvError, KvMachine, Refusal, Response};
use multiraft_proto::etcdserverpb::{ResponseHeader, TxnRequest, request_op};
use multiraft_proto::kv_command::auth_change::Change;
use multiraft_server_client::GroupRef;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Status};

use self::counting::PendingWrite;
use super::backend::Backend;
use super::outage::OutageMonitor;
use super::outcome::Answer;
use super::status::{failed, refused};
use crate::admission::concurrency::ConcurrencyLimit;
use crate::admission::growth::policy::Stop;
use crate::admission::responses::{ResponseBudget, ResponseReservation};
use crate::admission::{Admission, Cost, Lane, Permit, Tenant, Tenants};
use crate::config::{ClientLimits, Mode, NodeSettings, is_at_quota};
use crate::error::BackendError;
use crate::telemetry::counts::GroupCounts;
use crate::telemetry::traces::Kind;

/// A request up to this size is still accepted while its group is slightly over its quota.
const SMALL_REQUEST_BYTES: usize = 1 << 10;

/// The entry point from request handlers to groups. All services share one.
#[derive(Debug)]
pub struct Gate<B> {
    backend: Arc<B>,
    /// The group name that the client has used, if any. It is set only in the clone of the gate that serves that client's call.
    requested_name: Option<Arc<str>>,
    /// The node's rate limits, concurrency limits and memory budgets.
    pub(crate) admission: Arc<Admission>,
    /// Lets one call at a time enter or leave a lock's wait queue. It is keyed by the group and the hash of the lock's key.
    pub(crate) wait_queue_permits: Arc<ConcurrencyLimit<(GroupId, u64)>>,
    /// Wakes waiting streams while their group is out of service.
    outages: Arc<OutageMonitor>,
    /// Set when the node has caught up with its group for the first time since its start. It is used only if the node acts as an
    /// etcd member, and so serves a single group.
    startup_complete: Arc<tokio::sync::OnceCell<()>>,
}

impl<B> Clone for Gate<B> {
    fn clone(&self) -> Self {
        Self {
            backend: Arc::clone(&self.backend),
            requested_name: self.requested_name.clone(),
            admission: Arc::clone(&self.admission),
            wait_queue_permits: Arc::clone(&self.wait_queue_permits),
            outages: Arc::clone(&self.outages),
            startup_complete: Arc::clone(&self.startup_complete),
        }
    }
}

impl<B: Backend> Gate<B> {
    /// Returns a gate in front of `backend`, with the default limits.
    pub fn new(backend: Arc<B>) -> Self {
        Self::with_limits(backend, &ClientLimits::default())
    }

    /// Returns a gate in front of `backend`, with these limits.
    pub fn with_limits(backend: Arc<B>, limits: &ClientLimits) -> Self {
        let settings = NodeSettings {
            default_group: Some(GroupRef::Id(backend.routes().default)),
            ..NodeSettings::default()
        };
        Self::with_settings(backend, limits, Arc::new(settings))
    }

    pub(crate) fn with_settings(
        backend: Arc<B>,
        limits: &ClientLimits,
        settings: Arc<NodeSettings>,
    ) -> Self {
        Self {
            backend,
            requested_name: None,
            admission: Admission::new(limits, settings),
            wait_queue_permits: Arc::new(ConcurrencyLimit::new(1)),
            outages: Arc::default(),
            startup_complete: Arc::default(),
        }
    }

    pub(crate) fn settings(&self) -> &NodeSettings {
        &self.admission.settings
    }

    /// Returns the node's mode, which says whether it serves many groups or acts as a single etcd member.
    pub(crate) fn mode(&self) -> &Mode {
        &self.settings().mode
    }

    /// Returns the counters of a group that has a local replica.
    pub(crate) fn counts(&self, group: GroupId) -> Option<Arc<GroupCounts>> {
        self.admission
            .counts
            .of(group, |group| self.has_local_replica(group))
    }

    fn has_local_replica(&self, group: GroupId) -> bool {
        // `check_local` fails if the local replica is missing (`is_absence`), and also if it exists but cannot be read.
        let is_missing = (self.backend.check_local(group)).is_err_and(|error| error.is_absence());
        !is_missing
    }

    /// Returns the admission state of all groups: their rate limits and their load.
    pub fn tenants(&self) -> &Arc<Tenants> {
        &self.admission.tenants
    }

    /// Returns the admission state of one group. The admission code calls a group a tenant.
    pub fn tenant(&self, group: GroupId) -> Arc<Tenant> {
        let tenant = self
            .admission
            .tenants
            .of(group, || self.has_local_replica(group));
        // The token bucket's "quota" is the group's rate limit, which may have changed since the last call.
        tenant.bucket.set_quota(self.backend.group_rate(group));
        tenant
    }

    /// Waits until the group's rate limit admits a request of this size, and returns the request's permit.
    pub async fn ticket(
        &self,
        group: GroupId,
        from: &Credentials,
        kind: Kind,
        bytes: usize,
    ) -> Result<Permit<'_>, BackendError> {
        let tenant = self.tenant(group);
        // Senders that are not users of the group share the lane `Strangers`.
        let lane = match kind {
            _ if self.is_unknown_sender(&tenant, group, from) => Lane::Strangers,
            Kind::Write(_) | Kind::Get => Lane::Calls,
            Kind::Scan => Lane::Scans,
            Kind::Renewal => Lane::Renewals,
        };
        self.admission
            .tenants
            .admit(tenant, lane, kind, bytes)
            .await
    }

    /// Charges lease keep-alives that were read from a stream, and waits until the group's rate limit allows them.
    pub async fn pay_for_keep_alives(&self, group: GroupId, from: &Credentials, cost: Cost) {
        let tenant = self.tenant(group);
        let lane = if self.is_unknown_sender(&tenant, group, from) {
            Lane::Strangers
        } else {
            Lane::KeepAlives
        };
        tenant.bucket.pay(lane, cost).await;
    }

    /// Whether the group has a rate limit, and the sender is not one of its users. Such a sender must not use up the rate of the
    /// group's users.
    fn is_unknown_sender(&self, tenant: &Tenant, group: GroupId, from: &Credentials) -> bool {
        tenant.bucket.is_limited() && !self.backend.machine().seems_known(group, from)
    }

    /// Returns the memory budget for responses ("answers") that clients have not read yet.
    pub fn answers(&self) -> &ResponseBudget {
        &self.admission.responses
    }

    /// Returns a wake-up signal for streams that wait for a group's writes. It is unrelated to etcd's alarms.
    /// The signal fires each second while the group is out of service on this node, and when the group returns or is renamed.
    pub fn alarm(&self, group: GroupId) -> Arc<Notify> {
        OutageMonitor::alarm(&self.outages, group, &self.backend)
    }

    /// Returns the backend.
    pub fn backend(&self) -> &Arc<B> {
        &self.backend
    }

    /// Returns the group that a request selects, and the sender's credentials.
    ///
    /// Fails if the client [requires a leader](needs_leader) and the group has none, even for a serializable read.
    pub fn sender<T>(&self, request: &Request<T>) -> Result<(GroupId, Credentials), Status> {
        let call = self.call(request)?;
        self.check_can_serve(call.group, request.metadata())?;
        Ok((call.group, call.credentials.clone()))
    }

    /// Fails if the client requires a leader and the group has none, or if the local replica is "sealed". A sealed replica must never
    /// serve again, because its group was deleted or a quorum recovery has left it out.
    fn check_can_serve(&self, group: GroupId, metadata: &MetadataMap) -> Result<(), Status> {
        if self
            .node()
            .is_some_and(|node| self.backend.records().is_sealed(group, node))
        {
            // `Elsewhere` makes the client try another node.
            return Err(BackendError::Elsewhere(group).into());
        }
        // A missing or unreadable replica is not reported as leaderless, because that would hide its own error.
        if self.lacks_leader(group, metadata) && self.backend.check_local(group).is_ok() {
            return Err(BackendError::NoLeader.into());
        }
        Ok(())
    }

    /// Appends a request to the group's log, and waits until this node has applied it.
    /// The sender's permissions are checked when the entry is applied.
    pub async fn propose<A: Answer>(
        &self,
        group: GroupId,
        from: &Credentials,
        request: command::Request,
    ) -> Result<A, Status> {
        self.propose_unless(std::future::pending(), group, from, request)
            .await
    }

    /// As [`Self::propose`], but drops the request if `cancelled` completes while it waits for the group's rate limit.
    pub async fn propose_unless<A: Answer>(
        &self,
        cancelled: impl Future<Output = ()>,
        group: GroupId,
        from: &Credentials,
        request: command::Request,
    ) -> Result<A, Status> {
        let (kind, bytes) = classify(&request);
        let permit = tokio::select! {
            biased;
            permit = self.ticket(group, from, kind, bytes) => permit?,
            () = cancelled => return Err(Status::cancelled("the client has gone")),
        };
        self.check_space(group, &request)?;
        let caller = self.caller(group, from).await?;
        let _pin = self.load_and_pin(group).await;
        if self.backend.machine().is_corrupt(group) && is_refused_if_corrupt(&request) {
            return Err(refused(Refusal::Corrupt));
        }
        // The cost of some requests depends on the group's state, such as the number of keys in a range. `reach` returns that part
        // of the request, or `None` for a cheap request. `charge_work` estimates the cost, and charges it to the rate limit. For a
        // high cost it also waits for `expensive_permit`, which limits how many expensive requests run at once.
        let expensive_permit = match self.backend.machine().reach(group, &request) {
            Some(reach) => {
                Box::pin(self.check_permission_before_charge(group, from, &request)).await?;
                // `PendingWrite` counts a write in the metrics. The estimate may wait for a read barrier, which fails with
                // `Unavailable` in a group without a quorum. Only that error counts as a failed proposal.
                let pending = PendingWrite::begin(self, group);
                let charged = Box::pin(self.charge_work(group, &permit, &reach)).await;
                let error = charged.as_ref().err();
                pending.end(error.filter(|status| status.code() == Code::Unavailable));
                charged?
            }
            None => None,
        };
        if expensive_permit.is_some() {
            self.check_space(group, &request)?; // other requests may have filled the group during the wait
        }
        // A command format is a version of the encoding of log entries. All releases know format 1, but a later format needs the
        // support of every member.
        if let format @ 2.. = format_of(&request) {
            Box::pin(self.await_format(group, format)).await?;
        }
        let max_bytes = self.settings().max_request_bytes;
        let command = encode_within(caller, request, max_bytes).map_err(refused)?;
        // Records the end of the admission stage in the request's timeline.
        permit.stamp(&[Stage::Admission]);
        let propose = async |command| {
            let pending = PendingWrite::begin(self, group);
            // The command carries the name that the client has used, so that the group can refuse the command after a rename.
            let outcome = self
                .propose_command(
                    group,
                    self.add_requested_name(command),
                    &permit,
                    &expensive_permit,
                )
                .await;
            pending.end(outcome.as_ref().err());
            outcome
        };
        let mut outcome = propose(command.clone()).await?;
        if let Err(Refusal::Auth(AuthRefusal::UserEmpty | AuthRefusal::OldRevision)) =
            outcome.result
            && !matches!(from, Credentials::None)
        {
            // The group's access rules changed after `caller` was looked up, so the command was refused and has had no effect.
            // This node has now applied the new rules. It therefore identifies the sender again, and repeats the proposal.
            let caller = self.caller(group, from).await?;
            // `by_caller` replaces the caller in the encoded command.
            let command = by_caller(command, caller).map_err(refused)?;
            outcome = propose(command).await?;
        }
        // This check fails if the client's name for the group was no longer valid when the command was applied.
        self.check_name_after_apply(group, &outcome)?;
        let response = outcome.result.map_err(refused)?;
        // `take` extracts the response of the expected type `A`.
        let mut response = A::take(response).map_err(|other| mismatch_error(group, &other))?;
        // `sign_for` adds the ids of the cluster and of this node.
        self.sign_for(group, response.header());
        permit.succeed(response.encoded_len());
        Ok(response)
    }

    /// Identifies the sender of a request. A request without credentials needs no lookup.
    async fn caller(&self, group: GroupId, from: &Credentials) -> Result<Caller, Status> {
        if matches!(from, Credentials::None) {
            return Ok(Caller::default());
        }
        // `caller_now` never blocks. It returns `None` if the state is not available at once, or if it rejects the credentials.
        if let Some(caller) = self.backend.machine().caller_now(group, from) {
            return Ok(caller);
        }
        match self.backend.check_local(group) {
            Err(error) if error.is_absence() => return Err(error.into()),
            // Only a missing replica prevents the lookup.
            Ok(_) | Err(_) => {}
        }
        let look_up_caller = || {
            let from = from.clone();
            self.look_up_sender(group, move |machine| machine.caller(group, &from))
        };
        self.retry_if_unknown_token(group, look_up_caller).await
    }

    /// Looks up the identity or the permissions of a write's sender. The write is already charged to the rate limit.
    /// Such lookups have their own threads. A lease renewal could otherwise wait behind a long read, such as an export, and come
    /// too late.
    async fn look_up_sender<T: Send + 'static>(
        &self,
        group: GroupId,
        ask: impl FnOnce(&KvMachine) -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, Status> {
        let thread_permit = self.admission.identity_lookups.take(group).await;
        self.ask_in(thread_permit, None, group, ask).await
    }

    /// Loads a group, and returns whether etcd's CORRUPT alarm is raised for this member of it.
    pub(crate) async fn is_corrupt(&self, group: GroupId) -> bool {
        drop(self.load_and_pin(group).await);
        self.backend.machine().is_corrupt(group)
    }

    /// Loads a local group's key index into memory, where it stays until the returned pin is dropped.
    /// A proposal needs the pin, because an entry that is applied to an unloaded group returns no outcome.
    async fn load_and_pin(&self, group: GroupId) -> IndexPin {
        let pin = self.backend.machine().pin(group);
        if pin.is_loaded() || self.backend.check_local(group).is_err() {
            return pin;
        }
        let loaded = self.ask(group, move |machine| machine.load(group));
        if let Err(status) = loaded.await {
            tracing::debug!(%group, %status, "the group does not come into memory");
        }
        pin
    }

    /// Runs a query on the state machine with the sender's credentials. An unknown token causes one retry after a read barrier.
    pub async fn ask_about<T: Send + 'static>(
        &self,
        group: GroupId,
        from: &Credentials,
        ask: impl Fn(&KvMachine, &Credentials) -> Result<T, KvError> + Clone + Send + 'static,
    ) -> Result<T, Status> {
        self.ask_about_on(Lane::Background, group, from, ask).await
    }

    /// As `ask_about`, in the given lane.
    async fn ask_about_on<T: Send + 'static>(
        &self,
        lane: Lane,
        group: GroupId,
        from: &Credentials,
        ask: impl Fn(&KvMachine, &Credentials) -> Result<T, KvError> + Clone + Send + 'static,
    ) -> Result<T, Status> {
        let ask = || {
            let (from, ask) = (from.clone(), ask.clone());
            self.ask_on(lane, group, move |machine| ask(machine, &from))
        };
        self.retry_if_unknown_token(group, ask).await
    }

    /// Runs a query, and repeats it after a read barrier if the token is unknown.
    /// Another node may have issued the auth token in an entry that this replica has not applied yet.
    async fn retry_if_unknown_token<T, F: Future<Output = Result<T, Status>>>(
        &self,
        group: GroupId,
        ask: impl Fn() -> F,
    ) -> Result<T, Status> {
        match ask().await {
            Err(status) if status.code() == Code::Unauthenticated => {
                let is_serializable = false;
                self.barrier(group, is_serializable).await?;
                ask().await
            }
            response => response,
        }
    }

    /// Checks that the sender has the permission `need`, for a request that does not go through the log.
    /// Returns the request's group.
    ///
    /// A request that needs `root` is refused if the replica does not know the group's users. That is the case on a witness (a
    /// voter without data), and on a replica that still awaits its state.
    pub async fn admit<T: Sync>(
        &self,
        request: &Request<T>,
        need: Need,
    ) -> Result<GroupId, Status> {
        let (group, from) = self.sender(request)?;
        match self.backend.check_local(group) {
            Err(error) if need == Need::Root => return Err(error.into()),
            // Any request is refused if the replica is missing.
            Err(error) if error.is_absence() => return Err(error.into()),
            Ok(_) | Err(_) => {}
        }
        self.check(group, &from, need).await?;
        Ok(group)
    }

    /// Checks the sender's permission for a read-only request, once the replica has caught up.
    pub async fn check(
        &self,
        group: GroupId,
        from: &Credentials,
        need: Need,
    ) -> Result<(), Status> {
        self.await_current_rules(group, &need).await?;
        self.check_by_applied_rules(group, from, need).await
    }

    /// Checks the sender's permission by the locally applied rules, however stale they are.
    async fn check_by_applied_rules(
        &self,
        group: GroupId,
        from: &Credentials,
        need: Need,
    ) -> Result<(), Status> {
        // An open group has authentication disabled.
        if self.backend.machine().is_open(group) {
            return Ok(());
        }
        self.ask_about(group, from, move |machine, from| {
            machine.check(group, from, &need)
        })
        .await
    }

    /// Whether the group has reached its quota, or lacks disk space or memory.
    /// Clients see all three as etcd's "database space exceeded".
    pub fn is_full(&self, group: GroupId) -> bool {
        let quota = self.backend.group_quota(group);
        let has_reached_quota = is_at_quota(self.backend.machine().bytes_now(group), quota);
        has_reached_quota
            || self.lacks_disk(group)
            // A "stop" forbids the group to grow. A member requests it when it is short of memory.
            || self.admission.growth.stop_of(group).is_some()
    }

    fn lacks_disk(&self, group: GroupId) -> bool {
        self.backend.lacks_room() || self.backend.quorum_lacks_room(group)
    }

    /// Refuses a request that would add data to a full group. The error is `DiskFull` for each cause that `is_full` lists.
    fn check_space(&self, group: GroupId, request: &command::Request) -> Result<(), BackendError> {
        if may_add_data(request) && !self.has_space_for(group, request) {
            return Err(BackendError::DiskFull);
        }
        Ok(())
    }

    /// Whether a request that adds data is accepted.
    ///
    /// A small request may exceed the quota by up to a sixteenth. A client such as a Kubernetes API server writes a key before it
    /// compacts, so a full group would otherwise stay full until an operator compacts it.
    fn has_space_for(&self, group: GroupId, request: &command::Request) -> bool {
        if !self.is_full(group) {
            return true;
        }
        let quota = self.backend.group_quota(group);
        let quota_with_margin = quota.saturating_add(quota / 16);
        let used_bytes = self.backend.machine().bytes_now(group);
        // `Stop::All` means that a member is so short of memory that even small requests are refused.
        let accepts_small_requests = !is_at_quota(used_bytes, quota_with_margin)
            && self.admission.growth.stop_of(group) != Some(Stop::All);
        accepts_small_requests
            && request.encoded_len() <= SMALL_REQUEST_BYTES
            && !self.lacks_disk(group)
    }

    /// Waits for a read barrier, and returns the log index that the state must include to serve the read.
    ///
    /// A linearizable read waits for all entries that were committed before the call.
    /// A serializable read waits only until the replica has caught up once since its start. It falls back to the linearizable wait
    /// in two cases:
    /// - The replica's state was replaced meanwhile, so `is_current` is false.
    /// - The name that the client has used may belong to another group by now, so `may_read_locally` is false.
    pub async fn barrier(&self, group: GroupId, is_serializable: bool) -> Result<Index, Status> {
        self.backend.catch_up(group).await?;
        if is_serializable {
            let required_index = self.backend.check_local(group)?;
            if self.backend.is_current(group) && self.may_read_locally(group) {
                return Ok(required_index);
            }
        }
        // `linearizable_barrier` also fails if the group has been renamed or deleted.
        self.linearizable_barrier(group).await
    }

    /// Runs a query on the state machine, on a thread that may block. The query may wait for the disk, or take long.
    pub async fn ask<T: Send + 'static>(
        &self,
        group: GroupId,
        ask: impl FnOnce(&KvMachine) -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, Status> {
        self.ask_on(Lane::Background, group, ask).await
    }

    /// As [`Self::ask`], with the threads and the rate limit of one lane. A large range read thus delays neither the single-key
    /// reads nor the watches of its group.
    pub(crate) async fn ask_on<T: Send + 'static>(
        &self,
        lane: Lane,
        group: GroupId,
        ask: impl FnOnce(&KvMachine) -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, Status> {
        let thread_permit = self.admission.store_reads.take((group, lane)).await;
        // A request in any other lane has already waited for the rate limit in `ticket`. A second wait could queue it behind its
        // own permit from `ticket`.
        if matches!(lane, Lane::Background | Lane::Watches) {
            self.tenant(group).bucket.wait(lane).await;
        }
        self.ask_in(thread_permit, Some(lane), group, ask).await
    }

    /// Runs a read on a blocking thread, and charges its result to the response budget.
    ///
    /// `read` passes each increase of the response's size, in bytes, to its callback, and must stop when the callback returns false.
    /// That happens if the client leaves or the budget is exhausted. In the second case, the read waits for memory and starts again.
    ///
    /// Returns the response with its memory reservation. A small response has no reservation.
    pub async fn read_counted<T: Send + 'static>(
        &self,
        group: GroupId,
        from: &Credentials,
        read: impl Fn(&KvMachine, &Credentials, &mut dyn FnMut(usize) -> bool) -> Result<T, KvError>
        + Clone
        + Send
        + 'static,
    ) -> Result<(T, Option<ResponseReservation>), Status> {
        self.read_in_lane(Lane::Background, group, from, read).await
    }

    /// As [`Self::read_counted`], in the lane of a request's permit.
    pub(crate) async fn read_in_lane<T: Send + 'static>(
        &self,
        lane: Lane,
        group: GroupId,
        from: &Credentials,
        read: impl Fn(&KvMachine, &Credentials, &mut dyn FnMut(usize) -> bool) -> Result<T, KvError>
        + Clone
        + Send
        + 'static,
    ) -> Result<(T, Option<ResponseReservation>), Status> {
        // `next_reservation` has two purposes:
        // - It passes the memory that was reserved for a retry to the reading thread.
        // - It tells that thread when the client has left. This future is then dropped, and with it the only strong reference.
        let (next_reservation, responses) = (Arc::new(Mutex::new(None)), self.answers());
        let deadline = tokio::time::Instant::now() + self.admission.limits.timeout;
        loop {
            let (read, budget, weak_reservation) = (
                read.clone(),
                responses.clone(),
                Arc::downgrade(&next_reservation),
            );
            let attempt = self.ask_about_on(lane, group, from, move |machine, from| {
                let reserved = weak_reservation
                    .upgrade()
                    .and_then(|shared| shared.lock().take());
                // `partial` accounts for the memory of the response while that response grows.
                let mut partial = reserved.unwrap_or_else(|| budget.begin_read(group));
                match read(machine, from, &mut |bytes| {
                    let is_client_waiting = weak_reservation.strong_count() > 0;
                    is_client_waiting && partial.add(bytes)
                }) {
                    // The callback has stopped the read. `wanted` is the size to reserve for a retry, or `None` if no budget suffices.
                    Err(KvError::Interrupted) => Ok(match partial.wanted() {
                        Some(bytes) => ReadAttempt::NeedsMemory(bytes),
                        None => ReadAttempt::TooLarge(partial.refusal()),
                    }),
                    response => Ok(ReadAttempt::Done(response?, partial.end())),
                }
            });
            let wanted_bytes = match attempt.await? {
                ReadAttempt::Done(response, reservation) => {
                    // The replica's state may have been replaced while the read waited for a thread or for memory.
                    return self
                        .check_still_current(group)
                        .map(|()| (response, reservation));
                }
                ReadAttempt::NeedsMemory(bytes) => bytes,
                ReadAttempt::TooLarge(refusal) => return Err(refusal),
            };
            let reservation =
                tokio::time::timeout_at(deadline, responses.wait_for(group, wanted_bytes));
            let reservation = Box::pin(reservation)
                .await
                .map_err(|_| BackendError::Busy)??;
            *next_reservation.lock() = Some(reservation);
        }
    }

    /// As [`Self::ask`], for a caller that brings its own thread permit. All other `ask` methods end here.
    /// The thread's time is charged to `lane`, if one is given. The call does not wait for that lane's rate limit.
    pub async fn ask_in<T: Send + 'static>(
        &self,
        thread_permit: OwnedSemaphorePermit,
        lane: Option<Lane>,
        group: GroupId,
        ask: impl FnOnce(&KvMachine) -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, Status> {
        let (backend, tenant) = (Arc::clone(&self.backend), self.tenant(group));
        let query_task = tokio::task::spawn_blocking(move || {
            let started_at = Instant::now();
            let response = ask(backend.machine());
            if let Some(lane) = lane {
                tenant
                    .bucket
                    .charge(lane, Cost::of_time(started_at.elapsed()));
            }
            drop(thread_permit); // held until here even if the client has left
            response
        });
        let response = query_task
            .await
            .map_err(|error| Status::internal(format!("the read did not end: {error}")))?;
        response.map_err(|error| {
            if error.is_damage() {
                self.backend.report_damage(group, error.to_string());
            }
            failed(&error)
        })
    }

    /// Adds the ids of the cluster and of this node to a response header. Despite the name, no signature is involved.
    pub fn sign(&self, header: &mut Option<ResponseHeader>) {
        let info = self.backend.header_info();
        let header = header.get_or_insert_default();
        header.cluster_id = info.cluster_id;
        header.member_id = info.member_id;
    }

    /// As [`Self::sign`], with the group's own cluster id.
    pub fn sign_for(&self, group: GroupId, header: &mut Option<ResponseHeader>) {
        self.sign(header);
        header.get_or_insert_default().cluster_id = self.backend.cluster_id(group);
    }

    /// Builds the header for a response that does not come from the state machine.
    pub fn header(&self, group: GroupId, revision: i64) -> Option<ResponseHeader> {
        let mut header = Some(ResponseHeader {
            revision,
            raft_term: self.backend.term(group),
            ..ResponseHeader::default()
        });
        self.sign_for(group, &mut header);
        header
    }
}

/// The outcome of one attempt to read within the response budget.
enum ReadAttempt<T> {
    /// The response, with its memory reservation unless it is small.
    Done(T, Option<ResponseReservation>),
    /// The read was stopped. The next attempt must first reserve this many bytes.
    NeedsMemory(usize),
    /// The response can never fit. The status is the error for the client.
    TooLarge(Status),
}

/// The metadata key that [`needs_leader`] reads.
pub(crate) const NEEDS_LEADER: &str = "hasleader";

/// Whether the client asks for an error if the group has no leader, as with etcd's `WithRequireLeader`.
pub fn needs_leader(metadata: &MetadataMap) -> bool {
    let wanted = metadata.get(NEEDS_LEADER);
    wanted.is_some_and(|value| value == "true")
}

/// Returns a request's kind, and its approximate size in bytes.
fn classify(request: &command::Request) -> (Kind, usize) {
    let method = match request {
        command::Request::Txn(txn) => return (Kind::Write("Txn"), txn_bytes(txn)),
        command::Request::LeaseRenew(_) => return (Kind::Renewal, 0),
        command::Request::Put(_) => "Put",
        command::Request::DeleteRange(_) => "DeleteRange",
        command::Request::Compact(_) | command::Request::AutoCompact(_) => "Compact",
        command::Request::LeaseGrant(_) => "LeaseGrant",
        command::Request::LeaseRevoke(_) | command::Request::LeaseExpire(_) => "LeaseRevoke",
        command::Request::Auth(_) => "Auth",
        command::Request::Name(_) | command::Request::Check(_) | command::Request::Alarm(_) => {
            "Maintenance"
        }
    };
    (Kind::Write(method), request.encoded_len())
}

/// Returns the approximate size of a transaction in memory. Each comparison and operation is far larger there than on the wire.
pub(crate) fn txn_bytes(txn: &TxnRequest) -> usize {
    /// Counts the comparisons and operations, including those of nested transactions.
    fn parts(txn: &TxnRequest) -> usize {
        let ops = txn
            .success
            .iter()
            .chain(&txn.failure)
            .map(|op| match &op.request {
                Some(request_op::Request::RequestTxn(txn)) => 1 + parts(txn),
                Some(_) | None => 1,
            });
        txn.compare.len() + ops.sum::<usize>()
    }
    txn.encoded_len() + 2 * size_of::<request_op::Request>() * parts(txn)
}

/// Returns the error for a write that has taken effect, but whose response is too large.
pub(crate) fn response_too_large() -> Status {
    Status::resource_exhausted(
        "multiraft: the request has taken effect, but what it has read is too large to be answered",
    )
}

/// Whether a request may add data.
fn may_add_data(request: &command::Request) -> bool {
    match request {
        command::Request::Put(_) | command::Request::LeaseGrant(_) => true,
        command::Request::Txn(txn) => has_puts(txn),
        command::Request::DeleteRange(_)
        | command::Request::Compact(_)
        | command::Request::AutoCompact(_)
        | command::Request::LeaseRevoke(_)
        | command::Request::LeaseRenew(_)
        | command::Request::LeaseExpire(_)
        | command::Request::Name(_)
        | command::Request::Check(_)
        | command::Request::Alarm(_) => false,
        command::Request::Auth(auth) => matches!(
            auth.change,
            Some(
                Change::UserAdd(_)
                    | Change::UserGrantRole(_)
                    | Change::RoleAdd(_)
                    | Change::RoleGrantPermission(_)
            )
        ),
    }
}

/// Whether a member refuses this request while its CORRUPT alarm is raised, as in etcd.
fn is_refused_if_corrupt(request: &command::Request) -> bool {
    match request {
        command::Request::Put(_)
        | command::Request::DeleteRange(_)
        | command::Request::Txn(_)
        | command::Request::Compact(_)
        | command::Request::AutoCompact(_)
        | command::Request::LeaseGrant(_)
        | command::Request::LeaseRevoke(_)
        | command::Request::LeaseExpire(_) => true,
        command::Request::LeaseRenew(_)
        | command::Request::Name(_)
        | command::Request::Check(_)
        | command::Request::Alarm(_)
        | command::Request::Auth(_) => false,
    }
}

/// Returns the error for a response that does not have the type that its request expects.
///
/// - `Skipped`: this node has installed a snapshot instead of applying the entry, so the outcome is unknown.
/// - `Unanswered`: the request has taken effect, but its response is too large.
/// - Any other mismatch is a bug in the backend.
fn mismatch_error(group: GroupId, response: &Response) -> Status {
    match response {
        Response::Skipped => return BackendError::Timeout.into(),
        Response::Unanswered => return response_too_large(),
        _ => {}
    }
    tracing::error!(%group, ?response, "the outcome is not that of the request");
    Status::internal("multiraft: the outcome is not that of the request; it may have taken effect")
}

#[cfg(test)]
mod tests;
