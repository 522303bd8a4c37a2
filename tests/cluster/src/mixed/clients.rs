//! Clients that ask for transactions and ranges, and owners of leases.

use std::time::Duration;

use multiraft_kv::Response;
use multiraft_kv::command::Request;
use multiraft_kv::model::Keys;
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::lease_client::LeaseClient;
use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, TxnRequest,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::transport::Channel;

use super::draw::{Draw, LEASED, op, put};
use super::record::{Answer, Ask, Asked};
use super::{Group, LONGEST_LEASE};
use crate::Cluster;
use crate::call::{AFTER_REFUSAL, Failure, attempt, draw_deadline, to_group};

/// Between two operations of a client.
const PAUSE_MS: std::ops::Range<u64> = 10..90;
/// Between two renewals of a lease.
const RENEWAL_MS: std::ops::Range<u64> = 300..900;
/// How long a lease is kept alive.
const KEPT_MS: std::ops::Range<u64> = 500..8_000;
/// How far behind the newest known history a compaction stays at most.
const KEPT_REVISIONS: i64 = 100;

impl Group {
    /// Transactions and ranges, until the history is over.
    pub async fn work(&self, client: u32, cluster: &Cluster) {
        let mut rng = self.dice(client, cluster);
        let mut known = Keys::new();
        while !self.is_over() {
            let newest = self.newest();
            let mut draw = Draw {
                rng: &mut rng,
                known: &known,
                newest,
            };
            let ask = match draw.rng.random_range(0..200) {
                0 => {
                    let kept = draw.rng.random_range(0..KEPT_REVISIONS);
                    let revision = (self.covered() - 1 - kept).max(1);
                    let physical = false;
                    Ask::Change(Request::Compact(CompactionRequest { revision, physical }))
                }
                1..80 => {
                    let mut range = draw.range();
                    range.serializable = draw.rng.random_ratio(1, 3);
                    Ask::Range(range)
                }
                _ => Ask::Change(Request::Txn(draw.txn(self.next_serial()))),
            };
            let answer = self.ask_any(cluster, client, ask, &mut rng).await;
            if let Answer::Range(answer) = &answer {
                known.extend(answer.kvs.iter().map(|kv| (kv.key.clone(), kv.clone())));
            }
            if let Answer::Refused(_) = answer {
                sleep(AFTER_REFUSAL).await;
            }
            sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
        }
    }

    /// One lease after the other: each is granted, gets some keys, is kept alive or not, is revoked or left to its end.
    pub async fn own_leases(&self, client: u32, cluster: &Cluster) {
        let mut rng = self.dice(client, cluster);
        while !self.is_over() {
            let id = i64::try_from(self.next_serial()).expect("few are drawn");
            let ttl = rng.random_range(2..=LONGEST_LEASE);
            let grant = Request::LeaseGrant(LeaseGrantRequest { ttl, id });
            let granted = self.ask_any(cluster, client, Ask::Change(grant), &mut rng);
            if !matches!(granted.await, Answer::Change(_)) {
                sleep(AFTER_REFUSAL).await;
                continue;
            }
            let attach = self.attach(id, &mut rng);
            self.ask_any(cluster, client, attach, &mut rng).await;
            if rng.random_ratio(2, 3) {
                self.keep_alive(cluster, client, id, &mut rng).await;
            }
            if rng.random_ratio(1, 3) {
                let revoke = Request::LeaseRevoke(LeaseRevokeRequest { id });
                self.ask_any(cluster, client, Ask::Change(revoke), &mut rng)
                    .await;
            } else {
                // Half of them end before the next one takes their keys.
                let longest = 2 * 1_000 * ttl.unsigned_abs();
                let silence = rng.random_range(0..2 * longest).min(longest);
                self.rest(Duration::from_millis(silence)).await;
            }
        }
    }

    /// A put, or several at once.
    fn attach(&self, lease: i64, rng: &mut SmallRng) -> Ask {
        let serial = self.next_serial();
        let first = rng.random_range(LEASED);
        if rng.random_ratio(1, 4) {
            return Ask::Change(Request::Put(put(first, serial, lease)));
        }
        let puts =
            (first..=*LEASED.end()).map(|number| op(Op::RequestPut(put(number, serial, lease))));
        Ask::Change(Request::Txn(TxnRequest {
            success: puts.collect(),
            ..TxnRequest::default()
        }))
    }

    async fn keep_alive(&self, cluster: &Cluster, client: u32, id: i64, rng: &mut SmallRng) {
        let kept = Duration::from_millis(rng.random_range(KEPT_MS));
        let began = Instant::now();
        while began.elapsed() < kept && !self.is_over() {
            sleep(Duration::from_millis(rng.random_range(RENEWAL_MS))).await;
            let renew = Request::LeaseRenew(LeaseKeepAliveRequest { id });
            let renewed = self.ask_any(cluster, client, Ask::Change(renew), rng).await;
            if matches!(renewed, Answer::Change(Response::LeaseRenew(answer)) if answer.ttl == 0) {
                return; // it was silent for too long
            }
        }
    }

    fn dice(&self, client: u32, cluster: &Cluster) -> SmallRng {
        let who = u64::from(self.id) << 16 | u64::from(client);
        SmallRng::seed_from_u64(cluster.plan.seed ^ who << 32)
    }

    /// Asks some node, witnesses among them.
    async fn ask_any(
        &self,
        cluster: &Cluster,
        client: u32,
        ask: Ask,
        rng: &mut SmallRng,
    ) -> Answer {
        let node = rng.random_range(cluster.plan.nodes());
        let deadline = draw_deadline(rng);
        self.ask(cluster, (client, node), ask, deadline).await
    }

    /// Asks a node, and writes down what it answered.
    pub async fn ask(
        &self,
        cluster: &Cluster,
        (client, node): (u32, u32),
        ask: Ask,
        deadline: Duration,
    ) -> Answer {
        let channel = cluster.node(node).channel.clone();
        let start = self.began.elapsed();
        let asking = send(channel, self.id, &ask, deadline);
        let mut answer = match attempt(deadline, asking).await {
            Ok(answer) => answer,
            Err(Failure::Refused(why)) => Answer::Refused(why),
            Err(Failure::Unknown(why)) => Answer::Unknown(why),
        };
        let revision = answer.take_revision();
        self.note_revision(revision);
        self.write_down(Asked {
            client,
            node,
            ask,
            answer: answer.clone(),
            revision,
            start,
            end: self.began.elapsed(),
        });
        answer
    }
}

async fn send(
    channel: Channel,
    group: u32,
    ask: &Ask,
    deadline: Duration,
) -> Result<Answer, Status> {
    let (mut kv, mut leases) = (KvClient::new(channel.clone()), LeaseClient::new(channel));
    let request = match ask {
        Ask::Range(range) => {
            let answer = kv.range(to_group(group, deadline, range.clone())).await?;
            return Ok(Answer::Range(answer.into_inner()));
        }
        Ask::Change(request) => request.clone(),
    };
    let response = match request {
        Request::Put(request) => {
            let answer = kv.put(to_group(group, deadline, request)).await?;
            Response::Put(answer.into_inner())
        }
        Request::Txn(request) => {
            let answer = kv.txn(to_group(group, deadline, request)).await?;
            Response::Txn(answer.into_inner())
        }
        Request::Compact(request) => {
            let answer = kv.compact(to_group(group, deadline, request)).await?;
            Response::Compact(answer.into_inner())
        }
        Request::LeaseGrant(request) => {
            let answer = leases.lease_grant(to_group(group, deadline, request));
            Response::LeaseGrant(answer.await?.into_inner())
        }
        Request::LeaseRevoke(request) => {
            let answer = leases.lease_revoke(to_group(group, deadline, request));
            Response::LeaseRevoke(answer.await?.into_inner())
        }
        Request::LeaseRenew(request) => {
            let once = tokio_stream::once(request);
            let answers = leases.lease_keep_alive(to_group(group, deadline, once));
            let answer = answers.await?.into_inner().message().await?;
            let silent = || Status::unknown("the stream has ended without an answer");
            Response::LeaseRenew(answer.ok_or_else(silent)?)
        }
        Request::DeleteRange(_)
        | Request::LeaseExpire(_)
        | Request::Name(_)
        | Request::Auth(_)
        | Request::Check(_)
        | Request::Alarm(_)
        | Request::AutoCompact(_) => {
            unreachable!("these clients ask for no such thing")
        }
    };
    Ok(Answer::Change(response))
}
