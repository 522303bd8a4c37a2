#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
//! Many leases of one client, and of one group.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use multiraft_proto::etcdserverpb::lease_client::LeaseClient;
use multiraft_proto::etcdserverpb::lease_server::LeaseServer;
use tokio::sync::{Barrier, Semaphore, mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::Code;

use super::keep_alive::{MAX_PROPOSALS, REQUESTS_PER_CHARGE, RenewalResult, seconds_left};
use super::*;
use crate::admission::Lane;
use crate::api::testing::connect;
use crate::groups::testing::{GROUPS, GroupOfOne, is_in_debt};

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
    let (responses, mut stream) = mpsc::channel(1);
    let renewing = keep_alive(requests, responses, Some, move |id| {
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
    let answered = timeout(PATIENCE, answered).await;
    assert_eq!(answered.unwrap(), ids);
}

/// A stream whose renewals end when the test says so.
struct Scripted {
    requests: mpsc::Sender<Result<LeaseKeepAliveRequest, Status>>,
    proposed: mpsc::UnboundedReceiver<(i64, oneshot::Sender<i64>)>,
    responses: mpsc::Receiver<RenewalResult>,
}

impl Scripted {
    fn start() -> Self {
        let (requests, asked) = mpsc::channel(1);
        let (proposing, proposed) = mpsc::unbounded_channel();
        let (answering, responses) = mpsc::channel(1);
        let renew = move |id| {
            let (end, ttl) = oneshot::channel();
            proposing.send((id, end)).unwrap();
            async move {
                Ok(LeaseKeepAliveResponse {
                    ttl: ttl.await.unwrap(),
                    ..renewed(id)
                })
            }
        };
        tokio::spawn(keep_alive(
            ReceiverStream::new(asked),
            answering,
            Some,
            renew,
        ));
        Self {
            requests,
            proposed,
            responses,
        }
    }

    async fn ask(&self, id: i64) {
        self.requests
            .send(Ok(LeaseKeepAliveRequest { id }))
            .await
            .unwrap();
    }

    /// The next renewal has to be of this lease. It ends with the time to live that is sent to it.
    async fn renewal(&mut self, id: i64) -> oneshot::Sender<i64> {
        let (proposed, end) = timeout(PATIENCE, self.proposed.recv())
            .await
            .unwrap()
            .unwrap();
        assert_eq!(proposed, id);
        end
    }

    async fn renewal_of_request(&mut self, id: i64) -> oneshot::Sender<i64> {
        self.ask(id).await;
        self.renewal(id).await
    }

    async fn ttl(&mut self) -> Result<i64, Status> {
        let answer = timeout(PATIENCE, self.responses.recv()).await.unwrap();
        answer.unwrap().map(|renewed| renewed.ttl)
    }
}

#[tokio::test]
async fn repeated_requests_share_a_renewal_that_waits_or_is_under_way() {
    const TIMES: usize = 100;
    for leases_ahead in [0, MAX_PROPOSALS] {
        let (mut stream, mut ahead) = (Scripted::start(), Vec::new());
        for id in (100..).take(leases_ahead) {
            ahead.push(stream.renewal_of_request(id).await);
        }
        for _ in 0..TIMES {
            stream.ask(7).await;
        }
        stream.ask(8).await; // all before it were read
        for end in ahead {
            end.send(0).unwrap();
            assert_eq!(stream.ttl().await.unwrap(), 0);
        }
        stream.renewal(7).await.send(600).unwrap();
        let _next = stream.renewal(8).await;
        for _ in 0..TIMES {
            assert!(stream.ttl().await.unwrap() > 0);
        }
    }
}

#[tokio::test]
async fn no_request_is_answered_by_a_renewal_that_had_ended_before_it() {
    let mut stream = Scripted::start();
    let slow = stream.renewal_of_request(1).await;
    stream.renewal_of_request(7).await.send(600).unwrap();
    stream.renewal_of_request(2).await.send(0).unwrap(); // the tasks before it have run
    stream.renewal_of_request(7).await.send(0).unwrap(); // it was revoked meanwhile
    slow.send(60).unwrap();
    assert!((1..=60).contains(&stream.ttl().await.unwrap()));
    assert!(stream.ttl().await.unwrap() > 0);
    assert_eq!(stream.ttl().await.unwrap(), 0);
    assert_eq!(stream.ttl().await.unwrap(), 0);
}

#[tokio::test]
async fn the_seconds_that_an_answer_has_waited_are_taken_off_its_time() {
    let mut stream = Scripted::start();
    let slow = stream.renewal_of_request(1).await;
    stream.renewal_of_request(2).await.send(600).unwrap();
    stream.renewal_of_request(3).await.send(1).unwrap();
    tokio::task::yield_now().await;
    tokio::time::sleep(Duration::from_millis(1200)).await;
    slow.send(60).unwrap();
    assert!((1..60).contains(&stream.ttl().await.unwrap()));
    assert!((1..600).contains(&stream.ttl().await.unwrap()));
    // The third has no time left. It is renewed again, and the stream goes on.
    stream.renewal(3).await.send(600).unwrap();
    assert!(stream.ttl().await.unwrap() > 1);
}

#[test]
fn a_response_is_never_rounded_up() {
    for (millis, want) in [
        (0, 10),
        (400, 10),
        (401, 9),
        (1400, 9),
        (1401, 8),
        (9401, 0),
    ] {
        assert_eq!(seconds_left(10, Duration::from_millis(millis)), want);
    }
}

#[tokio::test]
async fn a_refused_stream_is_told_why() {
    let mut stream = Scripted::start();
    let refusal = Status::resource_exhausted("too many requests");
    stream.requests.send(Err(refusal)).await.unwrap();
    assert_eq!(
        stream.ttl().await.unwrap_err().code(),
        Code::ResourceExhausted
    );
}

#[tokio::test]
async fn the_renewals_of_a_client_that_has_gone_are_dropped() {
    let mut stream = Scripted::start();
    let mut end = stream.renewal_of_request(1).await;
    stream.responses.close();
    timeout(PATIENCE, end.closed()).await.unwrap();
}

#[tokio::test]
async fn requests_are_read_only_as_fast_as_they_are_paid_for() {
    let rate = Arc::new(Semaphore::new(2));
    let pay = move || {
        let rate = Arc::clone(&rate);
        async move { rate.acquire().await.unwrap().forget() }
    };
    let requests = rate_limited(tokio_stream::iter(1..100 * REQUESTS_PER_CHARGE), pay);
    let (mut requests, mut read) = (pin!(requests), 0);
    while let Ok(Some(number)) = timeout(Duration::from_millis(200), requests.next()).await {
        read = number;
    }
    assert!(
        (REQUESTS_PER_CHARGE - 1..3 * REQUESTS_PER_CHARGE).contains(&read),
        "{read}"
    );
}

#[tokio::test]
async fn a_flood_of_requests_that_share_renewals_is_paid_for() {
    let backend = GroupOfOne::new();
    *backend.rate.lock().unwrap() = 2;
    let gate = Gate::new(Arc::clone(&backend));
    let service = LeaseService::new(gate.clone());
    service
        .lease_grant(Request::new(LeaseGrantRequest { id: 7, ttl: 60 }))
        .await
        .unwrap();
    *backend.hanging.lock().unwrap() = Some(GROUPS[0]);
    let mut client = LeaseClient::new(connect(LeaseServer::new(service), None).await);
    let flood = (0..100 * REQUESTS_PER_CHARGE).map(|_| LeaseKeepAliveRequest { id: 7 });
    let _answers = client
        .lease_keep_alive(tokio_stream::iter(flood))
        .await
        .unwrap();
    let charged = async {
        while !is_in_debt(&gate.tenant(GROUPS[0]), Lane::KeepAlives) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(PATIENCE, charged).await.unwrap();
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
