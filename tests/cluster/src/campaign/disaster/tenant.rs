//! A tenant with one writer, so that its state at each moment is known.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft_proto::authpb::UserAddOptions;
use multiraft_proto::etcdserverpb::auth_client::AuthClient;
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::lease_client::LeaseClient;
use multiraft_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleListRequest, AuthStatusRequest, AuthUserAddRequest,
    AuthUserDeleteRequest, AuthUserListRequest, DeleteRangeRequest, LeaseGrantRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest,
};
use multiraft_server_backup::time::Time;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use tokio::time::sleep;
use tonic::Status;

use super::super::clients::{Client, in_time};
use super::super::operations::{enable_authentication, log_in};
use crate::call::all_keys;

/// The TTL of each lease. None expires within a history.
pub const TTL: i64 = 3600;
/// The revision of a group before its first write.
pub const EMPTY_REVISION: i64 = 1;
/// The key that has the tenant's name. It is written first.
pub const OWNER: &str = "owner";
/// The lease of that key.
pub const OWNERS_LEASE: i64 = 1;
pub const QUOTA_BYTES: usize = 1 << 20;
const BALLAST_BYTES: usize = 100_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It puts and deletes keys, and grants and revokes leases.
    Busy,
    /// It has authentication, and changes its users and roles between its puts.
    Protected,
    /// It has filled its quota, and is idle.
    Full,
}

/// What a client can see of a tenant.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    /// The checksum of each value, and its lease.
    pub keys: BTreeMap<String, (u32, i64)>,
    pub access: Access,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Access {
    pub is_enabled: bool,
    pub users: BTreeSet<String>,
    pub roles: BTreeSet<String>,
}

#[derive(Debug, Clone, Default)]
pub struct Version {
    pub revision: i64,
    pub state: State,
    pub begun: Time,
    /// `None`: the change may have been lost.
    pub acknowledged: Option<Time>,
}

pub struct Tenant {
    pub name: String,
    pub kind: Kind,
    pub past: Mutex<Vec<Version>>,
}

impl Tenant {
    pub fn new(name: &str, kind: Kind) -> Self {
        let first = Version {
            revision: EMPTY_REVISION,
            acknowledged: Some(Time::default()),
            ..Version::default()
        };
        Self {
            name: name.to_owned(),
            kind,
            past: vec![first].into(),
        }
    }

    pub fn newest(&self) -> Version {
        self.past.lock().last().cloned().unwrap_or_default()
    }

    /// Notes a change before its call, because the cluster may be lost before the response.
    async fn change<T>(
        &self,
        edit: impl FnOnce(&mut State),
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<(), Status> {
        let Version {
            revision, state, ..
        } = self.newest();
        let mut next = state.clone();
        edit(&mut next);
        self.past.lock().push(Version {
            revision: revision + i64::from(next.keys != state.keys),
            state: next,
            begun: Time::now(),
            acknowledged: None,
        });
        let outcome = in_time(call).await;
        let mut past = self.past.lock();
        match &outcome {
            Ok(_) => past.last_mut().expect("it was noted").acknowledged = Some(Time::now()),
            Err(status) if is_full(status) => drop(past.pop()),
            Err(_) => {}
        }
        outcome.map(drop)
    }

    async fn put(
        &self,
        client: &Client,
        key: &str,
        value: Vec<u8>,
        lease: i64,
    ) -> Result<(), Status> {
        let entry = (crc32fast::hash(&value), lease);
        let request = client.request(PutRequest {
            key: key.to_owned().into(),
            value: value.into(),
            lease,
            ..PutRequest::default()
        });
        let mut kv = KvClient::new(client.channel.clone());
        let edit = |state: &mut State| _ = state.keys.insert(key.to_owned(), entry);
        self.change(edit, kv.put(request)).await
    }

    /// Gives the new group its first state. `ballast` values make its copies slow.
    pub async fn fill(
        &self,
        client: &Client,
        ballast: usize,
        rng: &mut SmallRng,
    ) -> Result<(), Status> {
        grant(client, OWNERS_LEASE).await?;
        let name = self.name.clone().into_bytes();
        self.put(client, OWNER, name, OWNERS_LEASE).await?;
        let count = match self.kind {
            Kind::Full => 2 * QUOTA_BYTES / BALLAST_BYTES,
            Kind::Busy | Kind::Protected => ballast,
        };
        for key in 0..count {
            let mut value = vec![0; BALLAST_BYTES];
            rng.fill(&mut value[..]);
            match self.put(client, &format!("ballast/{key}"), value, 0).await {
                Err(status) if is_full(&status) => return Ok(()),
                put => put?,
            }
        }
        if self.kind == Kind::Protected {
            let root = || BTreeSet::from(["root".to_owned()]);
            let edit = |state: &mut State| {
                state.access = Access {
                    is_enabled: true,
                    users: root(),
                    roles: root(),
                };
            };
            self.change(edit, enable_authentication(client)).await?;
        }
        match self.kind {
            Kind::Full => Err(Status::unknown("the quota does not hold")),
            Kind::Busy | Kind::Protected => Ok(()),
        }
    }

    /// Changes the tenant until a call fails.
    pub async fn write(&self, client: Client, mut rng: SmallRng) -> Result<(), Status> {
        let client = &self.open(client).await?;
        for serial in OWNERS_LEASE + 1.. {
            let (key, value) = (rng.random_range(0..6).to_string(), serial.to_string());
            let (state, mut pause) = (self.newest().state, rng.random_range(20..200));
            let held = state.keys.iter().filter(|it| it.1.1 > OWNERS_LEASE);
            let held = held.map(|it| it.1.1).choose(&mut rng);
            match (self.kind, rng.random_range(0..6), held) {
                (Kind::Full, ..) => break,
                (Kind::Protected, ..) => {
                    // An upload lies between most two changes.
                    pause *= 14;
                    if serial % 2 == 0 {
                        self.put(client, &key, value.into(), 0).await?;
                    } else {
                        self.change_access(client, &state.access, serial).await?;
                    }
                }
                (Kind::Busy, 0, _) => {
                    grant(client, serial).await?;
                    self.put(client, &key, value.into(), serial).await?;
                }
                (Kind::Busy, 1, Some(id)) => {
                    let mut leases = LeaseClient::new(client.channel.clone());
                    let revoke = leases.lease_revoke(client.request(LeaseRevokeRequest { id }));
                    let edit = |state: &mut State| state.keys.retain(|_, it| it.1 != id);
                    self.change(edit, revoke).await?;
                }
                (Kind::Busy, 2, _) => {
                    let request = client.request(DeleteRangeRequest {
                        key: key.clone().into(),
                        ..DeleteRangeRequest::default()
                    });
                    let mut kv = KvClient::new(client.channel.clone());
                    let edit = |state: &mut State| _ = state.keys.remove(&key);
                    self.change(edit, kv.delete_range(request)).await?;
                }
                (Kind::Busy, ..) => self.put(client, &key, value.into(), 0).await?,
            }
            sleep(Duration::from_millis(pause)).await;
        }
        Ok(())
    }

    async fn change_access(
        &self,
        client: &Client,
        access: &Access,
        serial: i64,
    ) -> Result<(), Status> {
        let (mut auth, name) = (
            AuthClient::new(client.channel.clone()),
            format!("n{serial}"),
        );
        match access.users.iter().find(|user| *user != "root").cloned() {
            Some(_) if serial % 3 == 0 => {
                let request = client.request(AuthRoleAddRequest { name: name.clone() });
                let edit = |state: &mut State| _ = state.access.roles.insert(name);
                self.change(edit, auth.role_add(request)).await
            }
            Some(name) => {
                let request = client.request(AuthUserDeleteRequest { name: name.clone() });
                let edit = |state: &mut State| _ = state.access.users.remove(&name);
                self.change(edit, auth.user_delete(request)).await
            }
            None => {
                let request = client.request(AuthUserAddRequest {
                    name: name.clone(),
                    options: Some(UserAddOptions { no_password: true }),
                    ..AuthUserAddRequest::default()
                });
                let edit = |state: &mut State| _ = state.access.users.insert(name);
                self.change(edit, auth.user_add(request)).await
            }
        }
    }

    /// A client with the rights of root.
    async fn open(&self, client: Client) -> Result<Client, Status> {
        if self.kind != Kind::Protected {
            return Ok(client);
        }
        match in_time(log_in(&client)).await {
            Ok(token) => Ok(client.with_token(token)),
            // The judge of the point decides whether it is that old.
            Err(status) if status.message().contains("authentication is not enabled") => Ok(client),
            Err(status) => Err(status),
        }
    }

    /// Reads the state of a group that was restored from this tenant. Each lease of a key must exist.
    pub async fn read(&self, client: Client) -> Result<State, Status> {
        let client = &self.open(client).await?;
        let all = client.request(all_keys());
        let mut state = State::default();
        for pair in KvClient::new(client.channel.clone())
            .range(all)
            .await?
            .into_inner()
            .kvs
        {
            let is_held = pair.lease != 0 && remaining(client, pair.lease).await? > 0;
            let entry = (
                crc32fast::hash(&pair.value),
                if is_held { pair.lease } else { 0 },
            );
            state
                .keys
                .insert(pair.key.escape_ascii().to_string(), entry);
        }
        let mut auth = AuthClient::new(client.channel.clone());
        let status = auth
            .auth_status(client.request(AuthStatusRequest {}))
            .await?;
        let users = auth
            .user_list(client.request(AuthUserListRequest {}))
            .await?;
        let roles = auth
            .role_list(client.request(AuthRoleListRequest {}))
            .await?;
        state.access = Access {
            is_enabled: status.into_inner().enabled,
            users: users.into_inner().users.into_iter().collect(),
            roles: roles.into_inner().roles.into_iter().collect(),
        };
        Ok(state)
    }
}

fn is_full(status: &Status) -> bool {
    status.message().contains("database space exceeded")
}

async fn grant(client: &Client, id: i64) -> Result<(), Status> {
    let request = client.request(LeaseGrantRequest { ttl: TTL, id });
    let mut leases = LeaseClient::new(client.channel.clone());
    in_time(leases.lease_grant(request)).await.map(drop)
}

/// The seconds that a lease has left.
pub async fn remaining(client: &Client, id: i64) -> Result<i64, Status> {
    let request = client.request(LeaseTimeToLiveRequest { id, keys: false });
    let mut leases = LeaseClient::new(client.channel.clone());
    Ok(in_time(leases.lease_time_to_live(request))
        .await?
        .get_ref()
        .ttl)
}
