//! Random watchers beside random writes, against the list of those writes.
#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft_kv::{Credentials, command};
use multiraft_proto::etcdserverpb::watch_client::WatchClient;
use multiraft_proto::etcdserverpb::watch_request::RequestUnion;
use multiraft_proto::etcdserverpb::{
    PutRequest, PutResponse, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest,
    WatchRequest,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;

use super::WatchService;
use crate::api::testing::connect;
use crate::groups::Gate;
use crate::groups::testing::{GROUPS, GroupOfOne};

const KEYS: i64 = 40;
const LAST_REVISION: i64 = 600;

/// The one key that changes at a revision.
fn key_at(revision: i64) -> u8 {
    u8::try_from(1 + (revision * revision / 7) % KEYS).unwrap()
}

async fn write(gate: Gate<GroupOfOne>, revisions: std::ops::RangeInclusive<i64>) {
    for revision in revisions {
        // The large values push the history out of memory, and end the chunks of a scan.
        let bytes = if revision % 5 == 0 { 40_000 } else { 1 };
        let put = PutRequest {
            key: vec![key_at(revision)].into(),
            value: vec![0; bytes].into(),
            ..PutRequest::default()
        };
        let put =
            gate.propose::<PutResponse>(GROUPS[0], &Credentials::None, command::Request::Put(put));
        assert_eq!(put.await.unwrap().header.unwrap().revision, revision);
        if revision % 50 == 0 {
            gate.backend().machine.flush().unwrap();
        }
        tokio::task::yield_now().await;
    }
}

/// Creates and cancels watchers and asks for progress, until a progress notification has the last revision.
async fn watch(channel: Channel, seed: u64) {
    let mut random = SmallRng::seed_from_u64(seed);
    let (requests, outgoing) = mpsc::unbounded_channel();
    let request = |union| {
        requests
            .send(WatchRequest {
                request_union: Some(union),
            })
            .unwrap();
    };
    let stream = WatchClient::new(channel)
        .watch(UnboundedReceiverStream::new(outgoing))
        .await;
    let mut stream = stream.unwrap().into_inner();
    // The keys of each watcher, and the first revision that it has not had; 0 until it is created.
    let mut watchers = BTreeMap::new();
    let (mut progress, mut delivered) = (0, 0);
    for id in 1.. {
        if id <= 30 {
            let (first, count) = (
                key_at(random.random_range(0..1000)),
                random.random_range(1..6),
            );
            let start_revision =
                random.random_range(0..3).min(1) * random.random_range(2..=LAST_REVISION / 2);
            watchers.insert(id, (first..first + count, start_revision));
            let range_end = if count == 1 {
                vec![]
            } else {
                vec![first + count]
            };
            request(RequestUnion::CreateRequest(WatchCreateRequest {
                key: vec![first].into(),
                range_end: range_end.into(),
                start_revision,
                watch_id: id,
                ..WatchCreateRequest::default()
            }));
            if id % 4 == 0 {
                request(RequestUnion::CancelRequest(WatchCancelRequest {
                    watch_id: random.random_range(1..=id),
                }));
            }
        } else if progress == LAST_REVISION {
            return;
        }
        request(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        loop {
            let response = stream.message().await.unwrap().unwrap();
            let revision = response.header.unwrap().revision;
            let Some((keys, next)) = watchers.get_mut(&response.watch_id) else {
                assert!(
                    response.watch_id == -1 && revision >= progress.max(delivered),
                    "seed {seed}: {response:?}"
                );
                for (id, (keys, next)) in &watchers {
                    let missed =
                        (*next..=revision).find(|revision| keys.contains(&key_at(*revision)));
                    assert_eq!(
                        missed, None,
                        "seed {seed}: progress at {revision} passes watcher {id}"
                    );
                }
                progress = revision;
                break;
            };
            if response.created && *next == 0 {
                *next = revision + 1;
            }
            for kv in response.events.iter().flat_map(|event| &event.kv) {
                let expected =
                    (*next..=LAST_REVISION).find(|revision| keys.contains(&key_at(*revision)));
                assert_eq!(Some(kv.mod_revision), expected, "seed {seed}");
                (*next, delivered) = (kv.mod_revision + 1, delivered.max(kv.mod_revision));
            }
            if response.canceled {
                watchers.remove(&response.watch_id);
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn each_watcher_gets_its_events_once_and_progress_passes_none() {
    let gate = Gate::new(GroupOfOne::new());
    write(gate.clone(), 2..=LAST_REVISION / 2).await;
    let channel = connect(WatchService::new(gate.clone()), None).await;
    let mut tasks = JoinSet::new();
    for seed in 0..8 {
        tasks.spawn(watch(channel.clone(), seed));
    }
    tasks.spawn(write(gate, LAST_REVISION / 2 + 1..=LAST_REVISION));
    tokio::time::timeout(Duration::from_secs(120), tasks.join_all())
        .await
        .unwrap();
}
