#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
//! Many leases of one client, and of one group.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Barrier, mpsc};
use tonic::Code;

use super::keep_alive::{REPEAT_TIME, SHARED_REQUESTS};
use super::*;
use crate::etcd::group_of_one::GroupOfOne;

/// Long beyond anything that works.
const PATIENCE: Duration = Duration::from_secs(60);

fn renewed(id: i64) -> LeaseKeepAliveResponse {
    LeaseKeepAliveResponse {
        id,
        ttl: 60,
        header: None,
    }
}

#[tokio::test]
async fn renewals_are_under_way_together_and_answered_in_order() {
    const LEASES: i64 = 10;
    let ids: Vec<i64> = (1..=LEASES).collect();
    let requests = ids.iter().map(|&id| Ok(LeaseKeepAliveRequest { id }));
    let requests = tokio_stream::iter(requests.collect::<Vec<_>>());
    let together = Arc::new(Barrier::new(ids.len()));
    let (answers, mut stream) = mpsc::channel(1);
    let renewing = keep_alive(requests, answers, Some, move |id| {
        let together = Arc::clone(&together);
        async move {
            together.wait().await; // for ever, if one waits for the other
            Ok(renewed(id))
        }
    });
    tokio::spawn(renewing);
    let answered = async {
        let mut answered = Vec::new();
        while let Some(answer) = stream.recv().await {
            answered.push(answer.unwrap().id);
        }
        answered
    };
    let answered = tokio::time::timeout(PATIENCE, answered).await;
    assert_eq!(answered.unwrap(), ids);
}

#[tokio::test]
async fn a_lease_that_is_asked_for_again_and_again_is_renewed_far_less_often() {
    const TIMES: usize = 100;
    let (asking, asked) = mpsc::channel(TIMES);
    for _ in 0..TIMES {
        let request = LeaseKeepAliveRequest { id: 7 };
        asking.send(Ok(request)).await.unwrap();
    }
    drop(asking);
    let times = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&times);
    let (answers, mut stream) = mpsc::channel(1);
    let renewing = keep_alive(ReceiverStream::new(asked), answers, Some, move |id| {
        counted.fetch_add(1, Ordering::Relaxed);
        async move {
            tokio::task::yield_now().await;
            Ok(renewed(id))
        }
    });
    tokio::spawn(renewing);
    for _ in 0..TIMES {
        assert_eq!(stream.recv().await.unwrap().unwrap().id, 7);
    }
    assert!(stream.recv().await.is_none());
    assert!(times.load(Ordering::Relaxed) < TIMES / 2, "{times:?}");
}

#[tokio::test]
async fn a_lease_is_not_gone_because_its_node_leaves_the_group() {
    for ask_for_all in [false, true] {
        let backend = GroupOfOne::new();
        let service = LeaseService::new(Gate::new(Arc::clone(&backend)));
        let grant = LeaseGrantRequest { id: 7, ttl: 60 };
        service.lease_grant(Request::new(grant)).await.unwrap();
        *backend.leaves.lock().unwrap() = true; // right after the read is confirmed
        let status = if ask_for_all {
            let request = Request::new(LeaseLeasesRequest {});
            service.lease_leases(request).await.unwrap_err()
        } else {
            let request = Request::new(LeaseTimeToLiveRequest { id: 7, keys: false });
            service.lease_time_to_live(request).await.unwrap_err()
        };
        assert_eq!(status.code(), Code::Unavailable, "{status}");
    }
}

#[tokio::test]
async fn a_flood_of_one_lease_does_not_share_one_renewal() {
    const TIMES: usize = 100 * SHARED_REQUESTS;
    let requests = (0..TIMES).map(|_| Ok(LeaseKeepAliveRequest { id: 7 }));
    let (renewals, begin) = (AtomicUsize::new(0), std::time::Instant::now());
    let (answers, stream) = mpsc::channel(TIMES);
    let renew = |id| {
        renewals.fetch_add(1, Ordering::Relaxed);
        async move {
            tokio::time::sleep(Duration::from_millis(2)).await;
            Ok(renewed(id))
        }
    };
    keep_alive(tokio_stream::iter(requests), answers, Some, renew).await;
    assert_eq!(stream.len(), TIMES);
    let allowed = begin.elapsed().as_millis() / REPEAT_TIME.as_millis();
    let shared = renewals.into_inner() * SHARED_REQUESTS;
    assert!(shared as u128 + allowed >= TIMES as u128, "{shared}");
}
