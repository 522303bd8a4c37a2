//! One stream of watchers.

mod delivery;

use std::collections::BTreeMap;
use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::types::GroupId;
use multiraft_kv::auth::Need;
use multiraft_kv::machine::CompactedAt;
use multiraft_kv::{Change, Credentials, KvMachine};
use multiraft_proto::etcdserverpb::watch_create_request::FilterType;
use multiraft_proto::etcdserverpb::watch_request::RequestUnion;
use multiraft_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::StreamExt;
use tonic::{Code, Status, Streaming};

use super::encoding::EncodedResponse;
use crate::admission::budget::Reservation;
use crate::admission::{Cost, PendingCost, Tenant, WatchCount};
use crate::error::BackendError;
use crate::groups::backend::Backend;
use crate::groups::binding::Binding;
use crate::groups::gate::Gate;
use crate::groups::outage::Outage;

/// Bytes of changes that are read from the store at a time.
const CHUNK_BYTES: usize = 1 << 20;
/// How often a watcher that wants to know is told that nothing has happened.
const PROGRESS_PERIOD: Duration = Duration::from_secs(60);
/// The longest pause of a session whose group has no room for answers.
const ROOM_PAUSE: Duration = Duration::from_secs(1);
/// The id of answers that concern no watcher, or all.
const NO_WATCHER: i64 = -1;

/// Where a watcher is that is told nothing more.
const ENDED: i64 = i64::MAX;

/// The client is gone, or has been told why it goes.
struct Ended;

/// Which changes a watcher wants, and how. Watchers with the same wish are told the same.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "a client asks for each of these on its own"
)]
struct WatchFilter {
    key: Vec<u8>,
    /// As in a range; empty: one key.
    range_end: Vec<u8>,
    without_puts: bool,
    without_deletions: bool,
    prev_kv: bool,
    fragments: bool,
}

impl WatchFilter {
    fn of(request: &WatchCreateRequest) -> Self {
        let has = |filter: FilterType| request.filters.contains(&(filter as i32));
        Self {
            without_puts: has(FilterType::Noput),
            without_deletions: has(FilterType::Nodelete),
            prev_kv: request.prev_kv,
            fragments: request.fragment,
            // The smallest key stands for none.
            key: match request.key.to_vec() {
                key if key.is_empty() => vec![0],
                key => key,
            },
            range_end: request.range_end.to_vec(),
        }
    }

    /// Whether there is no key that it could be about.
    fn is_empty(&self) -> bool {
        !matches!(self.range_end.as_slice(), [] | [0]) && self.range_end <= self.key
    }

    fn has(&self, change: &Change) -> bool {
        let key = &change.kv.key[..];
        let is_inside = match self.range_end.as_slice() {
            [] => key == self.key,
            [0] => key >= self.key.as_slice(),
            end => key >= self.key.as_slice() && key < end,
        };
        let is_filtered = if change.is_deletion() {
            self.without_deletions
        } else {
            self.without_puts
        };
        is_inside && !is_filtered
    }
}

struct Watcher {
    wish: Arc<WatchFilter>,
    /// All changes before this revision are told.
    next: i64,
    wants_progress: bool,
    told: Instant,
    /// Nothing was told yet from the revision that the client wants: one that is compacted is refused.
    is_new: bool,
    /// Its events and its memory, once it is created.
    counted: Option<(Arc<WatchCount>, Reservation<GroupId>)>,
}

impl Watcher {
    /// From the revision that a client wants, or from what comes after `newest`.
    fn new(request: &WatchCreateRequest, newest: i64) -> Self {
        Self {
            wish: Arc::new(WatchFilter::of(request)),
            next: match request.start_revision {
                0 => newest + 1,
                first => first,
            },
            wants_progress: request.progress_notify,
            told: Instant::now(),
            is_new: (1..=newest).contains(&request.start_revision),
            counted: None,
        }
    }

    /// Whether it was told all up to this revision, and waits for the next one. Only then may it be told that it is there: a
    /// client that watches from a later revision on would come back for what lies between, and hear that twice.
    fn is_at(&self, revision: i64) -> bool {
        self.next == revision + 1
    }

    fn has_ended(&self) -> bool {
        self.next == ENDED
    }
}

/// See the module's documentation.
pub(super) struct Session<B> {
    gate: Gate<B>,
    group: GroupId,
    binding: Arc<Binding<B>>,
    from: Credentials,
    needs_leader: bool,
    answers: mpsc::Sender<Result<EncodedResponse, Status>>,
    watchers: BTreeMap<i64, Watcher>,
    next_id: i64,
    /// The newest revision known.
    newest: i64,
    /// The client has asked up to where everything was told.
    is_asked: bool,
    /// The last events have found no room.
    is_starved: bool,
    outage: Outage,
    tenant: Arc<Tenant>,
    unpaid: PendingCost,
}

impl<B: Backend> Session<B> {
    pub fn new(
        gate: Gate<B>,
        binding: Binding<B>,
        from: Credentials,
        needs_leader: bool,
        answers: mpsc::Sender<Result<EncodedResponse, Status>>,
    ) -> Self {
        let group = binding.group;
        Self {
            binding: Arc::new(binding),
            tenant: gate.tenant(group),
            unpaid: PendingCost::default(),
            gate,
            group,
            from,
            needs_leader,
            answers,
            watchers: BTreeMap::new(),
            next_id: 0,
            newest: 0,
            is_asked: false,
            is_starved: false,
            outage: Outage::default(),
        }
    }

    /// Until the client goes.
    pub async fn run(mut self, mut requests: Streaming<WatchRequest>) {
        let mut news = self.gate.backend().machine().news(self.group);
        let alarm = self.gate.alarm(self.group);
        let mut look = tokio::time::interval(PROGRESS_PERIOD / 4);
        let mut is_asking = true;
        let binding = Arc::clone(&self.binding);
        let mut broken = pin!(binding.broken());
        loop {
            let has_more = match self.serve().await {
                Ok(has_more) => has_more,
                Err(Ended) => return,
            };
            let done = tokio::select! {
                request = requests.next(), if is_asking => match request {
                    Some(Ok(request)) => self.on_request(request).await,
                    Some(Err(_)) => Err(Ended),
                    None => {
                        is_asking = false; // it has said all, and still listens
                        Ok(())
                    }
                },
                () = self.answers.closed() => Err(Ended),
                status = &mut broken => self.end(status).await,
                changed = news.changed(), if !has_more => self.on_news(changed, &mut news).await,
                () = alarm.notified() => self.look().await,
                _ = look.tick() => self.tell_progress().await,
                () = ready(()), if has_more => Ok(()),
            };
            if done.is_err() {
                return;
            }
        }
    }

    async fn on_news(
        &mut self,
        changed: Result<(), watch::error::RecvError>,
        news: &mut watch::Receiver<i64>,
    ) -> Result<(), Ended> {
        if changed.is_err() {
            return self.end_elsewhere().await; // taken off this node
        }
        // Also a watcher that is told nothing is work, for each change of its group.
        self.pay(Cost::of_waking(self.watchers.len())).await;
        self.newest = self.newest.max(*news.borrow_and_update());
        Ok(())
    }

    async fn on_request(&mut self, request: WatchRequest) -> Result<(), Ended> {
        self.pay(Cost::of_message(request.encoded_len())).await;
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => Box::pin(self.create(request)).await,
            Some(RequestUnion::CancelRequest(request)) => {
                let id = request.watch_id;
                if self.watchers.remove(&id).is_none() {
                    return Ok(());
                }
                let mut response = self.response(id, self.newest);
                response.canceled = true;
                self.answer(response).await
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.find_newest().await?;
                self.is_asked = true;
                Ok(())
            }
            None => Ok(()),
        }
    }

    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), Ended> {
        self.find_newest().await?;
        let wanted_id = request.watch_id;
        let mut watcher = Watcher::new(&request, self.newest);
        let room = self
            .gate
            .tenants()
            .room_for_watch(self.group, request.key.len() + request.range_end.len());
        watcher.counted = room.map(|room| {
            (
                self.tenant.count_watch(&request.key, &request.range_end),
                room,
            )
        });
        let refusal = match self.check_reader(&watcher).await? {
            Some(refusal) if watcher.next >= 0 => Some(refusal),
            _ => self.check_watcher(wanted_id, &watcher).err(),
        };
        let id = match (&refusal, wanted_id) {
            (Some(_), _) => NO_WATCHER,
            (None, 0) => self.take_id(),
            (None, id) => id,
        };
        let mut response = self.response(id, self.newest);
        response.created = true;
        response.canceled = refusal.is_some();
        response.cancel_reason = refusal.unwrap_or_default();
        if !response.canceled {
            self.watchers.insert(id, watcher);
        }
        self.answer(response).await
    }

    /// Why the client may not read what it wants to watch; etcd's client comes again with a new token if this tells it to.
    /// Looked at once: whoever watches goes on when a role is revoked, as in etcd.
    async fn check_reader(&self, watcher: &Watcher) -> Result<Option<String>, Ended> {
        let need = Need::Read {
            key: watcher.wish.key.clone().into(),
            range_end: watcher.wish.range_end.clone().into(),
        };
        let Err(status) = self.gate.check(self.group, &self.from, need).await else {
            return Ok(None);
        };
        match status.code() {
            code @ (Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated) => {
                let text = status.message();
                Ok(Some(format!("rpc error: code = {code:?} desc = {text}")))
            }
            _ => self.end(status).await.map(|()| None),
        }
    }

    /// Whether there can be such a watcher; if not, why, in etcd's words.
    fn check_watcher(&self, id: i64, watcher: &Watcher) -> Result<(), String> {
        let refusal = if watcher.next < 0 {
            "etcdserver: mvcc: required revision has been compacted"
        } else if watcher.wish.is_empty() {
            "mvcc: watcher range is empty"
        } else if id != 0 && self.watchers.contains_key(&id) {
            "mvcc: duplicate watch ID provided on the WatchStream"
        } else if watcher.counted.is_none() {
            "multiraft: the group has too many watches: end some, or raise `serve --request-memory`"
        } else {
            return Ok(());
        };
        Err(refusal.to_owned())
    }

    /// An id for a client that wants none in particular.
    fn take_id(&mut self) -> i64 {
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// The group's newest revision here.
    async fn find_newest(&mut self) -> Result<(), Ended> {
        let group = self.group;
        let newest = self.gate.ask(group, move |machine| machine.revision(group));
        match newest.await {
            Ok(newest) => {
                self.newest = self.newest.max(newest);
                Ok(())
            }
            Err(status) => self.end(status).await,
        }
    }

    /// Tells the watchers that are least behind what is new to them, and those that are most behind a part of what they
    /// lack. True: there is more to tell now. A watcher can also be behind what is not here, where the group's state was
    /// replaced by an older one: that comes with the log.
    async fn serve(&mut self) -> Result<bool, Ended> {
        self.pay(Cost::of_looking(self.watchers.len())).await;
        if let Err(status) = self.binding.check() {
            self.end(status).await?;
        }
        let behind = self.watchers.values().map(|watcher| watcher.next);
        let behind = behind.filter(|&next| next <= self.newest);
        let (least, most) = (behind.clone().max(), behind.min());
        let mut is_moving = false;
        if let Some(least) = least {
            is_moving |= self.tell(least).await?;
        }
        if let Some(most) = most.filter(|&most| Some(most) != least) {
            is_moving |= self.tell(most).await?;
        }
        let is_behind = |watcher: &Watcher| watcher.next <= self.newest;
        let is_behind = self.watchers.values().any(is_behind);
        let is_there = |watcher: &Watcher| watcher.is_at(self.newest) || watcher.has_ended();
        if self.watchers.values().all(is_there) && std::mem::take(&mut self.is_asked) {
            let progress = self.response(NO_WATCHER, self.newest);
            self.answer(progress).await?;
        }
        Ok(is_behind && is_moving)
    }

    /// Tells the changes from a revision on to all watchers who have come as far and no further. Whether they come further.
    async fn tell(&mut self, from: i64) -> Result<bool, Ended> {
        let group = self.group;
        let mut watchers = self.watchers.values();
        let is_new = watchers.any(|watcher| watcher.next == from && watcher.is_new);
        let machine = self.gate.backend().machine();
        let now = if is_new {
            machine.changes_now(group, from)
        } else {
            machine.rest_now(group, from)
        };
        let told = if let Some(told) = now {
            told
        } else if self.is_starved && self.gate.answers().room_for(group, CHUNK_BYTES).is_none() {
            return self.wait_for_room().await;
        } else {
            let read = move |machine: &KvMachine| {
                if is_new {
                    machine.changes(group, from, CHUNK_BYTES)
                } else {
                    machine.rest(group, from, CHUNK_BYTES)
                }
            };
            match self.gate.ask(group, read).await {
                Ok(told) => told,
                Err(status) => return self.end(status).await.map(|()| false),
            }
        };
        match told {
            Ok(changes) => {
                let is_moving = changes.next > from;
                self.is_starved = !self.tell_changes(from, changes).await?;
                if self.is_starved {
                    self.wait_for_room().await
                } else {
                    Ok(is_moving)
                }
            }
            Err(CompactedAt(compacted)) => {
                self.cancel_compacted(from, is_new, compacted).await?;
                Ok(true)
            }
        }
    }

    /// Other clients of the group have to read their answers first.
    async fn wait_for_room(&self) -> Result<bool, Ended> {
        tokio::time::sleep(ROOM_PAUSE.mul_f64(rand::random())).await;
        if self.answers.is_closed() {
            Err(Ended)
        } else {
            Ok(true)
        }
    }

    /// Watchers whose history is gone end, and are told where it begins. Their ids are taken until the client cancels
    /// them, as in etcd.
    async fn cancel_compacted(
        &mut self,
        from: i64,
        is_new: bool,
        compacted: i64,
    ) -> Result<(), Ended> {
        let is_gone = |(_, watcher): &(&i64, &mut Watcher)| {
            watcher.next <= from && (watcher.is_new || !is_new)
        };
        let mut gone = Vec::new();
        for (&id, watcher) in self.watchers.iter_mut().filter(is_gone) {
            watcher.next = ENDED;
            watcher.wants_progress = false;
            gone.push(id);
        }
        for id in gone {
            let mut response = self.response(id, self.newest);
            response.canceled = true;
            response.compact_revision = compacted;
            self.answer(response).await?;
        }
        Ok(())
    }

    /// Ends all when the group is gone, or was out of service for too long.
    async fn look(&mut self) -> Result<(), Ended> {
        let backend = self.gate.backend();
        let lacks_leader = self.needs_leader && !backend.has_leader(self.group);
        let seen = match backend.check_news(self.group) {
            Ok(()) if lacks_leader => Err(BackendError::NoLeader),
            seen => seen,
        };
        match self.outage.look(seen) {
            Ok(()) => Ok(()),
            Err(error) => self.end(error.into()).await,
        }
    }

    /// Tells quiet watchers how far they are.
    async fn tell_progress(&mut self) -> Result<(), Ended> {
        let now = Instant::now();
        let newest = self.newest;
        let is_due = |watcher: &Watcher| {
            watcher.wants_progress && watcher.told + PROGRESS_PERIOD <= now && watcher.is_at(newest)
        };
        let due = self.watchers.iter_mut().filter(|(_, w)| is_due(w));
        let mut quiet = Vec::new();
        for (&id, watcher) in due {
            watcher.told = now;
            quiet.push(id);
        }
        for id in quiet {
            let progress = self.response(id, newest);
            self.answer(progress).await?;
        }
        Ok(())
    }

    fn response(&self, watch_id: i64, revision: i64) -> WatchResponse {
        WatchResponse {
            header: self.gate.header(self.group, revision),
            watch_id,
            ..WatchResponse::default()
        }
    }

    /// Waits until the client has read enough of what came before.
    async fn answer(&self, told: impl Into<EncodedResponse>) -> Result<(), Ended> {
        self.answers.send(Ok(told.into())).await.map_err(|_| Ended)
    }

    /// etcd's clients go on with another node that has the group.
    async fn end_elsewhere(&self) -> Result<(), Ended> {
        self.end(BackendError::Elsewhere(self.group).into()).await
    }

    /// Ends the stream. A broken binding takes precedence over `status`, of which it may be the cause.
    async fn end(&self, mut status: Status) -> Result<(), Ended> {
        if let Err(broken) = self.binding.check() {
            self.cancel_all(broken.message()).await?;
            status = broken;
        } else if status.code() == Code::DataLoss {
            // This replica is corrupt. etcd's clients resume at another node only after UNAVAILABLE.
            status = Status::unavailable(status.message());
        }
        self.answers.send(Err(status)).await.ok();
        Err(Ended)
    }

    /// Cancels all watchers as compacted, which makes their clients list again. After UNAVAILABLE alone they would resume at
    /// their revisions, which mean nothing in the next group of the same name.
    async fn cancel_all(&self, reason: &str) -> Result<(), Ended> {
        for (&id, _) in self.watchers.iter().filter(|(_, w)| !w.has_ended()) {
            let mut response = self.response(id, self.newest);
            (response.canceled, response.cancel_reason) = (true, reason.to_owned());
            // Some clients watch again from this revision. It is not in the future of any group.
            response.compact_revision = 1;
            self.answer(response).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
