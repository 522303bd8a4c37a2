//! The operator's changes of tenants. Each step is repeated until it is known to have happened.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::ValueEnum;
use multiraft_proto::cluster::{
    CreateGroupsRequest, DeleteGroupRequest, GroupRecord, ListGroupsRequest, UpdateGroupRequest,
};
use multiraft_proto::etcdserverpb::auth_client::AuthClient;
use multiraft_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    AuthenticateRequest,
};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use tokio::time::sleep;
use tonic::{Code, Status};

use super::clients::{By, Client, Tenant, range};
use super::record::{Backup, Binding, Group, Reply, Selector};
use super::{Campaign, NODES, RETRY, name_of};
use crate::Problem;
use crate::directory::{Directory, persist, require};

/// The user, its role and its password.
const ROOT: &str = "root";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Operation {
    /// A tenant is deleted, and a new one gets its name.
    Recreate,
    /// A tenant gets the name that the last rename freed.
    Rename,
    /// A group moves to three drawn nodes.
    Move,
    /// A group is exported, and replaced by its backup.
    Restore,
    /// A tenant enables etcd's authentication.
    Protect,
}

/// The operator at one node.
struct Operator<'a> {
    campaign: &'a Campaign,
    node: u32,
}

impl Campaign {
    pub async fn create_tenants(&self) -> Result<(), Problem> {
        let operator = Operator {
            campaign: self,
            node: 1,
        };
        for slot in self.slots() {
            let mut tenant = operator.create(format!("tenant-{slot}")).await?;
            if slot % 3 == 2 {
                operator.protect(&mut tenant).await?;
            }
            self.tenants.lock().push(tenant);
        }
        Ok(())
    }

    /// Returns the id of the group, which may exist already.
    pub async fn create_group(&self, name: &str, node: u32) -> Result<u32, Status> {
        let request = CreateGroupsRequest {
            names: vec![name.to_owned()],
            ..CreateGroupsRequest::default()
        };
        let mut directory = Directory::new(self.cluster.node(node).channel.clone());
        let record = directory
            .create_groups(request)
            .await?
            .into_inner()
            .groups
            .pop();
        Ok(record.ok_or_else(|| Status::unknown("no record"))?.group_id)
    }

    /// Changes the tenant of a slot, through a node.
    pub async fn operate(
        &self,
        operation: Operation,
        slot: usize,
        node: u32,
        rng: &mut SmallRng,
    ) -> Result<(), Problem> {
        let operator = Operator {
            campaign: self,
            node,
        };
        let (mut tenant, kind) = (self.tenant(slot), name_of(&operation));
        let what = format!(
            "{kind} {} (group {}) through node {node}",
            tenant.name, tenant.group_id
        );
        self.cluster.note(&what);
        self.history.lock().operating_since = Some(self.now());
        self.former.lock().insert(slot, tenant.clone());
        let done = match operation {
            Operation::Recreate => operator.recreate(&mut tenant, rng).await,
            Operation::Rename => operator.rename(&mut tenant).await,
            Operation::Move => operator.relocate(&tenant, rng).await,
            Operation::Restore => operator.restore(&mut tenant).await,
            Operation::Protect => operator.protect(&mut tenant).await,
        };
        done.map_err(|Problem(text)| Problem(format!("{what}: {text}")))?;
        self.cluster.note(format!(
            "{what}: done, now {} (group {})",
            tenant.name, tenant.group_id
        ));
        self.tenants.lock()[slot] = tenant;
        self.history.lock().operating_since = None;
        self.report.lock().count(&kind, 1);
        Ok(())
    }
}

impl Operator<'_> {
    fn directory(&self) -> Directory {
        Directory::new(self.campaign.cluster.node(self.node).channel.clone())
    }

    /// A client that selects the group by its id. Its calls are not recorded.
    fn client(&self, tenant: &Tenant) -> Client {
        let by_id = Tenant {
            name: tenant.group_id.to_string(),
            ..tenant.clone()
        };
        self.campaign.client(&by_id, self.node, By::Name)
    }

    async fn step<T, F: Future<Output = Result<T, Status>>>(
        &self,
        what: &str,
        attempt: impl Fn() -> F,
    ) -> Result<T, Problem> {
        let note = |status: &Status| {
            self.campaign
                .cluster
                .note(format!("    {what}: {}", status.message()));
        };
        persist(what, self.campaign.patience(), || async {
            attempt().await.inspect_err(note)
        })
        .await
    }

    async fn command(&self, arguments: &str) -> Result<String, Problem> {
        self.step(arguments, || self.campaign.command(self.node, arguments))
            .await
    }

    async fn record(&self, name: &str) -> Result<GroupRecord, Status> {
        let request = ListGroupsRequest {
            groups: vec![name.to_owned()],
            ..ListGroupsRequest::default()
        };
        let mut listed = self.directory().list_groups(request).await?.into_inner();
        listed.groups.pop().ok_or_else(|| Status::not_found(name))
    }

    async fn read(&self, tenant: &Tenant) -> Result<Reply, Problem> {
        let client = self.client(tenant);
        self.step("a read", || client.get(range(1))).await
    }

    /// Notes that the tenant's name and certificate lead to its group.
    fn bind(&self, tenant: &Tenant, since: Duration) {
        let selectors = [
            Selector::Name(tenant.name.clone()),
            Selector::Certificate(tenant.certificate),
        ];
        let bindings = selectors.map(|selector| Binding {
            selector,
            group: tenant.cluster_id,
            during: since..Duration::MAX,
        });
        self.campaign.history.lock().bindings.extend(bindings);
    }

    fn unbind(&self, tenant: &Tenant) {
        let bindings = &mut self.campaign.history.lock().bindings;
        for binding in bindings
            .iter_mut()
            .filter(|it| it.group == tenant.cluster_id)
        {
            binding.during.end = binding.during.end.min(self.campaign.now());
        }
    }

    /// Notes a new group, and learns its cluster id.
    async fn register(
        &self,
        tenant: &mut Tenant,
        since: Duration,
        backup: Option<Backup>,
    ) -> Result<(), Problem> {
        tenant.cluster_id = self.read(tenant).await?.group;
        self.bind(tenant, since);
        let protected = tenant.token.as_ref().map(|_| (Duration::ZERO, 0));
        let group = Group {
            id: tenant.group_id,
            protected,
            backup,
        };
        match self
            .campaign
            .history
            .lock()
            .groups
            .insert(tenant.cluster_id, group)
        {
            Some(other) => Err(Problem(format!(
                "the new group answers as group {}",
                other.id
            ))),
            None => Ok(()),
        }
    }

    async fn create(&self, name: String) -> Result<Tenant, Problem> {
        let since = self.campaign.now();
        let create = || self.campaign.create_group(&name, self.node);
        let id = self.step("the creation", create).await?;
        let dir = format!("credentials/{id}");
        self.command(&format!("group credentials {id} --out {dir} --force"))
            .await?;
        let tls = self
            .campaign
            .program
            .tls(&format!("{dir}/client.crt"), &format!("{dir}/client.key"))?;
        let mut channels = BTreeMap::new();
        for (&id, node) in &self.campaign.cluster.nodes {
            channels.insert(id, node.connect(tls.clone())?);
        }
        let mut tenant = Tenant {
            name,
            group_id: id,
            cluster_id: 0,
            certificate: id,
            channels,
            token: None,
        };
        self.register(&mut tenant, since, None).await?;
        Ok(tenant)
    }

    async fn recreate(&self, tenant: &mut Tenant, rng: &mut SmallRng) -> Result<(), Problem> {
        let request = DeleteGroupRequest {
            group: tenant.group_id.to_string(),
            is_immediate: rng.random(),
            ..DeleteGroupRequest::default()
        };
        let delete = || async {
            done_if(
                Code::NotFound,
                self.directory().delete_group(request.clone()).await,
            )
        };
        self.step("the deletion", delete).await?;
        self.unbind(tenant);
        *tenant = self.create(tenant.name.clone()).await?;
        Ok(())
    }

    async fn update(
        &self,
        tenant: &Tenant,
        mut request: UpdateGroupRequest,
    ) -> Result<(), Problem> {
        request.group = tenant.group_id.to_string();
        let update = || async { self.directory().update_group(request.clone()).await };
        self.step("the update", update).await.map(drop)
    }

    async fn rename(&self, tenant: &mut Tenant) -> Result<(), Problem> {
        let since = self.campaign.now();
        std::mem::swap(&mut tenant.name, &mut self.campaign.free_name.lock());
        let request = UpdateGroupRequest {
            name: Some(tenant.name.clone()),
            ..UpdateGroupRequest::default()
        };
        self.update(tenant, request).await?;
        self.unbind(tenant);
        self.bind(tenant, since);
        Ok(())
    }

    /// The move goes on in the background, and may lead to the sick node.
    async fn relocate(&self, tenant: &Tenant, rng: &mut SmallRng) -> Result<(), Problem> {
        let destination = NODES.sample(rng, 3);
        self.campaign
            .cluster
            .note(format!("    the destination is {destination:?}"));
        self.update(
            tenant,
            UpdateGroupRequest {
                destination,
                ..UpdateGroupRequest::default()
            },
        )
        .await
    }

    async fn restore(&self, tenant: &mut Tenant) -> Result<(), Problem> {
        let since = self.campaign.now();
        self.command(&format!(
            "group export {} backup.db --force",
            tenant.group_id
        ))
        .await?;
        let backup = Backup {
            of: tenant.cluster_id,
            during: since..self.campaign.now(),
            revision: self.read(tenant).await?.revision,
        };
        tenant.group_id = self.replace(tenant).await?;
        self.unbind(tenant);
        if tenant.token.take().is_some() {
            let client = self.client(tenant);
            tenant.token = Some(self.step("the login", || log_in(&client)).await?);
        }
        self.register(tenant, since, Some(backup)).await
    }

    /// Returns the id of the new group. A command that failed may have replaced the group all the same.
    async fn replace(&self, tenant: &Tenant) -> Result<u32, Problem> {
        let (campaign, name) = (self.campaign, &tenant.name);
        let successor = || async {
            let record = self.record(name).await?;
            require(record.group_id != tenant.group_id, &record)?;
            Ok(record.group_id)
        };
        let import = format!("group import {name} backup.db --replace --confirm {name}");
        let end = campaign.now() + campaign.patience();
        while let Err(failure) = campaign.command(self.node, &import).await {
            campaign
                .cluster
                .note(format!("    {import}: {}", failure.message()));
            if campaign.now() > end {
                return Err(failure.into());
            }
            sleep(RETRY).await;
            // The directory orders this change after a replacement that is still under way.
            let barrier = || async {
                let request = UpdateGroupRequest {
                    group: name.clone(),
                    labels: [(
                        "failed-import".to_owned(),
                        campaign.now().as_millis().to_string(),
                    )]
                    .into(),
                    ..UpdateGroupRequest::default()
                };
                self.directory().update_group(request).await
            };
            let changed = self.step("a label", barrier).await?.into_inner();
            if changed
                .groups
                .iter()
                .any(|it| it.group_id != tenant.group_id)
            {
                break;
            }
        }
        self.step("the new record", successor).await
    }

    async fn protect(&self, tenant: &mut Tenant) -> Result<(), Problem> {
        if tenant.token.is_some() {
            return Ok(());
        }
        let client = self.client(tenant);
        // An earlier attempt may have enabled it, and only the login succeeds then.
        let enable = || async {
            let enabled = enable_authentication(&client).await;
            log_in(&client)
                .await
                .map_err(|it| enabled.err().unwrap_or(it))
        };
        tenant.token = Some(self.step("auth enable", enable).await?);
        let protected = (self.campaign.now(), self.read(tenant).await?.revision);
        let groups = &mut self.campaign.history.lock().groups;
        groups
            .get_mut(&tenant.cluster_id)
            .expect("a tenant's group is registered")
            .protected = Some(protected);
        Ok(())
    }
}

/// Accepts the error by which a repeated call shows that an earlier one took effect.
pub fn done_if<T>(code: Code, outcome: Result<T, Status>) -> Result<(), Status> {
    outcome
        .err()
        .filter(|it| it.code() != code)
        .map_or(Ok(()), Err)
}

pub async fn enable_authentication(client: &Client) -> Result<(), Status> {
    let mut auth = AuthClient::new(client.channel.clone());
    let user = AuthUserAddRequest {
        name: ROOT.into(),
        password: ROOT.into(),
        ..AuthUserAddRequest::default()
    };
    done_if(
        Code::FailedPrecondition,
        auth.user_add(client.request(user)).await,
    )?;
    let role = AuthRoleAddRequest { name: ROOT.into() };
    done_if(
        Code::FailedPrecondition,
        auth.role_add(client.request(role)).await,
    )?;
    let grant = AuthUserGrantRoleRequest {
        user: ROOT.into(),
        role: ROOT.into(),
    };
    auth.user_grant_role(client.request(grant)).await?;
    auth.auth_enable(client.request(AuthEnableRequest {}))
        .await
        .map(drop)
}

pub async fn log_in(client: &Client) -> Result<String, Status> {
    let login = AuthenticateRequest {
        name: ROOT.into(),
        password: ROOT.into(),
    };
    let mut auth = AuthClient::new(client.channel.clone());
    Ok(auth
        .authenticate(client.request(login))
        .await?
        .into_inner()
        .token)
}
