//! Streams end when their group is renamed, replaced or deleted.

use multiraft_proto::etcdserverpb::lease_client::LeaseClient;
use multiraft_proto::etcdserverpb::watch_client::WatchClient;
use multiraft_proto::etcdserverpb::watch_request::RequestUnion;
use multiraft_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use multiraft_proto::v3electionpb::election_client::ElectionClient;
use multiraft_proto::v3electionpb::{CampaignRequest, LeaderRequest, LeaderResponse};
use multiraft_proto::v3lockpb::LockRequest;
use multiraft_proto::v3lockpb::lock_client::LockClient;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::{Status, Streaming};

use super::*;
use crate::support::PATIENCE;
use crate::support::wait;

/// One open call of each kind that waits.
struct Streams {
    watch: Streaming<WatchResponse>,
    renewals: Streaming<LeaseKeepAliveResponse>,
    leaders: Streaming<LeaderResponse>,
    waiters: JoinSet<Status>,
}

async fn watch(channel: Channel) -> Streaming<WatchResponse> {
    let create = WatchCreateRequest {
        key: "k".into(),
        ..WatchCreateRequest::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let requests = tokio_stream::once(WatchRequest { request_union });
    let watch = WatchClient::new(channel).watch(requests).await;
    let mut watch = watch.unwrap().into_inner();
    assert!(watch.message().await.unwrap().unwrap().created);
    watch
}

impl Streams {
    async fn open(channel: Channel) -> Self {
        wait::until("the node learns the name", async || {
            keys(channel.clone()).await
        })
        .await;
        let mut leases = LeaseClient::new(channel.clone());
        for id in [1, 2] {
            let grant = LeaseGrantRequest { id, ttl: 600 };
            leases.lease_grant(grant).await.unwrap();
        }
        let requests = tokio_stream::once(LeaseKeepAliveRequest { id: 1 });
        let renewals = leases.lease_keep_alive(requests.chain(tokio_stream::pending()));
        let mut renewals = renewals.await.unwrap().into_inner();
        assert!(renewals.message().await.unwrap().unwrap().ttl > 0);

        let campaign = |lease| CampaignRequest {
            name: "election".into(),
            lease,
            value: "v".into(),
        };
        let lock = |lease| LockRequest {
            name: "lock".into(),
            lease,
        };
        let mut elections = ElectionClient::new(channel.clone());
        let mut locks = LockClient::new(channel.clone());
        elections.campaign(campaign(1)).await.unwrap();
        locks.lock(lock(1)).await.unwrap();
        let name = "election".into();
        let leaders = elections.observe(LeaderRequest { name }).await;
        let mut leaders = leaders.unwrap().into_inner();
        leaders.message().await.unwrap().unwrap();
        let mut waiters = JoinSet::new();
        waiters.spawn(async move { elections.campaign(campaign(2)).await.unwrap_err() });
        waiters.spawn(async move { locks.lock(lock(2)).await.unwrap_err() });
        wait::until("both wait in line", async || {
            let count = keys(channel.clone()).await.unwrap();
            wait::require(count >= 4, count)
        })
        .await;
        Self {
            watch: watch(channel).await,
            renewals,
            leaders,
            waiters,
        }
    }

    /// etcd's clients list again after a compacted watch, and open a new stream after UNAVAILABLE.
    async fn have_ended(mut self) {
        let ending = async {
            let last = self.watch.message().await.unwrap().unwrap();
            assert!(last.canceled && last.compact_revision == 1, "{last:?}");
            assert!(last.cancel_reason.contains("deleted"), "{last:?}");
            let mut ends = self.waiters.join_all().await;
            ends.push(self.watch.message().await.unwrap_err());
            ends.push(self.renewals.message().await.unwrap_err());
            ends.push(self.leaders.message().await.unwrap_err());
            ends
        };
        for status in timeout(PATIENCE, ending).await.unwrap() {
            assert_eq!(status.code(), Code::Unavailable, "{status}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_end_when_their_name_leads_to_another_group_or_to_none() {
    let cluster = Cluster::start(2);
    let [a, b] = &cluster.nodes[..] else {
        unreachable!()
    };
    for group in ["7", "8", "9"] {
        done(&[a, b], &["group", "create", group]);
    }
    done(&[a], &["group", "rename", "7", "orders"]);
    let by_name = Streams::open(under("orders.localhost", a).await).await;
    let mut by_id = watch(under("g7.localhost", a).await).await;
    done(&[a], &["group", "rename", "orders", "old"]);
    done(&[a], &["group", "rename", "8", "orders"]);
    done(&[a], &["kv", "put", "--group", "7", "k", "v"]);
    by_name.have_ended().await;
    assert_eq!(by_id.message().await.unwrap().unwrap().events.len(), 1);

    // Node 2 is removed first, as if the group moved.
    done(&[a], &["group", "rename", "9", "bills"]);
    let at_removed = Streams::open(under("bills.localhost", b).await).await;
    done(&[a], &["group", "delete", "bills", "--confirm", "bills"]);
    at_removed.have_ended().await;

    let at_last = Streams::open(under("g8.localhost", a).await).await;
    done(&[a], &["group", "delete", "8", "--confirm", "8"]);
    at_last.have_ended().await;
}
