//! A cluster with a directory: how it is formed, and the check that its planner comes to rest.
//!
//! A history with `--directory` runs on such a cluster. Its faults also wipe, add, decommission and retire nodes, and move groups.
//! At its end, the planner must be at rest, and no node may keep a replica that the directory does not record.

use std::collections::BTreeSet;
use std::time::Duration;

use multiraft_proto::admin::StatusRequest;
use multiraft_proto::admin::admin_client::AdminClient;
use multiraft_proto::cluster::directory_client::DirectoryClient;
use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::node_state::Health;
use multiraft_proto::cluster::{
    CreateGroupsRequest, GroupRecord, InitRequest, ListGroupsRequest, SurveyRequest,
    SurveyResponse, UpdateGroupRequest,
};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::transport::Channel;

use super::{Cluster, Problem};

/// The least that a directory accepts. Many faults last longer, so that healing starts and is undone.
pub const DEAD_AFTER_MILLIS: u64 = 5000;
/// How long one call to the directory may take.
const CALL: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(100);

pub type Directory = DirectoryClient<Channel>;

/// Repeats an attempt until it succeeds. The last failure is the problem if that takes longer than `patience`.
pub async fn persist<T, F: Future<Output = Result<T, Status>>>(
    what: &str,
    patience: Duration,
    attempt: impl FnMut() -> F,
) -> Result<T, Problem> {
    persist_with(what, patience, CALL, attempt).await
}

/// The same for attempts of many calls, which need a time limit of their own.
pub(crate) async fn persist_with<T, F: Future<Output = Result<T, Status>>>(
    what: &str,
    patience: Duration,
    limit: Duration,
    mut attempt: impl FnMut() -> F,
) -> Result<T, Problem> {
    let began = Instant::now();
    loop {
        let cause = match timeout(limit, attempt()).await {
            Ok(Ok(done)) => return Ok(done),
            Ok(Err(status)) => status.message().to_owned(),
            Err(_) => "no answer".to_owned(),
        };
        if began.elapsed() > patience {
            return Err(Problem(format!("not within {patience:?}: {what}: {cause}")));
        }
        sleep(RETRY).await;
    }
}

/// Fails an attempt whose condition does not hold yet.
pub fn require(holds: bool, state: &impl std::fmt::Debug) -> Result<(), Status> {
    holds
        .then_some(())
        .ok_or_else(|| Status::unavailable(format!("{state:?}")))
}

impl Cluster {
    /// The directory's service at any node.
    pub fn directory(&self) -> Directory {
        Directory::new(
            self.node(self.choose(self.nodes.keys().copied()))
                .channel
                .clone(),
        )
    }

    /// The cluster as the directory's leader sees it.
    pub async fn survey(&self) -> Result<SurveyResponse, Status> {
        let survey = self.directory().survey(SurveyRequest {}).await?;
        require(survey.get_ref().leader != 0, &"no leader")?;
        Ok(survey.into_inner())
    }

    /// The records of the clients' groups.
    pub async fn group_records(&self) -> Result<Vec<GroupRecord>, Status> {
        let all = ListGroupsRequest::default();
        Ok(self.directory().list_groups(all).await?.into_inner().groups)
    }

    /// The deleted groups whose data is kept.
    async fn kept_groups(&self) -> Result<BTreeSet<u32>, Status> {
        let all = ListGroupsRequest {
            with_deleted: true,
            ..ListGroupsRequest::default()
        };
        let groups = self.directory().list_groups(all).await?.into_inner().groups;
        let kept = groups.iter().filter(|it| it.state() == State::Deleted);
        Ok(kept.map(|it| it.group_id).collect())
    }

    /// Founds the directory. It takes over the groups that are bootstrapped, or else creates them.
    pub async fn form(&self, dead_after_millis: u64, patience: Duration) -> Result<(), Problem> {
        let founder = || Directory::new(self.node(1).channel.clone());
        let init = InitRequest {
            dead_after_millis,
            ..InitRequest::default()
        };
        let found = || async { founder().init(init.clone()).await };
        persist("the directory is founded", patience, found).await?;
        persist("all nodes are enrolled", patience, || self.is_staffed()).await?;
        for group in self.plan.group_ids() {
            let hand_over = || async {
                if self.plan.is_bootstrapped() {
                    let request = UpdateGroupRequest {
                        group: group.to_string(),
                        is_pinned: Some(false),
                        ..UpdateGroupRequest::default()
                    };
                    founder().update_group(request).await
                } else {
                    let request = CreateGroupsRequest {
                        names: vec![format!("tenant-{group}")],
                        ..CreateGroupsRequest::default()
                    };
                    founder().create_groups(request).await
                }
            };
            persist("the planner has the group", patience, hand_over).await?;
        }
        // A directory on one disk would not survive a wipe.
        self.comes_to_rest(patience).await
    }

    /// The survey, if the nodes that run are exactly the directory's active nodes, and all are up.
    pub async fn is_staffed(&self) -> Result<SurveyResponse, Status> {
        let survey = self.survey().await?;
        let mut serving = BTreeSet::new();
        for node in &survey.nodes {
            let record = node.record.clone().unwrap_or_default();
            if record.wish() != Wish::Retired {
                require(node.health() == Health::Up, node)?;
                serving.insert(record.node_id);
            }
        }
        let running = self.nodes.values().map(super::Node::node_id).collect();
        require(serving == running, &serving)?;
        Ok(survey)
    }

    /// Waits until nothing moves or is blocked, each group has its voters, and each node has exactly its replicas.
    pub async fn comes_to_rest(&self, patience: Duration) -> Result<(), Problem> {
        let is_at_rest = || async {
            let survey = self.is_staffed().await?;
            require(survey.moves.is_empty(), &survey.moves)?;
            require(survey.blocked.is_empty(), &survey.blocked)?;
            let mut groups = self.group_records().await?;
            groups.extend(survey.directory);
            for group in &groups {
                let is_whole = group.nodes.len() == group.voters as usize && group.voters >= 3;
                require(is_whole && group.other_members.is_empty(), group)?;
            }
            let kept = self.kept_groups().await?;
            for node in self.nodes.values() {
                let mut admin = AdminClient::new(node.channel.clone());
                let replicas = admin.status(StatusRequest::default()).await?.into_inner();
                let has: BTreeSet<u32> = replicas.groups.iter().map(|it| it.group_id).collect();
                let has = &has - &kept;
                let due = groups
                    .iter()
                    .filter(|it| it.nodes.contains(&node.node_id()));
                let due: BTreeSet<u32> = due.map(|it| it.group_id).collect();
                require(
                    has == due,
                    &("node, replicas, due", node.node_id(), &has, &due),
                )?;
            }
            Ok(())
        };
        persist("the planner is at rest", patience, is_at_rest).await?;
        self.note("the planner is at rest");
        Ok(())
    }
}
