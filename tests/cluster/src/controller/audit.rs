//! The checks of quorums, members, leaders and readiness.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use multiraft_proto::admin::admin_client::AdminClient;
use multiraft_proto::admin::group_status::Role;
use multiraft_proto::admin::{GroupStatus, StatusRequest};
use multiraft_proto::node::event::Event as Kind;
use multiraft_proto::node::node_client::NodeClient;
use multiraft_proto::node::{MemberConfig, WatchRequest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::Status;

use super::view::View;
use super::{CALL, Controller, METRICS_PORT, PATIENCE};
use crate::Problem;
use crate::directory::persist;

const READYZ_PERIOD: Duration = Duration::from_millis(20);

/// The replicas of one group, by node.
type Replicas = BTreeMap<u32, GroupStatus>;

impl Controller<'_> {
    /// Each group serves through its other members while a node is down.
    pub(super) async fn check_quorums(&self, down: u32) -> Result<(), Problem> {
        let served = self.probe_all(Some(down), self.recovery).await;
        served.map_err(|it| Problem(format!("the stop of node {down} costs a quorum: {}", it.0)))
    }

    async fn probe_all(&self, down: Option<u32>, limit: Duration) -> Result<(), Problem> {
        let mut probes = JoinSet::new();
        for (&group, placement) in &self.groups {
            for node in placement
                .with_data()
                .into_iter()
                .filter(|&it| Some(it) != down)
            {
                let cluster = Arc::clone(self.cluster);
                let what = format!("group {group} serves through node {node}");
                probes.spawn(async move {
                    persist(&what, limit, || cluster.probe(group, node, CALL)).await
                });
            }
        }
        probes.join_all().await.into_iter().collect()
    }

    /// All members serve, and the placement, the replicas and the events agree.
    pub(super) async fn audit(&self) -> Result<(), Problem> {
        self.note_absences();
        self.probe_all(None, PATIENCE).await?;
        persist("replicas and events agree", PATIENCE, || self.compare()).await?;
        for node in self.cluster.plan.nodes() {
            persist(&format!("/readyz of node {node}"), PATIENCE, || {
                self.readyz(node)
            })
            .await?;
        }
        self.cluster.note("the audit is over");
        self.view.lock().check_terms().map_err(Problem)
    }

    fn note_absences(&self) {
        let mut away = self.cluster.away.lock();
        away.clear();
        for (&group, placement) in &self.groups {
            let others = self
                .cluster
                .plan
                .nodes()
                .filter(|it| !placement.with_data().contains(it));
            away.extend(others.map(|node| (group, node)));
            for &node in &placement.left {
                self.view.lock().forget(group, node);
            }
        }
    }

    async fn compare(&self) -> Result<(), Status> {
        let (mut groups, mut fresh) = (BTreeMap::<u32, Replicas>::new(), View::default());
        for node in self.cluster.nodes.values() {
            let replicas = self.replicas(node.id).await?;
            if !replicas.is_empty() {
                self.read_present(node.id, &mut fresh).await?;
            }
            for status in replicas {
                groups
                    .entry(status.group_id)
                    .or_default()
                    .insert(node.id, status);
            }
        }
        for (group, placement) in &self.groups {
            let replicas = groups.remove(group).unwrap_or_default();
            let wrong = |text| Status::unavailable(format!("group {group}: {text}"));
            check_replicas(&self.configs(&placement.members), &replicas).map_err(wrong)?;
            for (&node, status) in &replicas {
                let wrong = |text| wrong(format!("node {node}: {text}"));
                fresh.check_present(node, status).map_err(wrong)?;
                self.view
                    .lock()
                    .check_changes(node, status)
                    .map_err(wrong)?;
            }
        }
        Ok(())
    }

    pub(super) async fn replicas(&self, node: u32) -> Result<Vec<GroupStatus>, Status> {
        let mut admin = AdminClient::new(self.cluster.node(node).channel.clone());
        let status = admin.status(StatusRequest::default()).await?;
        Ok(status.into_inner().groups)
    }

    /// Reads the groups at the start of a new stream. The connections follow them.
    async fn read_present(&self, node: u32, view: &mut View) -> Result<(), Status> {
        let mut client = NodeClient::new(self.cluster.node(node).channel.clone());
        let mut events = client.watch(WatchRequest {}).await?.into_inner();
        while let Some(event) = events.message().await?
            && !matches!(event.event, Some(Kind::ConnectionEstablished(_)))
        {
            view.on_event(node, Some(&event));
        }
        Ok(())
    }

    pub(super) async fn readyz(&self, node: u32) -> Result<(), Status> {
        let mut stream = TcpStream::connect((self.cluster.node(node).host, METRICS_PORT)).await?;
        stream
            .write_all(b"GET /readyz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")
            .await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        if response.starts_with("HTTP/1.1 200") {
            Ok(())
        } else {
            Err(Status::unavailable(response))
        }
    }

    /// Waits until `/readyz` succeeds.
    pub(super) async fn first_green(&self, node: u32) -> SystemTime {
        while self.readyz(node).await.is_err() {
            tokio::time::sleep(READYZ_PERIOD).await;
        }
        SystemTime::now()
    }

    /// `/readyz` does not precede the `member_ready` of a bootstrapped replica.
    pub(super) fn check_green(&self, node: u32, green_at: SystemTime) -> Result<(), Problem> {
        for (&group, placement) in &self.groups {
            if !placement.joined.contains(&node)
                && self.view.lock().ready_at(group, node) > Some(green_at)
            {
                return Err(Problem(format!(
                    "/readyz of node {node} succeeded before its member_ready of group {group}"
                )));
            }
        }
        Ok(())
    }
}

/// Exactly the members have replicas, and all have their leader's term and configuration.
fn check_replicas(members: &[MemberConfig], replicas: &Replicas) -> Result<(), String> {
    if !replicas.keys().eq(members.iter().map(|it| &it.node_id)) {
        return Err(format!(
            "replicas are on {:?}, and due on {members:?}",
            replicas.keys()
        ));
    }
    let leader = replicas.iter().find(|(_, it)| it.role() == Role::Leader);
    let (&leader_id, leader) = leader.ok_or("no replica leads")?;
    if leader.membership_index == 0 {
        return Err("the founders' incarnations are not recorded".to_owned());
    }
    let due = (leader_id, leader.term, leader.membership_index, members);
    for (node, it) in replicas {
        let has = (it.leader_id, it.term, it.membership_index, &it.members[..]);
        if has != due {
            return Err(format!(
                "node {node} has leader, term and configuration {has:?}, not {due:?}"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_differs_from_the_placement_or_its_leader_is_found() {
        let members = [1, 2].map(|node_id| MemberConfig {
            node_id,
            ..MemberConfig::default()
        });
        let replica = |role: Role| GroupStatus {
            role: role.into(),
            leader_id: 1,
            membership_index: 2,
            members: members.to_vec(),
            ..GroupStatus::default()
        };
        let is_sound = |node, change: fn(&mut GroupStatus)| {
            let mut replicas =
                Replicas::from([(1, replica(Role::Leader)), (2, replica(Role::Follower))]);
            change(
                replicas
                    .entry(node)
                    .or_insert_with(|| replica(Role::Follower)),
            );
            check_replicas(&members, &replicas).is_ok()
        };
        assert!(is_sound(2, |_| ()));
        assert!(!is_sound(3, |_| ()), "a node that has left is back");
        assert!(!is_sound(1, |it| it.set_role(Role::Follower)));
        assert!(!is_sound(2, |it| it.leader_id = 2));
        assert!(!is_sound(2, |it| it.membership_index = 0));
        assert!(!is_sound(2, |it| it.members[0].port += 1));
        assert!(!is_sound(2, |it| it.members[0].role += 1));
    }
}
