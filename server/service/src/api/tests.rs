//! Clients of a node that has failed, or that has lost their group.
#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use futures_util::StreamExt;
use multiraft_kv::{Credentials, command};
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::kv_server::KvServer;
use multiraft_proto::etcdserverpb::watch_client::WatchClient;
use multiraft_proto::etcdserverpb::watch_request::RequestUnion;
use multiraft_proto::etcdserverpb::{
    PutRequest, PutResponse, RangeRequest, WatchCreateRequest, WatchRequest,
};
use multiraft_proto::v3electionpb::LeaderRequest;
use multiraft_proto::v3electionpb::election_server::Election;
use prometheus_client::metrics::gauge::Gauge;
use tokio::net::TcpListener;
use tonic::Code;
use tonic::transport::Channel;

use super::etcd::election::ElectionService;
use super::etcd::kv::KvService;
use super::etcd::watch::WatchService;
use super::testing::{connect, serve_dispatcher};
use crate::admission::Admission;
use crate::config::ClientLimits;
use crate::error::BackendError;
use crate::groups::Gate;
use crate::groups::testing::{GROUPS, GroupOfOne};
use crate::net::dispatch::Dispatcher;

/// Long beyond anything that works.
const AT_LAST: Duration = Duration::from_secs(60);

#[tokio::test]
async fn whoever_waits_is_sent_away_from_a_node_that_has_failed() {
    let backend = GroupOfOne::new();
    let gate = Gate::new(Arc::clone(&backend));
    let put = PutRequest {
        key: "job/1".into(),
        ..PutRequest::default()
    };
    let put = command::Request::Put(put);
    let done = gate.propose::<PutResponse>(GROUPS[0], &Credentials::None, put);
    done.await.unwrap();
    let channel = connect(WatchService::new(gate.clone()), None).await;
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest::default())),
    };
    let mut watch = WatchClient::new(channel);
    let told = watch.watch(tokio_stream::once(create)).await;
    let mut told = told.unwrap().into_inner();
    assert!(told.message().await.unwrap().unwrap().created);
    let request = tonic::Request::new(LeaderRequest { name: "job".into() });
    let observed = ElectionService::new(gate).observe(request).await;
    let mut leaders = observed.unwrap().into_inner();
    leaders.next().await.unwrap().unwrap();

    *backend.local.lock().unwrap() = Err(BackendError::Fenced);
    let both = async { tokio::join!(told.message(), leaders.next()) };
    let (watched, waited) = tokio::time::timeout(AT_LAST, both).await.unwrap();
    for status in [watched.unwrap_err(), waited.unwrap().unwrap_err()] {
        assert_eq!(status.code(), Code::Unavailable, "{status}");
        assert!(status.message().contains("ask another node"), "{status}");
    }
}

#[tokio::test]
async fn a_client_that_goes_on_elsewhere_is_sent_away_from_a_node_that_has_failed() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let failed = Gauge::default();
    let dispatcher = Dispatcher {
        kv_service: None,
        router: Router::new(),
        metrics: Arc::default(),
        admission: Admission::new(&ClientLimits::default(), Arc::default()),
        access: None,
        routes: None,
        forwarder: None,
        failed: failed.clone(),
    };
    serve_dispatcher(listener, dispatcher);
    let ask = async |agent: &'static str| {
        let endpoint = Channel::from_shared(address.clone()).unwrap();
        let channel = endpoint.user_agent(agent).unwrap().connect().await;
        let mut client = KvClient::new(channel.unwrap());
        client.range(RangeRequest::default()).await.unwrap_err()
    };
    assert_eq!(ask("grpc-go/1.77.0").await.code(), Code::Unimplemented);
    failed.set(1);
    let refused = ask("grpc-go/1.77.0").await;
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    assert_eq!(ask("another").await.code(), Code::Unimplemented);
}

#[tokio::test]
async fn a_client_that_goes_on_elsewhere_is_sent_away_from_a_group_that_has_moved() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let backend = GroupOfOne::new();
    *backend.local.lock().unwrap() = Err(BackendError::Elsewhere(GROUPS[0]));
    let dispatcher = Dispatcher {
        kv_service: Some(KvServer::new(KvService::new(Gate::new(backend)))),
        router: Router::new(),
        metrics: Arc::default(),
        admission: Admission::new(&ClientLimits::default(), Arc::default()),
        access: None,
        routes: None,
        forwarder: None,
        failed: Gauge::default(),
    };
    serve_dispatcher(listener, dispatcher);
    for (agent, is_told) in [("another", true), ("grpc-go/1.77.0", false)] {
        let endpoint = Channel::from_shared(address.clone()).unwrap();
        let channel = endpoint.user_agent(agent).unwrap().connect().await;
        let mut client = KvClient::new(channel.unwrap());
        let put = PutRequest {
            key: "k".into(),
            ..PutRequest::default()
        };
        let refused = client.put(put).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unavailable);
        let is_message = refused.message().contains("not on this node any more");
        assert_eq!(is_message, is_told, "{agent}: {refused}");
    }
}
