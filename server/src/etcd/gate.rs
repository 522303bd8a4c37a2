//! The way of every request of the etcd API: its group, the log or a confirmed read, and who answers.

use std::collections::BTreeSet;
use std::sync::Arc;

use multiraft_engine::types::{GroupId, Index};
use multiraft_kv::auth::{AuthRefusal, Caller, Need};
use multiraft_kv::command::{self, by_caller, encode_command_of};
use multiraft_kv::{Credentials, KvError, KvMachine, Refusal, Response};
use multiraft_proto::etcdserverpb::{ResponseHeader, TxnRequest, request_op};
use multiraft_proto::kv_command::auth_change::Change;
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Status};

use super::answer::Answer;
use super::answers::Answers;
use super::backend::{Backend, BackendError};
use super::certificate::ClientNames;
use super::outage::Lookout;
use super::route::Named;
use super::status::{failed, refused};
use super::turns::Turns;
use crate::access::Role;

/// Threads that may wait for the disk for one group at a time. There are some hundred for all.
const MOST_ASKING: usize = 4;
/// What may go a little beyond a group's quota.
const SMALL_REQUEST_BYTES: usize = 1 << 10;

/// Shared by all services.
#[derive(Debug)]
pub struct Gate<B> {
    backend: Arc<B>,
    asking: Arc<Turns>,
    lookout: Arc<Lookout>,
    answers: Answers,
}

impl<B> Clone for Gate<B> {
    fn clone(&self) -> Self {
        Self {
            backend: Arc::clone(&self.backend),
            asking: Arc::clone(&self.asking),
            lookout: Arc::clone(&self.lookout),
            answers: self.answers.clone(),
        }
    }
}

impl<B: Backend> Gate<B> {
    /// In front of `backend`.
    pub fn new(backend: Arc<B>) -> Self {
        let asking = Arc::new(Turns::new(MOST_ASKING));
        Self {
            backend,
            asking,
            lookout: Arc::default(),
            answers: Answers::default(),
        }
    }

    /// The large answers on their way to clients.
    pub fn answers(&self) -> &Answers {
        &self.answers
    }

    /// Wakes those who wait for news of a group, each second while it is out of service here.
    pub fn alarm(&self, group: GroupId) -> Arc<Notify> {
        Lookout::alarm(&self.lookout, group, &self.backend)
    }

    /// The node behind it.
    pub fn backend(&self) -> &Arc<B> {
        &self.backend
    }

    /// Which group a request means.
    pub fn group<T>(&self, request: &Request<T>) -> Result<GroupId, Status> {
        self.group_of(request.metadata(), request.extensions())
    }

    /// The same for a request of any kind. A client whose certificate is for one group means that one, and may mean no
    /// other.
    pub fn group_of(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<GroupId, Status> {
        if let Some(role @ (Role::Read | Role::Write)) = self.role(extensions)?
            && self.certified(extensions)?.is_none()
        {
            return Err(Status::permission_denied(format!(
                "the certificate of a {} opens the node's own services, and no group",
                role.flag()
            )));
        }
        self.meant_by(metadata, extensions)
    }

    /// The same for the health of a group, which every role may ask for.
    pub fn meant_by(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<GroupId, Status> {
        let routes = self.backend.routes();
        let named = routes.named(metadata, extensions)?;
        let named = named.map(|named| self.find(named)).transpose()?;
        match (self.certified(extensions)?, named) {
            (None, named) => Ok(named.unwrap_or(routes.default)),
            (Some(own), None) => Ok(own),
            (Some(own), Some(named)) if own == named => Ok(own),
            (Some(own), Some(named)) => Err(Status::permission_denied(format!(
                "the client's certificate is for group {own}, not for group {named}"
            ))),
        }
    }

    /// The names in a client's certificate; `None`: this node asks for none.
    fn client<'a>(&self, extensions: &'a Extensions) -> Result<Option<&'a ClientNames>, Status> {
        let names = ClientNames::of(extensions)?;
        if names.is_none() && self.backend.roles().is_some() {
            return Err(Status::permission_denied("the client has no certificate"));
        }
        Ok(names)
    }

    /// Whether a client has this role on the node. Where clients need no certificate, each has all roles.
    pub fn check_role(&self, extensions: &Extensions, needed: Role) -> Result<(), Status> {
        if let Some(group) = self.certified(extensions)? {
            return Err(Status::permission_denied(format!(
                "the client's certificate is for group {group} alone"
            )));
        }
        if self.role(extensions)? < Some(needed) {
            return Err(Status::permission_denied(format!(
                "the name in the client's certificate lacks the role for this: `serve {}` gives it",
                needed.flag()
            )));
        }
        Ok(())
    }

    fn role(&self, extensions: &Extensions) -> Result<Option<Role>, Status> {
        let Some(roles) = self.backend.roles() else {
            return Ok(Some(Role::Operate));
        };
        let name = self
            .client(extensions)?
            .and_then(|names| names.common.as_ref());
        Ok(name.and_then(|name| roles.get(name).copied()))
    }

    /// The one group that a client's certificate is for, if it names one.
    pub fn certified(&self, extensions: &Extensions) -> Result<Option<GroupId>, Status> {
        let Some(names) = self.client(extensions)? else {
            return Ok(None);
        };
        let mut groups = BTreeSet::new();
        for name in names.common.iter().chain(&names.hosts) {
            if let Some(named) = self.backend.routes().in_host(name)? {
                groups.insert(self.find(named)?);
            }
        }
        match groups.len() {
            0 if names.is_tenant => Err(Status::permission_denied(
                "the client's certificate is for one group, but none of its names is below a --group-domain of this node",
            )),
            0 | 1 => Ok(groups.pop_first()),
            _ => Err(Status::permission_denied(
                "the client's certificate names several groups: it can be for one",
            )),
        }
    }

    /// The group that is named so.
    pub fn find(&self, named: Named) -> Result<GroupId, BackendError> {
        let name = match named {
            Named::Id(group) => return Ok(group),
            Named::Name(name) => name,
        };
        match self.backend.machine().groups_named(&name)[..] {
            [group] => Ok(group),
            [] => {
                let once = self.backend.machine().group_once_named(&name);
                let is_elsewhere = |group: &GroupId| {
                    let here = self.backend.check_local(*group);
                    !matches!(here, Err(BackendError::UnknownGroup(_)))
                };
                let known = once.filter(is_elsewhere);
                known.ok_or(BackendError::UnknownName(name))
            }
            ref groups => Err(BackendError::Ambiguous {
                name,
                groups: groups.iter().map(|group| group.0).collect(),
            }),
        }
    }

    /// Who sends a request: whom its token names, in either of the places where etcd's clients put it, else whom the
    /// certificate of the connection names.
    fn credentials<T>(&self, request: &Request<T>) -> Result<Credentials, Status> {
        let metadata = request.metadata();
        if let Some(token) = metadata.get("token").or(metadata.get("authorization")) {
            let token = token.to_str().unwrap_or_default();
            let token = token.strip_prefix("Bearer ").unwrap_or(token);
            return Ok(Credentials::Token(token.to_owned()));
        }
        let names = self.client(request.extensions())?;
        let user = names.and_then(|names| names.common.clone());
        Ok(user.map_or(Credentials::None, Credentials::CommonName))
    }

    /// Which group a request means, and who sends it.
    ///
    /// Some clients want no answer where the group has no leader, not even an old one.
    pub fn sender<T>(&self, request: &Request<T>) -> Result<(GroupId, Credentials), Status> {
        let group = self.group(request)?;
        if needs_leader(request.metadata())
            && !self.backend.has_leader(group)
            && self.backend.check_local(group).is_ok()
        {
            return Err(BackendError::NoLeader.into());
        }
        Ok((group, self.credentials(request)?))
    }

    /// Puts a request into the group's log, and waits until it is applied here. Whether who sends it may have that is
    /// looked at there.
    pub async fn propose<A: Answer>(
        &self,
        group: GroupId,
        from: &Credentials,
        request: command::Request,
    ) -> Result<A, Status> {
        if grows(&request) && !self.has_room_for(group, &request) {
            return Err(BackendError::DiskFull.into());
        }
        let caller = self.caller(group, from).await?;
        self.load(group).await;
        if needs_sound_data(&request) && self.backend.machine().is_corrupt(group) {
            return Err(refused(Refusal::Corrupt));
        }
        if let command::Request::Txn(txn) = &request {
            self.check_reach(group, txn).await?;
        }
        if let command::Request::DeleteRange(delete) = &request
            && self.backend.machine().may_delete_many(group, delete)
        {
            let delete = delete.clone();
            self.ask(group, move |machine| machine.check_deletion(group, &delete))
                .await?;
        }
        let command = encode_command_of(caller, request).map_err(refused)?;
        let mut outcome = self.backend.propose(group, command.clone()).await?;
        if let Err(Refusal::Auth(AuthRefusal::UserEmpty | AuthRefusal::OldRevision)) =
            outcome.result
            && !matches!(from, Credentials::None)
        {
            // This node was behind the rules when it looked who asks; now it has applied them, and nothing of the request.
            let caller = self.caller(group, from).await?;
            let command = by_caller(command, caller).map_err(refused)?;
            outcome = self.backend.propose(group, command).await?;
        }
        let response = outcome.result.map_err(refused)?;
        let mut answer = A::take(response).map_err(|other| mismatched(group, &other))?;
        self.sign(answer.header());
        Ok(answer)
    }

    /// Who sends a request. Without credentials nothing is looked up.
    async fn caller(&self, group: GroupId, from: &Credentials) -> Result<Caller, Status> {
        if matches!(from, Credentials::None) {
            return Ok(Caller::default());
        }
        if let Some(caller) = self.backend.machine().caller_now(group, from) {
            return Ok(caller);
        }
        match self.backend.check_local(group) {
            Err(error) if error.is_absence() => return Err(error.into()),
            Ok(_) | Err(_) => {}
        }
        self.ask_about(group, from, move |machine, from| {
            machine.caller(group, from)
        })
        .await
    }

    /// Waits until a group whose state is here is in memory: what becomes of entries that come before that, nobody is told.
    async fn load(&self, group: GroupId) {
        let is_loaded = self.backend.machine().is_loaded(group);
        if is_loaded || self.backend.check_local(group).is_err() {
            return;
        }
        let loaded = self.ask(group, move |machine| machine.load(group));
        if let Err(status) = loaded.await {
            tracing::debug!(%group, %status, "the group does not come into memory");
        }
    }

    /// Whether the others can wait for a transaction.
    pub async fn check_reach(&self, group: GroupId, txn: &TxnRequest) -> Result<(), Status> {
        if !self.backend.machine().may_reach_far(group, txn) {
            return Ok(());
        }
        let txn = txn.clone();
        self.ask(group, move |machine| machine.check_reach(group, &txn))
            .await
    }

    /// Asks the machine about who sends a request. If it does not know the token it is asked again, once all is applied
    /// that was committed before: another node may have given it, and this one be behind.
    pub async fn ask_about<T: Send + 'static>(
        &self,
        group: GroupId,
        from: &Credentials,
        ask: impl Fn(&KvMachine, &Credentials) -> Result<T, KvError> + Clone + Send + 'static,
    ) -> Result<T, Status> {
        let ask = || {
            let (from, ask) = (from.clone(), ask.clone());
            self.ask(group, move |machine| ask(machine, &from))
        };
        match ask().await {
            Err(status) if status.code() == Code::Unauthenticated => {
                self.barrier(group, false).await?;
                ask().await
            }
            answer => answer,
        }
    }

    /// Which group a request means that does not go through its log, if who sends it may have that.
    ///
    /// What is for root is refused where the group's users are not known: on a witness, or while its state is on its way.
    pub async fn admit<T: Sync>(
        &self,
        request: &Request<T>,
        need: Need,
    ) -> Result<GroupId, Status> {
        let (group, from) = self.sender(request)?;
        match self.backend.check_local(group) {
            Err(error) if need == Need::Root => return Err(error.into()),
            Err(error) if error.is_absence() => return Err(error.into()),
            Ok(_) | Err(_) => {}
        }
        self.check(group, &from, need).await?;
        Ok(group)
    }

    /// Whether who sends a request may have what changes nothing.
    pub async fn check(
        &self,
        group: GroupId,
        from: &Credentials,
        need: Need,
    ) -> Result<(), Status> {
        if self.backend.machine().is_open(group) {
            return Ok(());
        }
        self.ask_about(group, from, move |machine, from| {
            machine.check(group, from, &need)
        })
        .await
    }

    /// Whether the group has come to its quota, or the node to the end of its disk: told to clients as etcd does it.
    pub fn is_full(&self, group: GroupId) -> bool {
        let quota = self.backend.group_quota();
        let is_over = quota > 0 && self.backend.machine().bytes_now(group) >= quota;
        is_over || self.backend.lacks_room()
    }

    /// Whether a request that brings something new is taken. A small one is, a little beyond the quota: who forgets history,
    /// as a Kubernetes API server does, may have to write down first how far. Else a group that has come to its quota would
    /// stay there until somebody compacts it by hand.
    fn has_room_for(&self, group: GroupId, request: &command::Request) -> bool {
        if !self.is_full(group) {
            return true;
        }
        let quota = self.backend.group_quota();
        let is_near = self.backend.machine().bytes_now(group) < quota + quota / 16;
        is_near && request.encoded_len() <= SMALL_REQUEST_BYTES && !self.backend.lacks_room()
    }

    /// Waits until the machine here has all that was committed before, or, if the client is content with what is here,
    /// only looks whether anything is. Gives the entry that a reader must find applied.
    pub async fn barrier(&self, group: GroupId, is_serializable: bool) -> Result<Index, Status> {
        if is_serializable {
            return Ok(self.backend.check_local(group)?);
        }
        Ok(self.backend.read_barrier(group).await?)
    }

    /// Asks the machine something that may wait for the disk, or takes long.
    pub async fn ask<T: Send + 'static>(
        &self,
        group: GroupId,
        ask: impl FnOnce(&KvMachine) -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, Status> {
        let turn = self.turn(group).await;
        self.ask_in(turn, group, ask).await
    }

    /// The group's next turn for [`Self::ask_in`].
    pub async fn turn(&self, group: GroupId) -> OwnedSemaphorePermit {
        self.asking.take(group).await
    }

    /// As [`Self::ask`], for who needs something else besides a turn, and has to wait for the turn first. Else one group could
    /// hold what all share while it waits for its own.
    pub async fn ask_in<T: Send + 'static>(
        &self,
        turn: OwnedSemaphorePermit,
        group: GroupId,
        ask: impl FnOnce(&KvMachine) -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, Status> {
        let backend = Arc::clone(&self.backend);
        let asked = tokio::task::spawn_blocking(move || {
            let answer = ask(backend.machine());
            drop(turn); // also where the client has gone meanwhile
            answer
        });
        let answer = asked
            .await
            .map_err(|error| Status::internal(format!("the read did not end: {error}")))?;
        answer.map_err(|error| {
            if error.is_damage() {
                self.backend.report_damage(group, error.to_string());
            }
            failed(&error)
        })
    }

    /// Adds to a header of the machine who answers.
    pub fn sign(&self, header: &mut Option<ResponseHeader>) {
        let info = self.backend.header_info();
        let header = header.get_or_insert_default();
        header.cluster_id = info.cluster_id;
        header.member_id = info.member_id;
    }

    /// A header for what is not of a revision.
    pub fn header(&self, group: GroupId, revision: i64) -> Option<ResponseHeader> {
        let mut header = Some(ResponseHeader {
            revision,
            raft_term: self.backend.term(group),
            ..ResponseHeader::default()
        });
        self.sign(&mut header);
        header
    }
}

/// Whether a client wants no answer from where the group has no leader.
pub fn needs_leader(metadata: &MetadataMap) -> bool {
    let wanted = metadata.get("hasleader");
    wanted.is_some_and(|value| value == "true")
}

/// Whether a request may bring new data.
fn grows(request: &command::Request) -> bool {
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

/// Whether a member refuses a request while its data is known to be wrong, as in etcd.
fn needs_sound_data(request: &command::Request) -> bool {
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

fn has_puts(txn: &TxnRequest) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure);
    ops.any(|op| match &op.request {
        Some(request_op::Request::RequestPut(_)) => true,
        Some(request_op::Request::RequestTxn(txn)) => has_puts(txn),
        Some(_) | None => false,
    })
}

/// The backend answered with another entry's outcome: a fault of ours, not of the client. Or the entry's own was
/// lost, where a snapshot has brought its effect.
fn mismatched(group: GroupId, response: &Response) -> Status {
    match response {
        Response::Skipped => return BackendError::Timeout.into(),
        Response::Unanswered => {
            return Status::resource_exhausted(
                "multiraft: the request has taken effect, but what it has read is too large to be answered",
            );
        }
        _ => {}
    }
    tracing::error!(%group, ?response, "the outcome is not that of the request");
    Status::internal("multiraft: the outcome is not that of the request; it may have taken effect")
}
