//! The tenants' clients. Some use a former name or certificate, a neighbour's name, or no token.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use multiraft_proto::etcdserverpb::{DefragmentRequest, PutRequest, RangeRequest, ResponseHeader};
use multiraft_proto::mvccpb::KeyValue;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::record::{Ask, Call, ClusterId, Reply, Selector, Value};
use super::{Campaign, NODES};
use crate::clients::serial;

/// The time after which a client gives up a call.
pub const DEADLINE: Duration = Duration::from_secs(10);
/// The size of every fourth value, which the store keeps in a value file.
pub const LONG_BYTES: usize = 1100;

/// What the clients of a tenant know.
#[derive(Clone)]
pub struct Tenant {
    pub name: String,
    pub group_id: u32,
    pub cluster_id: ClusterId,
    /// The group for which its certificate was issued.
    pub certificate: u32,
    /// A connection with that certificate to each node.
    pub channels: BTreeMap<u32, Channel>,
    /// The token of its root user, if it has authentication.
    pub token: Option<String>,
}

#[derive(Debug, Clone, Copy)]
pub enum By {
    Name,
    Certificate,
}

impl By {
    /// Even and odd turns differ.
    pub fn turn(turn: usize) -> Self {
        [Self::Name, Self::Certificate][turn % 2]
    }
}

/// One way to a tenant, through one node.
#[derive(Clone)]
pub struct Client {
    node: u32,
    pub channel: Channel,
    selector: Selector,
    name: Option<String>,
    token: Option<(ClusterId, String)>,
}

impl Client {
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let token = self.token.as_ref().map(|(_, token)| token);
        for (key, value) in [("multiraft-group", self.name.as_ref()), ("token", token)] {
            if let Some(value) = value {
                request
                    .metadata_mut()
                    .insert(key, value.parse().expect("names and tokens are ASCII"));
            }
        }
        request
    }

    /// A client whose calls are not recorded. Without a name or an id, its certificate selects the group.
    pub fn plain(channel: Channel, name: Option<String>) -> Self {
        Self {
            node: 0,
            channel,
            selector: Selector::Name(name.clone().unwrap_or_default()),
            name,
            token: None,
        }
    }

    pub fn with_token(self, token: String) -> Self {
        let token = Some((0, token));
        Self { token, ..self }
    }

    fn without_token(self) -> Self {
        Self {
            token: None,
            ..self
        }
    }

    pub async fn get(&self, range: RangeRequest) -> Result<Reply, Status> {
        let mut kv = KvClient::new(self.channel.clone());
        let response = kv.range(self.request(range)).await?.into_inner();
        Ok(reply(response.header, &response.kvs))
    }

    pub async fn defragment(&self) -> Result<(), Status> {
        let mut maintenance = MaintenanceClient::new(self.channel.clone());
        in_time(maintenance.defragment(self.request(DefragmentRequest {})))
            .await
            .map(drop)
    }

    pub async fn put(&self, key: u32, serial: usize) -> Result<Reply, Status> {
        let width = if serial.is_multiple_of(4) {
            LONG_BYTES
        } else {
            0
        };
        let put = PutRequest {
            key: key.to_string().into(),
            value: format!("{serial:<width$}").into(),
            prev_kv: true,
            ..PutRequest::default()
        };
        let mut kv = KvClient::new(self.channel.clone());
        let response = kv.put(self.request(put)).await?.into_inner();
        Ok(reply(response.header, response.prev_kv.as_slice()))
    }
}

/// A linearizable read of one key.
pub fn range(key: u32) -> RangeRequest {
    RangeRequest {
        key: key.to_string().into(),
        ..RangeRequest::default()
    }
}

pub fn reply(header: Option<ResponseHeader>, pairs: &[KeyValue]) -> Reply {
    let header = header.unwrap_or_default();
    let value = |pair: &KeyValue| Value {
        key: String::from_utf8_lossy(&pair.key).parse().unwrap_or(0),
        serial: serial(Some(pair)),
        revision: pair.mod_revision,
    };
    Reply {
        group: header.cluster_id,
        member: header.member_id,
        revision: header.revision,
        values: pairs.iter().map(value).collect(),
    }
}

/// Gives up a call at the deadline.
pub async fn in_time<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_| Status::deadline_exceeded("no answer");
    timeout(DEADLINE, call).await.map_err(late)?
}

impl Campaign {
    pub fn client(&self, tenant: &Tenant, node: u32, by: By) -> Client {
        let (channel, selector, name) = match by {
            By::Name => (
                &self.cluster.node(node).channel,
                Selector::Name(tenant.name.clone()),
                Some(tenant.name.clone()),
            ),
            By::Certificate => (
                &tenant.channels[&node],
                Selector::Certificate(tenant.certificate),
                None,
            ),
        };
        let token = tenant.token.clone().map(|it| (tenant.cluster_id, it));
        Client {
            node,
            channel: channel.clone(),
            selector,
            name,
            token,
        }
    }

    /// Records a call before it is sent, because its task may be aborted. Returns its position.
    pub fn begin(&self, client: &Client, ask: Ask) -> usize {
        let calls = &mut self.history.lock().calls;
        calls.push(Call {
            serial: calls.len() as u64 + 1,
            node: client.node,
            selector: client.selector.clone(),
            token_of: client.token.as_ref().map(|&(group, _)| group),
            ask,
            during: self.now()..self.now(),
            outcome: Err("abandoned".to_owned()),
        });
        calls.len() - 1
    }

    pub fn end(&self, position: usize, outcome: Result<&Reply, &Status>) {
        let call = &mut self.history.lock().calls[position];
        call.during.end = self.now();
        call.outcome = outcome
            .cloned()
            .map_err(|it| format!("{:?}: {}", it.code(), it.message()));
    }

    /// Makes and records a unary call.
    pub async fn ask(&self, client: &Client, ask: Ask) -> Result<Reply, Status> {
        let position = self.begin(client, ask);
        let outcome = match ask {
            Ask::Put(key) => in_time(client.put(key, position + 1)).await,
            Ask::Get(key) => in_time(client.get(range(key))).await,
            Ask::SerializableGet(key) => {
                in_time(client.get(RangeRequest {
                    serializable: true,
                    ..range(key)
                }))
                .await
            }
            Ask::Watch(_) => unreachable!("a watch is a stream"),
        };
        self.end(position, outcome.as_ref());
        outcome
    }

    /// Makes a call whose outcome matters only to the judge.
    async fn record(self: Arc<Self>, client: Client, ask: Ask) {
        if let Ask::Watch(from) = ask {
            drop(in_time(self.watch(&client, from, |_, _| true)).await);
        } else {
            drop(self.ask(&client, ask).await);
        }
    }

    /// Sends random calls to a node for ever. A call does not wait for the one before it.
    pub async fn work(self: Arc<Self>, node: u32) {
        let mut rng = SmallRng::seed_from_u64(self.cluster.plan.seed ^ u64::from(node) << 32);
        let interval = Duration::from_secs(1) * *NODES.end() / self.options.rate;
        let mut calls = JoinSet::new();
        loop {
            let key = rng.random_range(NODES);
            let ask = match rng.random_range(0..20) {
                0..6 => Ask::Put(key),
                6..12 => Ask::Get(key),
                12..19 => Ask::SerializableGet(key),
                _ => Ask::Watch(0),
            };
            calls.spawn(Arc::clone(&self).record(self.draw_client(node, &mut rng), ask));
            sleep(interval.mul_f64(rng.random_range(0.0..2.0))).await;
            while calls.try_join_next().is_some() {}
        }
    }

    fn draw_client(&self, node: u32, rng: &mut SmallRng) -> Client {
        let (slot, by) = (
            rng.random_range(self.slots()),
            By::turn(rng.random_range(0..2)),
        );
        let tenant = self.tenant(slot);
        match rng.random_range(0..10) {
            0 => self.client(self.former.lock().get(&slot).unwrap_or(&tenant), node, by),
            1 => Client {
                name: Some(self.tenant(rng.random_range(self.slots())).name),
                ..self.client(&tenant, node, By::Certificate)
            },
            2 | 3 => self.client(&tenant, node, by).without_token(),
            _ => self.client(&tenant, node, by),
        }
    }

    /// Sends a node the calls that a stale node would answer wrongly.
    pub fn visit(self: &Arc<Self>, node: u32, calls: &mut JoinSet<()>) {
        let mut send = |client: Client, asks: &[Ask]| {
            for &ask in asks {
                calls.spawn(Arc::clone(self).record(client.clone(), ask));
            }
        };
        for former in self.former.lock().values() {
            for by in [By::Name, By::Certificate] {
                send(
                    self.client(former, node, by),
                    &[Ask::Get(node), Ask::Put(node)],
                );
            }
        }
        for (slot, tenant) in self.tenants.lock().iter().enumerate() {
            let client = self.client(tenant, node, By::turn(slot));
            if tenant.token.is_some() {
                send(
                    client.clone().without_token(),
                    &[Ask::SerializableGet(node), Ask::Watch(0)],
                );
            }
            send(client, &[Ask::SerializableGet(node)]);
        }
    }
}
