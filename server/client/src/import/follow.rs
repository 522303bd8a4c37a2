//! `import --follow`: a group goes on with an etcd, revision by revision, until its clients move.
//!
//! ```text
//! etcd ─ watch of all keys ─▶ revision 8, 9, … ─ one request each, the answer says 8, 9, … ─▶ group
//!        leases ◀─ compared now and then: begun and ended in the group as there, and kept alive ─▶
//! ```
//! Invariants:
//! - The group's newest revision is that of the etcd at which [`Follower`] is. Whatever else it is after a request,
//!   somebody else writes to the group, and nothing more is sent.
//! - No request takes effect twice, whatever breaks: see [`replay`].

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

mod beside;
mod leases;
mod replay;
#[cfg(test)]
mod tests;
mod watch;

pub use leases::Leases;

/// How often leases are compared, and it is said how far the group is behind.
const TELL_PERIOD: Duration = Duration::from_secs(5);
/// How often it is said if nothing is to be caught up.
const QUIET_PERIOD: Duration = Duration::from_secs(60);
/// The pause before a request is sent again, or a connection made anew.
const RETRY_PERIOD: Duration = Duration::from_millis(500);
/// How long nothing may go forward once this is to end.
const LAST_PATIENCE: Duration = Duration::from_secs(60);
/// How long the etcd may go on getting changes then before that is told.
const WARN_PERIOD: Duration = Duration::from_secs(10);
/// How long nothing may come before the last change counts as that.
const LAST_QUIET: Duration = Duration::from_secs(1);

/// Where the group is, and who we are there.
#[derive(Clone)]
pub struct Target {
    /// By its id, which stays.
    pub group: GroupRef,
    pub options: Options,
    /// The etcd's users are the group's.
    pub user: Option<(String, String)>,
}

impl Target {
    fn warn(&self, text: &str) {
        self.options.warn(Warning::Import(text.to_owned()));
    }

    /// The node that was reached has failed: the next connection is to another one. A node that accepts connections may
    /// still answer nothing.
    fn pass_over(&mut self) {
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

/// A group on its way behind an etcd.
pub struct Follower {
    target: Target,
    /// As it was named to us.
    shown: GroupRef,
    client: Client,
    source: Source,
    leases: Leases,
    /// The leases whose time the etcd could not tell, because they had ended there.
    guessed: BTreeSet<i64>,
    /// The connection that has last told a lease's time. Each event of a guessed lease asks.
    lease_link: Option<Link>,
    /// The first notification ends the replication after the last change. A second one gives up.
    pub stop: Arc<Notify>,
    /// Receives the group's revision, and the number of revisions that it lacks.
    pub on_progress: fn(i64, i64),
    /// The revision at which the group is.
    at: i64,
    /// The newest of the etcd that is known.
    newest: i64,
    /// At which history begins in the group.
    compacted: i64,
    told: Option<(Instant, bool)>,
}

impl Follower {
    pub async fn new(
        target: Target,
        shown: GroupRef,
        source: Source,
        leases: Leases,
    ) -> Result<Self, Error> {
        Ok(Self {
            client: target.connect().await?,
            target,
            shown,
            source,
            leases,
            guessed: BTreeSet::new(),
            lease_link: None,
            stop: Arc::default(),
            on_progress: |_, _| {},
            at: 0,
            newest: 0,
            compacted: 0,
            told: None,
        })
    }

    /// Brings each change after this revision into the group, until [`Self::stop`]. Returns the last revision.
    pub async fn follow(mut self, from: i64) -> Result<i64, Error> {
        (self.at, self.newest) = (from, from);
        let mut watch = Watch::start(self.source.clone(), from + 1, self.target.clone());
        let mut tell = tokio::time::interval(TELL_PERIOD);
        loop {
            tokio::select! {
                () = self.stop.notified() => return self.end(watch).await,
                changes = watch.next() => self.take(changes?).await?,
                _ = tell.tick() => {
                    self.tell();
                    // An etcd that does not answer is told of by the watch.
                    if self.compare_leases().await.and(self.compact().await).is_err() {
                        self.change_node().await;
                    }
                }
            }
        }
    }

    /// The clients of the etcd have stopped: the group gets the last changes.
    async fn end(mut self, mut watch: Watch) -> Result<i64, Error> {
        let mut tell = tokio::time::interval(TELL_PERIOD);
        let mut is_quiet = false;
        let mut reached: Option<Instant> = None;
        loop {
            let last = self.newest_there().await?;
            self.newest = self.newest.max(last);
            if self.at == last && is_quiet {
                break;
            }
            // Leases end without clients, so that some changes may still come.
            is_quiet = self.at == last;
            if is_quiet {
                tokio::time::sleep(LAST_QUIET).await;
            } else if reached
                .take_if(|reached| reached.elapsed() >= WARN_PERIOD)
                .is_some()
            {
                self.target
                    .warn("the etcd is still written to: stop its clients, or give up with Ctrl-C");
            }
            let mut deadline = Instant::now() + LAST_PATIENCE;
            while self.at < last {
                let behind = format!("the etcd is at {last}");
                tokio::select! {
                    () = self.stop.notified() => return Err(self.incomplete(&behind)),
                    () = tokio::time::sleep_until(deadline) => return Err(self.incomplete(&behind)),
                    _ = tell.tick() => self.tell(),
                    changes = watch.next() => {
                        self.take(changes?).await?;
                        deadline = Instant::now() + LAST_PATIENCE;
                    }
                }
            }
            reached.get_or_insert_with(Instant::now);
        }
        self.settle_leases().await?;
        let reached = self.revision().await?;
        if reached != self.at {
            return Err(self.disturbed(reached, self.at));
        }
        self.compare_users().await;
        Ok(self.at)
    }

    /// The newest revision of the etcd, which may have to be asked for some time.
    async fn newest_there(&mut self) -> Result<i64, Error> {
        let deadline = Instant::now() + LAST_PATIENCE;
        loop {
            let asked = async { self.source.connect().await?.revision().await };
            if let Ok(newest) = asked.await {
                return Ok(newest);
            }
            self.wait_until(
                deadline,
                "the etcd does not answer: whether that was its last one is not known",
            )
            .await?;
        }
    }

    /// The leases are those of the etcd, and all renewed, so that their owners have time to come.
    async fn settle_leases(&mut self) -> Result<(), Error> {
        let deadline = Instant::now() + LAST_PATIENCE;
        while let Err(failure) = self.compare_leases().await {
            let unknown = format!("its leases may not be those of the etcd: {failure}");
            self.wait_until(deadline, &unknown).await?;
            self.change_node().await;
        }
        self.leases.renew_all();
        while !self.leases.are_renewed() && Instant::now() < deadline {
            tokio::time::sleep(RETRY_PERIOD / 10).await;
        }
        Ok(())
    }

    /// Waits a little before something is tried again; too late, or when told to stop, it fails with this.
    async fn wait_until(&mut self, deadline: Instant, why: &str) -> Result<(), Error> {
        tokio::select! {
            () = self.stop.notified() => Err(self.incomplete(why)),
            () = tokio::time::sleep_until(deadline) => Err(self.incomplete(why)),
            () = tokio::time::sleep(RETRY_PERIOD) => Ok(()),
        }
    }

    /// Says how far the group is behind, now and then.
    fn tell(&mut self) {
        let is_behind = self.at < self.newest;
        let is_due = self.told.is_none_or(|(told, was_behind)| {
            is_behind || was_behind || told.elapsed() >= QUIET_PERIOD
        });
        if !is_due {
            return;
        }
        self.told = Some((Instant::now(), is_behind));
        (self.on_progress)(self.at, self.newest - self.at);
    }

    async fn take(&mut self, changes: Changes) -> Result<(), Error> {
        self.newest = self.newest.max(changes.newest);
        for events in changes
            .events
            .chunk_by(|one, next| revision_of(one) == revision_of(next))
        {
            let revision = revision_of(&events[0]);
            if revision <= self.at {
                continue; // told again by a new watch
            }
            if revision != self.at + 1 {
                return Err(self.refuse(&format!(
                    "the etcd does not tell what revision {} has changed: does its user have the role `root`?",
                    self.at + 1
                )));
            }
            self.replay(revision, events).await?;
            self.at = revision;
        }
        Ok(())
    }

    /// Makes one revision.
    async fn replay(&mut self, revision: i64, events: &[Event]) -> Result<(), Error> {
        for id in events
            .iter()
            .filter_map(|event| Some(event.kv.as_ref()?.lease))
        {
            if id != 0 && !self.leases.has(id) {
                self.begin_lease(id).await?;
            } else {
                self.correct_lease(id).await?;
            }
        }
        if let Some(txn) = replay::transaction(revision, events) {
            return self.insist(revision, Step::Txn(txn)).await;
        }
        if let Some(lease) = self.lease_of_all(events).await? {
            self.insist(revision, Step::Revoke(lease)).await?;
            self.leases.remove(lease);
            self.guessed.remove(&lease);
            return Ok(());
        }
        let deleted = || events.iter().filter(|event| is_deletion(event)).map(key_of);
        let (first, last) = (deleted().min(), deleted().max());
        let end = [&last.unwrap_or_default()[..], b"\0"].concat();
        let present = self.keys(first.unwrap_or_default(), end.into()).await?;
        let present: BTreeSet<Bytes> = present.kvs.into_iter().map(|kv| kv.key).collect();
        let txn = replay::with_ranges(revision, events, present).ok_or_else(|| {
            self.refuse(&format!(
                "revision {revision} changes {} keys, more than one transaction of a group can",
                events.len()
            ))
        })?;
        self.insist(revision, Step::Txn(txn)).await
    }

    /// If these are the deletions of all keys of a lease: that lease. Many keys end so at once.
    async fn lease_of_all(&mut self, events: &[Event]) -> Result<Option<i64>, Error> {
        if !events.iter().all(is_deletion) {
            return Ok(None);
        }
        let first = self.keys(key_of(&events[0]), Bytes::new()).await?;
        let Some(id) = first.kvs.first().map(|kv| kv.lease).filter(|id| *id != 0) else {
            return Ok(None);
        };
        let keys: BTreeSet<Bytes> = self.keys_of_lease(id).await?.into_iter().collect();
        let deleted: BTreeSet<Bytes> = events.iter().map(key_of).collect();
        Ok((keys == deleted).then_some(id))
    }

    /// Keys of the group, without their values.
    async fn keys(&mut self, key: Bytes, range_end: Bytes) -> Result<RangeResponse, Error> {
        let request = RangeRequest {
            key,
            range_end,
            keys_only: true,
            ..RangeRequest::default()
        };
        self.ask(async |client: &Client, group: &GroupRef| {
            let request = client.group_request(group, request.clone());
            client.kv().range(request).await
        })
        .await
    }

    /// Sends a request until the group is at this revision.
    async fn insist(&mut self, revision: i64, step: Step) -> Result<(), Error> {
        loop {
            let sent = step.send(&self.client, &self.target.group).await;
            let reached = match sent {
                Ok(header) => header.map_or(0, |header| header.revision),
                // A lease has ended in the group, and it is not known here yet.
                Err(status) if EtcdError::LeaseNotFound.matches(&status) => {
                    if let Step::Txn(txn) = &step {
                        for id in leases_of(txn) {
                            self.begin_lease(id).await?;
                        }
                    }
                    self.revision().await?
                }
                // Whether it has taken effect shows in the revision.
                Err(status) if passes(&status) => {
                    if status.code() == Code::ResourceExhausted {
                        self.compact().await.ok(); // at its quota the group takes hardly any put before that
                    }
                    self.pause(&status).await?;
                    self.revision().await?
                }
                Err(status) => {
                    let why = status.message();
                    return Err(self.refuse(&format!("it refuses revision {revision}: {why}")));
                }
            };
            if reached == revision {
                return Ok(());
            }
            if reached != revision - 1 {
                return Err(self.disturbed(reached, revision));
            }
        }
    }

    async fn revision(&mut self) -> Result<i64, Error> {
        let nothing = self.keys(Bytes::from_static(b"\0"), Bytes::new()).await?;
        Ok(nothing.header.map_or(0, |header| header.revision))
    }

    fn disturbed(&self, reached: i64, revision: i64) -> Error {
        self.refuse(&format!(
            "it is at revision {reached} and not at {revision}: somebody else writes to it. It is no copy any more; \
             delete it and begin anew"
        ))
    }

    fn incomplete(&self, why: &str) -> Error {
        self.refuse(&format!("it has all up to revision {}, but {why}", self.at))
    }

    fn refuse(&self, why: &str) -> Error {
        refused(format!("group {}: {why}", self.shown))
    }

    /// Asks the group until it answers.
    async fn ask<T>(
        &mut self,
        ask: impl AsyncFn(&Client, &GroupRef) -> Result<tonic::Response<T>, Status>,
    ) -> Result<T, Error> {
        loop {
            match ask(&self.client, &self.target.group).await {
                Ok(answer) => return Ok(answer.into_inner()),
                Err(status) if passes(&status) => self.pause(&status).await?,
                Err(status) => return Err(self.client.failure("import", status)),
            }
        }
    }

    /// Waits a little, and goes to another node.
    async fn pause(&mut self, status: &Status) -> Result<(), Error> {
        let message = status.message();
        let advice = if EtcdError::NoSpace.matches(status) {
            " (its nodes need more room, or a higher `serve --group-quota`)"
        } else {
            ""
        };
        self.target.warn(&format!(
            "group {}: {message}{advice}; trying again",
            self.shown
        ));
        loop {
            tokio::select! {
                () = self.stop.notified() => {
                    return Err(self.refuse(&format!("it is at revision {} or one later, and does not answer: {message}", self.at)));
                }
                () = tokio::time::sleep(RETRY_PERIOD) => {}
            }
            if self.change_node().await {
                return Ok(());
            }
        }
    }

    /// Goes to another node of the group, if one can be reached.
    async fn change_node(&mut self) -> bool {
        self.target.pass_over();
        let connected = self.target.connect().await;
        connected.map(|client| self.client = client).is_ok()
    }
}

/// What makes a revision.
enum Step {
    Txn(TxnRequest),
    /// The keys of a lease are deleted with it.
    Revoke(i64),
}

impl Step {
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

/// Whether the group may answer soon, here or at another node.
fn passes(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable
            | Code::ResourceExhausted
            | Code::DeadlineExceeded
            | Code::Cancelled
            | Code::Unknown
            | Code::Internal // the connection has ended, or the outcome is not known
            | Code::NotFound // the node does not have the group yet
            | Code::Unauthenticated // the token has ended
    )
}
