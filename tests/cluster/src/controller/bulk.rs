//! Large writes beside a slow link or low disks. They overwrite one key, so that only the log grows.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
use rand::{Rng, RngExt};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Status;

use super::{CALL, CLIENT_GROUPS, Controller, GROUPS, PATIENCE, space};
use crate::call::to_group;
use crate::directory::persist;
use crate::{Cluster, Problem};

const KEY: &str = "bulk";
const VALUE_BYTES: usize = 64 << 10;
/// A slow link carries one in so many of the written bytes, however fast the machine is.
const SLOWDOWN: u64 = 8;
/// Free space within the reserve that remains for deletions.
const LOW_BYTES: u64 = space::RESERVE_BYTES - (4 << 20);

impl Controller<'_> {
    /// Writes more to a node's groups than its links carry. Each write must succeed through the other members.
    pub(super) async fn outrun(&mut self, slow: u32, mib: u64) -> Result<(), Problem> {
        let (value, links) = (self.draw_value(), self.cluster.links(|_, to| to == slow));
        let groups = self.groups.range(CLIENT_GROUPS + 1..);
        let groups: Vec<u32> = groups
            .filter(|(_, it)| it.with_data().contains(&slow))
            .map(|(&group, _)| group)
            .collect();
        let round_bytes = (groups.len() * VALUE_BYTES) as u64;
        let period = Duration::from_millis(1000 * round_bytes / space::WRITE_RATE);
        let (began, mut written) = (Instant::now(), 0);
        while round_bytes > 0 && written < mib << 20 {
            let (next, mut writes) = (Instant::now() + period, JoinSet::new());
            for &group in &groups {
                // A group that the slow node leads would hold the other writes back.
                let leader = self.view.lock().leader(group).expect("an audit saw one");
                let (cluster, value, limit) =
                    (Arc::clone(self.cluster), value.clone(), self.recovery);
                if leader != slow {
                    let what = format!("group {group} takes a write beside the slow node {slow}");
                    writes.spawn(async move {
                        persist(&what, limit, || overwrite(&cluster, group, leader, &value)).await
                    });
                }
            }
            written += (writes.len().max(1) * VALUE_BYTES) as u64;
            writes
                .join_all()
                .await
                .into_iter()
                .collect::<Result<(), _>>()?;
            tokio::time::sleep_until(next).await;
            let rate = 1000 * written / u64::try_from(began.elapsed().as_millis())?;
            self.cluster.network.limit(&links, Some(rate / SLOWDOWN));
        }
        self.cluster.network.limit(&links, None);
        self.cluster
            .note(format!("the links to node {slow} are fast again"));
        Ok(())
    }

    /// Only a group's leader has room. Each member must refuse puts, and serve deletions.
    pub(super) async fn run_low(&mut self) -> Result<(), Problem> {
        let group = self.rng.random_range(CLIENT_GROUPS + 1..=*GROUPS.end());
        let (value, leader) = (self.draw_value(), self.view.lock().leader(group));
        for (&node, disk) in &self.cluster.disks {
            if Some(node) != leader {
                disk.leave_free(LOW_BYTES).map_err(Problem)?;
            }
        }
        for node in self.groups[&group].with_data() {
            let is_refused = || async {
                match overwrite(self.cluster, group, node, &value).await {
                    Ok(()) => Err(Status::unavailable("the put succeeded")),
                    Err(status) if status.message().contains("database space exceeded") => Ok(()),
                    Err(status) => Err(status),
                }
            };
            let what =
                format!("node {node} refuses puts to group {group}, whose followers lack room");
            persist(&what, self.recovery, is_refused).await?;
            let delete = || async {
                let request = DeleteRangeRequest {
                    key: KEY.into(),
                    ..DeleteRangeRequest::default()
                };
                let mut client = KvClient::new(self.cluster.node(node).channel.clone());
                client.delete_range(to_group(group, CALL, request)).await
            };
            persist(
                &format!("node {node} deletes in group {group}"),
                self.recovery,
                delete,
            )
            .await?;
        }
        space::size_disks(self.cluster)?;
        let node = self.groups[&group].with_data()[0];
        let put = || overwrite(self.cluster, group, node, &value);
        persist(&format!("group {group} takes puts again"), PATIENCE, put).await
    }

    /// Random bytes, which do not compress.
    fn draw_value(&mut self) -> Bytes {
        let mut value = vec![0; VALUE_BYTES];
        self.rng.fill_bytes(&mut value);
        value.into()
    }
}

/// Puts the value, and compacts the older ones.
async fn overwrite(cluster: &Cluster, group: u32, node: u32, value: &Bytes) -> Result<(), Status> {
    let mut client = KvClient::new(cluster.node(node).channel.clone());
    let put = PutRequest {
        key: KEY.into(),
        value: value.clone(),
        ..PutRequest::default()
    };
    let response = client.put(to_group(group, CALL, put)).await?.into_inner();
    let revision = response.header.unwrap_or_default().revision;
    let compaction = CompactionRequest {
        revision,
        physical: false,
    };
    client
        .compact(to_group(group, CALL, compaction))
        .await
        .map(drop)
}
