#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
//! A group that follows another one, which stands in for an etcd, within this process.

use std::sync::Arc;

use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use multiraft_engine::types::{GroupId, Index};
use multiraft_proto::etcdserverpb::auth_server::AuthServer;
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::kv_server::KvServer;
use multiraft_proto::etcdserverpb::lease_client::LeaseClient;
use multiraft_proto::etcdserverpb::lease_server::LeaseServer;
use multiraft_proto::etcdserverpb::{CompactionRequest, LeaseGrantRequest, PutRequest};
use multiraft_server_service::api::etcd::auth::AuthService;
use multiraft_server_service::api::etcd::kv::KvService;
use multiraft_server_service::api::etcd::lease::LeaseService;
use multiraft_server_service::api::etcd::watch::WatchService;
use multiraft_server_service::api::testing::serve;
use multiraft_server_service::error::BackendError;
use multiraft_server_service::groups::Gate;
use multiraft_server_service::groups::testing::{GROUPS, GroupOfOne};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tonic::service::Routes;

use super::*;

/// The group that follows. What stands in for an etcd is the other one, which needs no name.
const GROUP: GroupId = GROUPS[1];
const LEASE: i64 = 5;
/// Long beyond anything that works.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long a verb waits for a node that does not answer.
const TIMEOUT: Duration = Duration::from_millis(500);

/// A node or an etcd.
struct Served {
    backend: Arc<GroupOfOne>,
    address: String,
    /// The calls that it got.
    calls: Arc<Mutex<Vec<String>>>,
}

impl Served {
    async fn start() -> Self {
        let backend = GroupOfOne::new();
        let gate = Gate::new(Arc::clone(&backend));
        let calls: Arc<Mutex<Vec<String>>> = Arc::default();
        let last_report = Arc::clone(&calls);
        let count = move |request: Request, next: Next| {
            let path = request.uri().path();
            last_report.lock().push(path.replace("/etcdserverpb.", ""));
            next.run(request)
        };
        let services = Routes::new(KvServer::new(KvService::new(gate.clone())))
            .add_service(WatchService::new(gate.clone()))
            .add_service(LeaseServer::new(LeaseService::new(gate.clone())))
            .add_service(AuthServer::new(AuthService::new(gate)));
        let services = services.into_axum_router().layer(from_fn(count));
        let address = serve(Routes::from(services)).await;
        Self {
            backend,
            address,
            calls,
        }
    }

    fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    fn was_asked(&self, call: &str) -> bool {
        self.calls.lock().iter().any(|asked| asked == call)
    }

    /// One revision of what stands in for an etcd.
    async fn put(&self, key: &'static str, lease: i64) {
        let put = PutRequest {
            key: key.into(),
            lease,
            ..PutRequest::default()
        };
        let mut kv = KvClient::connect(self.url()).await.unwrap();
        kv.put(put).await.unwrap();
    }

    async fn compact(&self, revision: i64) {
        let compaction = CompactionRequest {
            revision,
            physical: false,
        };
        let mut kv = KvClient::connect(self.url()).await.unwrap();
        kv.compact(compaction).await.unwrap();
    }

    async fn grant(&self, group: GroupId) {
        let grant = LeaseGrantRequest { id: LEASE, ttl: 90 };
        let mut request = tonic::Request::new(grant);
        let group = group.to_string().parse().unwrap();
        request.metadata_mut().insert("multiraft-group", group);
        let mut lease = LeaseClient::connect(self.url()).await.unwrap();
        lease.lease_grant(request).await.unwrap();
    }

    /// The revision of the group that follows.
    fn revision(&self) -> i64 {
        self.backend.machine.size(GROUP).unwrap().0
    }
}

fn source(members: &[&Served]) -> Source {
    let urls: Vec<_> = members.iter().map(|member| member.url()).collect();
    Source::new(&urls, None, None, None).unwrap()
}

fn target(nodes: &[&Served]) -> Target {
    let options = Options {
        endpoints: nodes.iter().map(|node| node.address.clone()).collect(),
        timeout: Some(TIMEOUT),
        ..Options::default()
    };
    Target {
        group: GroupRef::Id(GROUP),
        options,
        user: None,
    }
}

/// A group as new as the etcd at its first revision.
async fn follower(etcd: &Served, nodes: &[&Served]) -> (Follower, Watch) {
    let (target, source) = (target(nodes), source(&[etcd]));
    let leases = Leases::keep(target.clone());
    let watch = Watch::start(source.clone(), 2, target.clone());
    let follower = Follower::new(target, GroupRef::Id(GROUP), source, leases);
    let mut follower = follower.await.unwrap();
    follower.group_revision = 1;
    (follower, watch)
}

async fn reach(follower: &mut Follower, watch: &mut Watch, revision: i64) {
    let reaching = async {
        while follower.group_revision < revision {
            let changes = watch.next().await.unwrap();
            follower.replay_changes(changes).await.unwrap();
        }
    };
    let reached = tokio::time::timeout(PATIENCE, reaching).await;
    reached.expect("the group follows");
}

async fn until(is_so: impl Fn() -> bool) {
    let waiting = async {
        while !is_so() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let waited = tokio::time::timeout(PATIENCE, waiting).await;
    waited.expect("it becomes so");
}

#[tokio::test]
async fn an_etcd_is_asked_for_its_history_only_if_some_of_it_is_forgotten() {
    let etcd = Served::start().await;
    for _ in 2..=4 {
        etcd.put("key", 0).await;
    }
    let link = source(&[&etcd]).connect().await.unwrap();
    assert_eq!(link.compacted(0).await.unwrap(), None);
    assert!(!etcd.was_asked("Watch/Watch"));
    etcd.compact(3).await;
    assert_eq!(link.compacted(0).await.unwrap(), Some(3));
    etcd.calls.lock().clear();
    assert_eq!(link.compacted(3).await.unwrap(), None);
    assert!(!etcd.was_asked("Watch/Watch"));
}

#[tokio::test]
async fn a_snapshot_and_leases_are_of_a_member_that_is_up_to_date() {
    let (cut_off, current) = (Served::start().await, Served::start().await);
    *cut_off.backend.barrier.lock().unwrap() = Err(BackendError::NoLeader);
    let source = source(&[&cut_off, &current]);
    let link = source.connect_current().await.unwrap();
    link.leases().await.unwrap();
    let (parts, _node) = mpsc::channel(1);
    // There is no such service here.
    source.send_snapshot(parts).await.unwrap_err();
    let calls = current.calls.lock().clone();
    let wanted = ["KV/Range", "Lease/LeaseLeases", "KV/Range"];
    assert_eq!(calls[..3], wanted);
    assert!(!cut_off.was_asked("Maintenance/Snapshot"));
}

#[tokio::test]
async fn leases_are_renewed_at_once_and_by_a_node_that_answers() {
    let (silent, serving) = (Served::start().await, Served::start().await);
    for node in [&silent, &serving] {
        node.grant(GROUP).await;
    }
    *silent.backend.hanging.lock().unwrap() = Some(GROUP);
    let leases = Leases::keep(target(&[&silent, &serving]));
    until(|| leases.ids().is_some_and(|ids| ids == [LEASE]) && leases.are_renewed()).await;
    assert!(silent.was_asked("Lease/LeaseKeepAlive"));
    for node in [&silent, &serving] {
        assert!(!node.was_asked("Lease/LeaseTimeToLive"));
    }
}

#[tokio::test]
async fn changes_go_to_a_node_that_answers() {
    let etcd = Served::start().await;
    let (silent, serving) = (Served::start().await, Served::start().await);
    *silent.backend.hanging.lock().unwrap() = Some(GROUP);
    let (mut follower, mut watch) = follower(&etcd, &[&silent, &serving]).await;
    etcd.put("key", 0).await;
    reach(&mut follower, &mut watch, 2).await;
    assert_eq!((silent.revision(), serving.revision()), (1, 2));
}

#[tokio::test]
async fn a_lease_that_has_ended_in_the_group_begins_again() {
    let (etcd, node) = (Served::start().await, Served::start().await);
    let (mut follower, mut watch) = follower(&etcd, &[&node]).await;
    // Nobody notices that it has ended.
    let silent = Served::start().await;
    *silent.backend.hanging.lock().unwrap() = Some(GROUP);
    follower.leases = Leases::keep(target(&[&silent]));
    follower.leases.add(LEASE, 60);
    etcd.grant(GROUPS[0]).await;
    etcd.put("key", LEASE).await;
    reach(&mut follower, &mut watch, 2).await;
    let (_, lease) = node
        .backend
        .machine
        .lease(GROUP, Index::ZERO, LEASE)
        .unwrap();
    assert_eq!(lease.unwrap().keys, ["key"]);
}

#[tokio::test]
async fn a_group_at_its_quota_forgets_what_the_etcd_has_forgotten() {
    let (etcd, node) = (Served::start().await, Served::start().await);
    let (mut follower, mut watch) = follower(&etcd, &[&node]).await;
    for _ in 2..=20 {
        etcd.put("key", 0).await;
    }
    reach(&mut follower, &mut watch, 20).await;
    etcd.compact(20).await;
    let (_, bytes) = node.backend.machine.size(GROUP).unwrap();
    *node.backend.quota.lock().unwrap() = bytes;
    etcd.put("key", 0).await;
    reach(&mut follower, &mut watch, 21).await;
}

#[tokio::test]
async fn a_compaction_at_the_next_revision_may_hide_a_part_of_it() {
    let etcd = Served::start().await;
    for _ in 2..=4 {
        etcd.put("key", 0).await;
    }
    etcd.compact(4).await;
    let last_report = async |revision| {
        let mut watch = Watch::start(source(&[&etcd]), revision, target(&[]));
        loop {
            match watch.next().await {
                Ok(changes) if changes.events.is_empty() => {} // it has begun
                Ok(changes) => return Ok(revision_of(&changes.events[0])),
                Err(failure) => return Err(failure.to_string()),
            }
        }
    };
    let hidden = last_report(4).await.unwrap_err();
    assert!(hidden.contains("forgotten"), "{hidden}");
    assert_eq!(last_report(5).await, Ok(4), "the group has it");
}

#[tokio::test]
async fn an_etcd_without_a_leader_for_a_moment_does_not_spoil_the_end() {
    let (etcd, node) = (Served::start().await, Served::start().await);
    let (follower, watch) = follower(&etcd, &[&node]).await;
    etcd.put("key", 0).await;
    etcd.calls.lock().clear();
    *etcd.backend.barrier.lock().unwrap() = Err(BackendError::NoLeader);
    let elects = async {
        until(|| etcd.was_asked("KV/Range")).await;
        *etcd.backend.barrier.lock().unwrap() = Ok(());
        std::future::pending::<()>().await;
    };
    let ended = tokio::select! {
        ended = tokio::time::timeout(PATIENCE, follower.final_catch_up(watch)) => ended,
        () = elects => unreachable!("it is pending"),
    };
    assert_eq!(ended.expect("it ends").unwrap(), 2);
    assert_eq!(node.revision(), 2);
}

#[tokio::test]
async fn a_lease_whose_id_is_granted_again_gets_its_new_time() {
    let (etcd, node) = (Served::start().await, Served::start().await);
    let (mut follower, mut watch) = follower(&etcd, &[&node]).await;
    follower.grant_from_source(LEASE).await.unwrap();
    etcd.grant(GROUPS[0]).await;
    etcd.put("key", LEASE).await;
    reach(&mut follower, &mut watch, 2).await;
    let (_, lease) = node
        .backend
        .machine
        .lease(GROUP, Index::ZERO, LEASE)
        .unwrap();
    assert_eq!((lease.unwrap().ttl, node.revision()), (90, 2));
}
