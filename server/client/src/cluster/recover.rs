//! Recovers a directory that has permanently lost its quorum. The operator first gets a plan, and then confirms it.
//!
//! The directory is the Raft group that stores the records of a cluster's nodes and groups.

use std::collections::BTreeSet;

use multiraft_proto::cluster::directory_client::DirectoryClient;
use multiraft_proto::cluster::{Changed, RecoverRequest};

use super::Directory;
use crate::Error;

/// The changes that a recovery would make.
#[derive(Debug)]
#[non_exhaustive]
pub struct RecoveryPlan {
    /// The nodes that stay in the cluster. All of them have to respond during the recovery.
    pub survivors: Vec<u32>,
    /// The nodes that will be retired, which removes them from the cluster permanently.
    pub lost: Vec<u32>,
    /// The code that confirms this plan. It is a checksum of the plan and of the directory's identity.
    pub code: String,
}

impl Directory {
    /// Returns the plan for a recovery without the `lost` nodes. This changes nothing.
    pub fn plan_recovery(&self, lost: &BTreeSet<u32>) -> Result<RecoveryPlan, Error> {
        // `survey` is the cluster's state when this client connected. A leader of 0 means none.
        if self.survey.leader != 0 {
            return Err(self.refused(format!(
                "node {} leads the directory, so nothing is to be recovered: use `multiraft node retire` for nodes that are lost",
                self.survey.leader
            )));
        }
        let known: BTreeSet<u32> = self.nodes().map(|node| node.node_id).collect();
        if let Some(unknown) = lost.difference(&known).next() {
            return Err(self.refused(format!(
                "the cluster has no node {unknown}: `multiraft node list` shows its nodes"
            )));
        }
        // `peers` returns all nodes that are not retired.
        let unretired = self.peers().into_iter().map(|peer| peer.node_id);
        let survivors: Vec<u32> = unretired.filter(|node| !lost.contains(node)).collect();
        let cluster = self.survey.cluster.unwrap_or_default();
        // `generation` is a counter that rises with each recovery, so a code is valid for one recovery only.
        let plan_inputs = format!(
            "{} {} {survivors:?} {lost:?}",
            cluster.directory_id, cluster.generation
        );
        Ok(RecoveryPlan {
            survivors,
            lost: lost.iter().copied().collect(),
            code: format!("{:08x}", crc32fast::hash(plan_inputs.as_bytes())),
        })
    }

    /// Recreates the directory on the connected node, if `confirm` equals the plan's code.
    pub async fn recover(&self, plan: &RecoveryPlan, confirm: &str) -> Result<Changed, Error> {
        if confirm != plan.code {
            return Err(self.refused(format!(
                "--confirm {confirm} is not the code of the present plan: look at the plan again, without --confirm"
            )));
        }
        let lost_nodes = plan.lost.clone();
        self.call_long_running(RecoverRequest { lost_nodes }, DirectoryClient::recover)
            .await
    }

    pub(crate) fn refused(&self, message: String) -> Error {
        Error::Refused {
            what: self.what,
            message,
        }
    }
}
