//! The operator's ways out of full disks: a tenant is deleted, or a node is added.

use std::net::Ipv4Addr;

use multiraft_proto::cluster::node_state::Health;
use tonic::Status;

use super::canary::PROBE;
use super::clients::Client;
use super::{Campaign, NODES, setup};
use crate::Problem;
use crate::directory::{persist, require};
use crate::node::{Node, raft_address};

/// The tenant that the operator deletes.
const SPARE: &str = "spare";

impl Campaign {
    pub async fn create_spare(&self) -> Result<(), Status> {
        self.create_group(SPARE, 1).await?;
        let channel = self.cluster.node(1).channel.clone();
        Client::plain(channel, Some(SPARE.to_owned()))
            .put(PROBE, 1)
            .await
            .map(drop)
    }

    pub async fn delete_spare(&self) -> Result<(), Problem> {
        self.insist(&format!(
            "group delete {SPARE} --confirm {SPARE} --now --force"
        ))
        .await
        .map(drop)
    }

    /// A further node is enrolled. It then leaves, because the other checks know only five.
    pub async fn add_node(&self) -> Result<(), Problem> {
        let (cluster, program) = (&self.cluster, &self.program);
        let known = persist("the directory", self.patience(), || cluster.survey())
            .await?
            .nodes
            .len();
        let (id, last) = (u32::try_from(known)? + 1, cluster.node(*NODES.end()).host);
        let host = Ipv4Addr::from_bits(last.to_bits() + 1);
        let mut node = Node::new(id, &program.path, host, raft_address(host), &program.dir)?;
        setup::equip(&mut node, program, &[]).await?;
        // The proxies have no links for it, so it uses those of its neighbour.
        node.environment
            .push((setup::SOURCE, last.to_string().into()));
        node.join(cluster.nodes.values().map(|it| &it.advertised), false);
        node.start()?;
        let is_up = || async {
            let nodes = cluster.survey().await?.nodes;
            let state = nodes.get(known);
            require(state.is_some_and(|it| it.health() == Health::Up), &state)
        };
        persist("a new node is enrolled", self.patience(), is_up).await?;
        drop(node);
        self.insist(&format!("node retire {id}")).await.map(drop)
    }
}
