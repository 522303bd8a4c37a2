//! Many clients that wait for one lock.

use multiraft_proto::etcdserverpb::RangeRequest;
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::v3lockpb::LockRequest;
use multiraft_proto::v3lockpb::lock_client::LockClient;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::{to_group, wait};

/// All of them want the same lock, which somebody holds.
pub async fn wait_for_lock(channel: &Channel, group: u32) -> JoinSet<()> {
    const WAITING: usize = 600;
    let lock = |channel: Channel| async move {
        let request = LockRequest {
            name: "lock".into(),
            lease: 0,
        };
        LockClient::new(channel)
            .lock(to_group(group, request))
            .await
            .unwrap();
    };
    lock(channel.clone()).await;
    let waiting = (0..WAITING).map(|_| lock(channel.clone())).collect();
    let places = RangeRequest {
        key: "lock/".into(),
        range_end: "lock0".into(),
        count_only: true,
        ..RangeRequest::default()
    };
    wait::until("all clients wait", async || {
        let keys = count(channel, group, places.clone()).await;
        wait::require(keys > i64::try_from(WAITING).unwrap(), keys)
    })
    .await;
    waiting
}

pub async fn count(channel: &Channel, group: u32, request: RangeRequest) -> i64 {
    let mut client = KvClient::new(channel.clone());
    let answer = client.range(to_group(group, request)).await;
    answer.unwrap().into_inner().count
}
