#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "tests end at the first surprise"
)]
//! A fake `Backend` for tests of the services. It stands in for the Raft engine, and has a real key-value machine.
//! Each group has one member, and applies its proposals at once.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};

use bytes::Bytes;
use multiraft_engine::block::{Entry, EntryKind};
use multiraft_engine::host::Timeline;
use multiraft_engine::types::{GroupId, Index, Term};
use multiraft_kv::compare::Attendance;
use multiraft_kv::{ApplyOutcome, KvConfig, KvMachine};
use multiraft_server_cluster::internal::health::Standing;

use super::route::Routes;
use super::{Backend, HeaderInfo};
use crate::access::SharedAccess;
use crate::admission::{Lane, Tenant};
use crate::error::BackendError;
use crate::groups::sole_tenant::KnownTenants;

/// The groups that exist in the backend. The first is the default group.
pub const GROUPS: [GroupId; 2] = [GroupId(1), GroupId(7)];

/// A backend whose groups have a single member. A test sets the public fields to inject failures and delays.
pub struct GroupOfOne {
    pub machine: Arc<KvMachine>,
    /// The result of each read barrier, which is the wait before a linearizable read.
    pub barrier: Mutex<Result<(), BackendError>>,
    /// An error here makes each proposal fail.
    pub propose: Mutex<Result<(), BackendError>>,
    /// The result of `check_local`. An error makes all groups unreadable.
    pub local: Mutex<Result<(), BackendError>>,
    /// Whether a group is removed from the node right after a read barrier.
    pub leaves: Mutex<bool>,
    /// How far all replicas have come since their start. A read barrier changes `NoState` to `Replaying`, and `catch_up` changes
    /// `Replaying` to `Current`.
    pub(crate) standing: Mutex<Standing>,
    /// A group whose proposals never complete.
    pub hanging: Mutex<Option<GroupId>>,
    /// If set, proposals are queued here, and applied only at the next read barrier. Their callers never get a response.
    pub late: Mutex<Option<Vec<Bytes>>>,
    /// Whether the disk is nearly full.
    pub lacks_room: Mutex<bool>,
    /// Each group's quota, in bytes. 0 means no limit.
    pub quota: Mutex<u64>,
    /// Each group's rate limit, in request units (about one small put) per second. 0 means no limit.
    pub rate: Mutex<u32>,
    /// The corruption that reads have reported.
    pub damage: Mutex<Vec<(GroupId, String)>>,
    /// Makes entries apply one at a time.
    log: Mutex<()>,
    routes: Routes,
    _dir: tempfile::TempDir,
}

impl GroupOfOne {
    pub fn new() -> Arc<Self> {
        let dir = tempfile::tempdir().unwrap();
        Arc::new(Self {
            machine: KvMachine::open(dir.path(), KvConfig::default()).unwrap(),
            barrier: Mutex::new(Ok(())),
            propose: Mutex::new(Ok(())),
            local: Mutex::new(Ok(())),
            leaves: Mutex::new(false),
            standing: Mutex::new(Standing::Current),
            hanging: Mutex::default(),
            late: Mutex::default(),
            lacks_room: Mutex::default(),
            quota: Mutex::default(),
            rate: Mutex::default(),
            damage: Mutex::default(),
            log: Mutex::default(),
            routes: Routes {
                domains: vec!["localhost".to_owned()],
                own: String::new(),
            },
            _dir: dir,
        })
    }
}

impl GroupOfOne {
    /// Changes `standing` to `to`, if it is `from`.
    fn advance(&self, from: Standing, to: Standing) {
        let mut standing = self.standing.lock().unwrap();
        if *standing == from {
            *standing = to;
        }
    }

    fn apply(&self, group: GroupId, command: Bytes) -> ApplyOutcome {
        let _log = self.log.lock().unwrap();
        let entry = Entry {
            index: self.machine.applied(group).unwrap().next(),
            term: Term(self.term(group)),
            kind: EntryKind::Normal,
            payload: command,
        };
        let outcomes = self.machine.apply(&[(group, entry)]);
        outcomes.unwrap().remove(0).unwrap()
    }
}

impl Backend for GroupOfOne {
    async fn propose(
        &self,
        group: GroupId,
        command: Bytes,
        _: Option<&Arc<Timeline>>,
    ) -> Result<ApplyOutcome, BackendError> {
        self.check_local(group)?;
        self.propose.lock().unwrap().clone()?;
        if *self.hanging.lock().unwrap() == Some(group) {
            std::future::pending::<()>().await;
        }
        let is_late = match &mut *self.late.lock().unwrap() {
            Some(late) => {
                late.push(command.clone());
                true
            }
            None => false,
        };
        if is_late {
            std::future::pending::<()>().await;
        }
        Ok(self.apply(group, command))
    }

    #[expect(
        clippy::unused_async_trait_impl,
        reason = "the effects must wait for the first poll"
    )]
    async fn read_barrier(&self, group: GroupId) -> Result<Index, BackendError> {
        for command in self
            .late
            .lock()
            .unwrap()
            .iter_mut()
            .flat_map(|queued| queued.drain(..))
        {
            self.apply(group, command);
        }
        let applied = self.machine.applied(group).unwrap();
        self.barrier.lock().unwrap().clone()?;
        if *self.leaves.lock().unwrap() {
            self.machine.remove_group(group).unwrap();
        }
        self.advance(Standing::NoState, Standing::Replaying);
        self.check_local(group).map(|_| applied)
    }

    fn is_current(&self, group: GroupId) -> bool {
        self.check_local(group).is_ok() && *self.standing.lock().unwrap() == Standing::Current
    }

    #[expect(
        clippy::unused_async_trait_impl,
        reason = "the effects must wait for the first poll"
    )]
    async fn catch_up(&self, _group: GroupId) -> Result<(), BackendError> {
        self.advance(Standing::Replaying, Standing::Current);
        Ok(())
    }

    fn check_local(&self, group: GroupId) -> Result<Index, BackendError> {
        if GROUPS.contains(&group) {
            return self.local.lock().unwrap().clone().map(|()| Index(1));
        }
        Err(BackendError::UnknownGroup(group))
    }

    fn report_damage(&self, group: GroupId, what: String) {
        self.damage.lock().unwrap().push((group, what));
    }

    fn header_info(&self) -> HeaderInfo {
        HeaderInfo {
            cluster_id: 11,
            member_id: 12,
        }
    }

    fn machine(&self) -> &KvMachine {
        &self.machine
    }

    fn term(&self, _group: GroupId) -> u64 {
        5
    }

    fn lacks_room(&self) -> bool {
        *self.lacks_room.lock().unwrap()
    }

    fn group_rate(&self, _: GroupId) -> u32 {
        *self.rate.lock().unwrap()
    }

    fn group_quota(&self, _: GroupId) -> u64 {
        *self.quota.lock().unwrap()
    }

    fn led(&self) -> Vec<GroupId> {
        GROUPS.to_vec()
    }

    fn attendance(&self, _group: GroupId) -> Option<Attendance> {
        Some(Attendance {
            voters: 1,
            connected: 1,
        })
    }

    fn voters(&self, _group: GroupId) -> BTreeSet<u64> {
        BTreeSet::from([12])
    }

    fn is_member(&self, _group: GroupId, _member: u64) -> bool {
        true
    }

    fn has_leader(&self, _group: GroupId) -> bool {
        true
    }

    fn known_tenants(&self) -> KnownTenants {
        KnownTenants::One(GROUPS[0])
    }

    fn routes(&self) -> &Routes {
        &self.routes
    }

    fn access(&self) -> Option<&SharedAccess> {
        None
    }
}

/// Whether the next request would have to wait for a group's rate limit. `tenant` is the group's admission state, and `lane` is a
/// class of requests with its own token bucket.
pub fn is_in_debt(tenant: &Tenant, lane: Lane) -> bool {
    let mut cx = Context::from_waker(Waker::noop());
    pin!(tenant.bucket.wait(lane)).poll(&mut cx).is_pending()
}
