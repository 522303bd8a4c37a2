//! The faults of a cluster with a directory. A machine that loses its node gets a new one before its fault ends.

use std::sync::Arc;
use std::time::Duration;

use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::{UpdateGroupRequest, UpdateNodeRequest};
use multiraft_proto::node::node_client::NodeClient;
use multiraft_proto::node::{BootstrapRequest, GroupConfig};
use multiraft_tests_harness::machine_of;
use rand::RngExt;

use super::{CALL, Inflicted};
use crate::call::within;
use crate::directory::{persist, require};
use crate::{Cluster, Problem};

/// How long a node's replacement may take. Other faults last for a part of it, and a move to a lost node for 30 s.
const REPLACEMENT: Duration = Duration::from_secs(90);

impl Inflicted {
    /// Asks for other voters, and sometimes for another number of them.
    pub(super) async fn move_group(&mut self) {
        let (group, machines) = (self.any_group(), self.shuffled());
        let count = if machines.len() > 5 && self.rng.random_ratio(1, 4) {
            5
        } else {
            3
        };
        let ids = machines[..count].iter();
        let destination: Vec<u32> = ids.map(|&it| self.cluster.node(it).node_id()).collect();
        let what = format!("group {group} is to move to {destination:?}");
        let request = UpdateGroupRequest {
            group: group.to_string(),
            destination,
            ..UpdateGroupRequest::default()
        };
        let mut directory = self.cluster.directory();
        self.called(&what, directory.update_group(within(CALL, request)).await);
    }

    /// A machine for this fault alone. One disk is lost at a time, because a group survives no more.
    fn vacate(&mut self) -> Option<u32> {
        let machine = self.any_node();
        let mut away = self.cluster.away.lock();
        away.is_empty().then(|| {
            away.extend(self.cluster.plan.group_ids().map(|group| (group, machine)));
            machine
        })
    }

    /// The node loses its disk, and runs under its old id for a while. It is told to bootstrap its groups again.
    pub(super) async fn wipe(&mut self) -> Result<(), Problem> {
        let (cluster, Some(machine)) = (Arc::clone(&self.cluster), self.vacate()) else {
            return Ok(());
        };
        let node = cluster.node(machine);
        let groups = tokio::time::timeout(CALL, cluster.group_records()).await;
        node.wipe(false)?;
        cluster.note(format!("node {} is wiped", node.node_id()));
        cluster.fire(self.fault);
        let bootstrap = async {
            for group in groups.into_iter().flatten().flatten() {
                let member = |&id: &u32| cluster.node(machine_of(id)).member(id);
                let request = BootstrapRequest {
                    group: Some(GroupConfig {
                        group_id: group.group_id,
                        members: group.nodes.iter().map(member).collect(),
                    }),
                };
                let attempt = || {
                    let (channel, request) = (node.channel.clone(), request.clone());
                    async move { NodeClient::new(channel).bootstrap(request).await }
                };
                if group.nodes.contains(&node.node_id()) && persist("", CALL, attempt).await.is_ok()
                {
                    cluster.note(format!("it bootstraps group {}", group.group_id));
                }
            }
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = self.lasts() => {}
            () = bootstrap => {}
        }
        // Without the operator's word, the silence of the old id has to do.
        cluster.replace(machine, self.rng.random()).await
    }

    /// The node is emptied, and retires.
    pub(super) async fn decommission(&mut self) -> Result<(), Problem> {
        let (cluster, Some(machine)) = (Arc::clone(&self.cluster), self.vacate()) else {
            return Ok(());
        };
        let id = cluster.node(machine).node_id();
        cluster.wish(id, Wish::Leaving).await?;
        cluster.is_emptied(id).await?;
        cluster.fire(self.fault);
        cluster.replace(machine, true).await
    }
}

impl Cluster {
    async fn wish(&self, node_id: u32, wish: Wish) -> Result<(), Problem> {
        let request = UpdateNodeRequest {
            node_id,
            wish: wish.into(),
            ..UpdateNodeRequest::default()
        };
        let what = format!("node {node_id} is {wish:?}");
        let ask = || async { self.directory().update_node(request).await };
        persist(&what, REPLACEMENT, ask).await?;
        self.note(what);
        Ok(())
    }

    async fn is_emptied(&self, id: u32) -> Result<(), Problem> {
        let is_empty = || async {
            let survey = self.survey().await?;
            let mut nodes = survey.nodes.iter();
            let node = nodes.find(|node| node.record.as_ref().is_some_and(|it| it.node_id == id));
            let is_empty = node.is_some_and(|node| node.replicas == 0);
            require(is_empty, &(&survey.moves, &survey.blocked))
        };
        let what = format!("node {id} has no replica");
        persist(&what, REPLACEMENT, is_empty).await?;
        self.note(what);
        Ok(())
    }

    /// Adds a node with a new id on a machine, and waits until the former one is gone from all groups.
    async fn replace(&self, machine: u32, retires_first: bool) -> Result<(), Problem> {
        let (node, old) = (self.node(machine), self.node(machine).node_id());
        node.wipe(true)?;
        self.note(format!("node {} takes the place of {old}", node.node_id()));
        if retires_first {
            self.wish(old, Wish::Retired).await?;
        }
        self.is_emptied(old).await?;
        self.wish(old, Wish::Retired).await?;
        persist("all nodes are up", REPLACEMENT, || self.is_staffed()).await?;
        self.away.lock().clear();
        Ok(())
    }
}
