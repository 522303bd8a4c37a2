//! `import --follow`: replicates a live etcd into a group, revision by revision, until the etcd's clients switch to the group.
//!
//! ```text
//! changes: a watch of all keys in the etcd ─▶ one request to the group for each revision
//! leases:  compared periodically ─▶ granted, revoked and kept alive in the group
//! ```
//! When the operator stops the command, a *final catch-up* replays the remaining changes, until the etcd no longer changes.
//!
//! Invariants:
//! - The group's newest revision equals the etcd revision that [`Follower`] has last replayed. Any other revision in a response
//!   means that another client writes to the group, and the replication stops.
//! - No request takes effect twice, even if it is retried. A transaction from the module `replay` has no effect when it is repeated.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use multiraft_proto::etcdserverpb::{
    LeaseRevokeRequest, RangeRequest, RangeResponse, ResponseHeader, TxnRequest,
};
use multiraft_proto::mvccpb::Event;
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::{Code, Status};

use self::replay::{is_deletion, key_of, leases_of};
use self::watch::{Changes, Watch};
use super::refused;
use super::source::{Link, Source};
use crate::etcd_error::EtcdError;
use crate::{Client, Error, GroupRef, Options, Warning};

mod leases;
mod replay;
mod side_state;
#[cfg(test)]
mod tests;
mod watch;

pub use leases::Leases;

/// How often leases and compactions are synchronised, and the progress is reported.
const SYNC_PERIOD: Duration = Duration::from_secs(5);
/// How often the progress is reported while the group is up to date.
const IDLE_REPORT_PERIOD: Duration = Duration::from_secs(60);
/// The delay before a request is retried, or a connection is reopened.
const RETRY_PERIOD: Duration = Duration::from_millis(500);
/// How long the final catch-up may go without progress.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the etcd may keep changing during the final catch-up before the operator is warned.
const STILL_WRITTEN_WARNING_DELAY: Duration = Duration::from_secs(10);
/// How long the etcd must stay unchanged before its newest revision counts as the last one.
const FINAL_IDLE_TIME: Duration = Duration::from_secs(1);

/// The destination group, and how to connect and log in to it.
#[derive(Clone)]
pub struct Target {
    /// The group, selected by its id, because its name could change.
    pub group: GroupRef,
    pub options: Options,
    /// The name and password of a user. The group has the same users as the etcd.
    pub user: Option<(String, String)>,
}

impl Target {
    fn warn(&self, text: &str) {
        self.options.warn(Warning::Import(text.to_owned()));
    }

    /// Makes the next connection go to another endpoint, after a failure. A node that accepts connections may still fail to
    /// respond.
    fn rotate_endpoints(&mut self) {
        self.options.endpoints.rotate_left(1);
    }

    async fn connect(&self) -> Result<Client, Error> {
        let mut client = Client::connect_any(&self.options).await?;
        if let Some(user) = self.user.clone() {
            client.log_in(&self.group, user).await?;
        }
        Ok(client)
    }
}

/// Replays the changes of an etcd in a group. Despite its name, this is an ordinary client and not a Raft follower.
pub struct Follower {
    target: Target,
    /// The group as the operator has named it, for messages.
    display_name: GroupRef,
    client: Client,
    /// The etcd that is replicated.
    source: Source,
    /// The task that keeps the group's leases alive.
    leases: Leases,
    /// The ids of the leases that were granted in the group with a guessed TTL. A guess is needed if a replayed event uses a lease that
    /// has already ended in the etcd, because the etcd no longer reports its TTL.
    guessed_leases: BTreeSet<i64>,
    /// The connection to the etcd for TTL lookups. It stays open, because each event that uses one of `guessed_leases` causes a lookup.
    lease_link: Option<Link>,
    /// The stop signal. The first notification starts the final catch-up, and a second one aborts it.
    pub stop: Arc<Notify>,
    /// Receives the group's revision, and the number of revisions by which the group is behind the etcd.
    pub on_progress: fn(i64, i64),
    /// The group's current revision.
    group_revision: i64,
    /// The etcd's newest known revision.
    source_revision: i64,
    /// The revision at which the group was last compacted.
    compacted: i64,
    /// The time of the last progress report, and whether the group was behind then.
    last_report: Option<(Instant, bool)>,
}

impl Follower {
    pub async fn new(
        target: Target,
        display_name: GroupRef,
        source: Source,
        leases: Leases,
    ) -> Result<Self, Error> {
        Ok(Self {
            client: target.connect().await?,
            target,
            display_name,
            source,
            leases,
            guessed_leases: BTreeSet::new(),
            lease_link: None,
            stop: Arc::default(),
            on_progress: |_, _| {},
            group_revision: 0,
            source_revision: 0,
            compacted: 0,
            last_report: None,
        })
    }

    /// Replays each change after the revision `from` in the group, until [`Self::stop`] is notified. Returns the last revision.
    pub async fn follow(mut self, from: i64) -> Result<i64, Error> {
        (self.group_revision, self.source_revision) = (from, from);
        let mut watch = Watch::start(self.source.clone(), from + 1, self.target.clone());
        let mut report_timer = tokio::time::interval(SYNC_PERIOD);
        loop {
            tokio::select! {
                () = self.stop.notified() => return self.final_catch_up(watch).await,
                changes = watch.next() => self.replay_changes(changes?).await?,
                _ = report_timer.tick() => {
                    self.report_progress();
                    // The error may come from the group's node or from the etcd. Another node is tried in either case. No warning
                    // is needed here, because the watch reports an unreachable etcd.
                    if self.sync_leases().await.and(self.compact().await).is_err() {
                        self.switch_node().await;
                    }
                }
            }
        }
    }

    /// Runs the final catch-up after the etcd's clients have stopped, and returns the last revision.
    ///
    /// Each iteration reads the etcd's revision, and replays the changes up to it. The loop ends when the group is up to date both
    /// before and after a pause of `FINAL_IDLE_TIME`. The pause is needed because expiring leases still change the etcd.
    async fn final_catch_up(mut self, mut watch: Watch) -> Result<i64, Error> {
        let mut report_timer = tokio::time::interval(SYNC_PERIOD);
        // Whether the previous iteration has found the group up to date, and has then paused.
        let mut has_paused = false;
        // The timer for the warning that the etcd still changes. It starts after the first iteration, and restarts after each warning.
        let mut warning_timer_start: Option<Instant> = None;
        loop {
            let last = self.fetch_source_revision().await?;
            self.source_revision = self.source_revision.max(last);
            let is_up_to_date = self.group_revision == last;
            if is_up_to_date && has_paused {
                break;
            }
            has_paused = is_up_to_date;
            if is_up_to_date {
                tokio::time::sleep(FINAL_IDLE_TIME).await;
            } else if warning_timer_start
                .take_if(|at| at.elapsed() >= STILL_WRITTEN_WARNING_DELAY)
                .is_some()
            {
                self.target
                    .warn("the etcd is still written to: stop its clients, or give up with Ctrl-C");
            }
            let mut deadline = Instant::now() + CATCH_UP_TIMEOUT;
            while self.group_revision < last {
                let behind = format!("the etcd is at {last}");
                tokio::select! {
                    () = self.stop.notified() => return Err(self.catch_up_error(&behind)),
                    () = tokio::time::sleep_until(deadline) => return Err(self.catch_up_error(&behind)),
                    _ = report_timer.tick() => self.report_progress(),
                    changes = watch.next() => {
                        self.replay_changes(changes?).await?;
                        deadline = Instant::now() + CATCH_UP_TIMEOUT;
                    }
                }
            }
            warning_timer_start.get_or_insert_with(Instant::now);
        }
        self.finish_leases().await?;
        let reached = self.fetch_group_revision().await?;
        if reached != self.group_revision {
            return Err(self.foreign_write_error(reached, self.group_revision));
        }
        self.warn_if_users_changed().await;
        Ok(self.group_revision)
    }

    /// Returns the etcd's newest revision, and retries for a while if the etcd does not respond.
    async fn fetch_source_revision(&mut self) -> Result<i64, Error> {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        loop {
            let lookup = async { self.source.connect().await?.revision().await };
            if let Ok(newest) = lookup.await {
                return Ok(newest);
            }
            self.sleep_before_retry(
                deadline,
                "the etcd does not answer: whether that was its last one is not known",
            )
            .await?;
        }
    }

    /// Synchronises the leases a last time. Then renews them all, so that the clients that hold them have time to switch to the group.
    async fn finish_leases(&mut self) -> Result<(), Error> {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        while let Err(failure) = self.sync_leases().await {
            let unknown = format!("its leases may not be those of the etcd: {failure}");
            self.sleep_before_retry(deadline, &unknown).await?;
            self.switch_node().await;
        }
        self.leases.renew_all();
        while !self.leases.are_renewed() && Instant::now() < deadline {
            tokio::time::sleep(RETRY_PERIOD / 10).await;
        }
        Ok(())
    }

    /// Sleeps before a retry. Fails with the reason `why` if the deadline passes or a stop is requested.
    async fn sleep_before_retry(&mut self, deadline: Instant, why: &str) -> Result<(), Error> {
        tokio::select! {
            () = self.stop.notified() => Err(self.catch_up_error(why)),
            () = tokio::time::sleep_until(deadline) => Err(self.catch_up_error(why)),
            () = tokio::time::sleep(RETRY_PERIOD) => Ok(()),
        }
    }

    /// Reports how far the group is behind. While the group stays up to date, it reports only once per `IDLE_REPORT_PERIOD`.
    fn report_progress(&mut self) {
        let is_behind = self.group_revision < self.source_revision;
        let must_report = self.last_report.is_none_or(|(reported_at, was_behind)| {
            is_behind || was_behind || reported_at.elapsed() >= IDLE_REPORT_PERIOD
        });
        if !must_report {
            return;
        }
        self.last_report = Some((Instant::now(), is_behind));
        (self.on_progress)(
            self.group_revision,
            self.source_revision - self.group_revision,
        );
    }

    async fn replay_changes(&mut self, changes: Changes) -> Result<(), Error> {
        self.source_revision = self.source_revision.max(changes.newest);
        for events in changes
            .events
            .chunk_by(|one, next| revision_of(one) == revision_of(next))
        {
            let revision = revision_of(&events[0]);
            if revision <= self.group_revision {
                // A restarted watch repeats revisions.
                continue;
            }
            if revision != self.group_revision + 1 {
                return Err(self.import_error(&format!(
                    "the etcd does not tell what revision {} has changed: does its user have the role `root`?",
                    self.group_revision + 1
                )));
            }
            self.replay(revision, events).await?;
            self.group_revision = revision;
        }
        Ok(())
    }

    /// Replays the events of one revision, so that the group reaches the same revision.
    async fn replay(&mut self, revision: i64, events: &[Event]) -> Result<(), Error> {
        // A lease must exist in the group before a key is attached to it. The id 0 means no lease.
        for id in events
            .iter()
            .filter_map(|event| Some(event.kv.as_ref()?.lease))
        {
            if id != 0 && !self.leases.has(id) {
                self.grant_from_source(id).await?;
            } else {
                // This call has an effect only if `id` is in `guessed_leases`.
                self.correct_guessed_ttl(id).await?;
            }
        }
        if let Some(txn) = replay::transaction(revision, events) {
            return self
                .send_until_applied(revision, ReplayRequest::Txn(txn))
                .await;
        }
        // The events do not fit one transaction. If they delete exactly the keys of one lease, revoking that lease has the same effect.
        if let Some(lease) = self.revoked_lease(events).await? {
            self.send_until_applied(revision, ReplayRequest::Revoke(lease))
                .await?;
            self.leases.remove(lease);
            self.guessed_leases.remove(&lease);
            return Ok(());
        }
        // As a last resort, adjacent deletions are merged into ranges, which may make the events fit one transaction.
        let deleted = || events.iter().filter(|event| is_deletion(event)).map(key_of);
        let (first_key, last_key) = (deleted().min(), deleted().max());
        // The end of a range is exclusive, so a zero byte is appended to include the last key.
        let end = [&last_key.unwrap_or_default()[..], b"\0"].concat();
        let existing_keys = self
            .read_keys(first_key.unwrap_or_default(), end.into())
            .await?;
        let existing_keys: BTreeSet<Bytes> =
            existing_keys.kvs.into_iter().map(|kv| kv.key).collect();
        let txn =
            replay::transaction_with_ranges(revision, events, existing_keys).ok_or_else(|| {
                self.import_error(&format!(
                    "revision {revision} changes {} keys, more than one transaction of a group can",
                    events.len()
                ))
            })?;
        self.send_until_applied(revision, ReplayRequest::Txn(txn))
            .await
    }

    /// Returns the lease whose keys are exactly those that the events delete, if there is one. A revocation can delete more keys
    /// in one revision than a transaction can.
    async fn revoked_lease(&mut self, events: &[Event]) -> Result<Option<i64>, Error> {
        if !events.iter().all(is_deletion) {
            return Ok(None);
        }
        // The only candidate is the lease of the first deleted key.
        let first = self.read_keys(key_of(&events[0]), Bytes::new()).await?;
        let Some(id) = first.kvs.first().map(|kv| kv.lease).filter(|id| *id != 0) else {
            return Ok(None);
        };
        let keys: BTreeSet<Bytes> = self.keys_of_lease(id).await?.into_iter().collect();
        let deleted: BTreeSet<Bytes> = events.iter().map(key_of).collect();
        Ok((keys == deleted).then_some(id))
    }

    /// Reads a range of the group's keys, without their values.
    async fn read_keys(&mut self, key: Bytes, range_end: Bytes) -> Result<RangeResponse, Error> {
        let request = RangeRequest {
            key,
            range_end,
            keys_only: true,
            ..RangeRequest::default()
        };
        self.call_with_retries(async |client: &Client, group: &GroupRef| {
            let request = client.group_request(group, request.clone());
            client.kv().range(request).await
        })
        .await
    }

    /// Sends a request, and retries it until the group is at this revision.
    async fn send_until_applied(
        &mut self,
        revision: i64,
        replay_request: ReplayRequest,
    ) -> Result<(), Error> {
        loop {
            let outcome = replay_request.send(&self.client, &self.target.group).await;
            let reached = match outcome {
                Ok(header) => header.map_or(0, |header| header.revision),
                // A lease has expired in the group, and [`Leases`] has not noticed that yet.
                Err(status) if EtcdError::LeaseNotFound.matches(&status) => {
                    if let ReplayRequest::Txn(txn) = &replay_request {
                        for id in leases_of(txn) {
                            self.grant_from_source(id).await?;
                        }
                    }
                    self.fetch_group_revision().await?
                }
                // The outcome is unknown. The group's revision shows whether the request has taken effect.
                Err(status) if is_transient(&status) => {
                    if status.code() == Code::ResourceExhausted {
                        // A group that has reached its storage quota refuses almost all puts until it is compacted.
                        self.compact().await.ok();
                    }
                    self.recover_from_transient(&status).await?;
                    self.fetch_group_revision().await?
                }
                Err(status) => {
                    let why = status.message();
                    return Err(
                        self.import_error(&format!("it refuses revision {revision}: {why}"))
                    );
                }
            };
            if reached == revision {
                return Ok(());
            }
            // At the preceding revision, the request has not taken effect and is sent again.
            if reached != revision - 1 {
                return Err(self.foreign_write_error(reached, revision));
            }
        }
    }

    /// Returns the group's current revision, from the header of a minimal read.
    async fn fetch_group_revision(&mut self) -> Result<i64, Error> {
        let response = self
            .read_keys(Bytes::from_static(b"\0"), Bytes::new())
            .await?;
        Ok(response.header.map_or(0, |header| header.revision))
    }

    /// Returns the error for a group that has `reached` another revision than the expected `revision`. This shows that another client
    /// writes to the group.
    fn foreign_write_error(&self, reached: i64, revision: i64) -> Error {
        self.import_error(&format!(
            "it is at revision {reached} and not at {revision}: somebody else writes to it. It is no copy any more; \
             delete it and begin anew"
        ))
    }

    /// Returns the error for a final catch-up that ends early.
    fn catch_up_error(&self, why: &str) -> Error {
        self.import_error(&format!(
            "it has all up to revision {}, but {why}",
            self.group_revision
        ))
    }

    /// Returns the error that ends the import, with the group's name and the reason `why`.
    fn import_error(&self, why: &str) -> Error {
        refused(format!("group {}: {why}", self.display_name))
    }

    /// Makes a call to the group, and retries it after each transient error.
    async fn call_with_retries<T>(
        &mut self,
        call: impl AsyncFn(&Client, &GroupRef) -> Result<tonic::Response<T>, Status>,
    ) -> Result<T, Error> {
        loop {
            match call(&self.client, &self.target.group).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) if is_transient(&status) => {
                    self.recover_from_transient(&status).await?;
                }
                Err(status) => return Err(self.client.failure("import", status)),
            }
        }
    }

    /// Warns of a transient error, waits briefly, and connects to another node.
    async fn recover_from_transient(&mut self, status: &Status) -> Result<(), Error> {
        let message = status.message();
        let advice = if EtcdError::NoSpace.matches(status) {
            " (its nodes need more room, or a higher `serve --group-quota`)"
        } else {
            ""
        };
        self.target.warn(&format!(
            "group {}: {message}{advice}; trying again",
            self.display_name
        ));
        loop {
            tokio::select! {
                () = self.stop.notified() => {
                    return Err(self.import_error(&format!(
                        "it is at revision {} or one later, and does not answer: {message}",
                        self.group_revision
                    )));
                }
                () = tokio::time::sleep(RETRY_PERIOD) => {}
            }
            if self.switch_node().await {
                return Ok(());
            }
        }
    }

    /// Connects to another node of the group. Returns whether one was reachable.
    async fn switch_node(&mut self) -> bool {
        self.target.rotate_endpoints();
        let connected = self.target.connect().await;
        connected.map(|client| self.client = client).is_ok()
    }
}

/// The request that reproduces one revision.
enum ReplayRequest {
    Txn(TxnRequest),
    /// Revokes the lease with this id, which deletes its keys.
    Revoke(i64),
}

impl ReplayRequest {
    async fn send(
        &self,
        client: &Client,
        group: &GroupRef,
    ) -> Result<Option<ResponseHeader>, Status> {
        match self {
            Self::Txn(txn) => {
                let request = client.group_request(group, txn.clone());
                Ok(client.kv().txn(request).await?.into_inner().header)
            }
            Self::Revoke(id) => {
                let request = client.group_request(group, LeaseRevokeRequest { id: *id });
                Ok(client
                    .lease()
                    .lease_revoke(request)
                    .await?
                    .into_inner()
                    .header)
            }
        }
    }
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Whether a retry may succeed soon, on the same node or on another one.
fn is_transient(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable
            | Code::ResourceExhausted
            | Code::DeadlineExceeded
            | Code::Cancelled
            | Code::Unknown
            // The connection has closed, or the outcome is unknown.
            | Code::Internal
            // The node does not have the group yet.
            | Code::NotFound
            // The auth token has expired.
            | Code::Unauthenticated
    )
}
