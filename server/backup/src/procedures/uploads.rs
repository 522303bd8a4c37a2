//! `backup now`: asks each node to upload the latest changes of the groups that it leads to the backup bucket.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use multiraft_proto::admin::BackUpRequest;
use multiraft_proto::cluster::GroupRecord;
use multiraft_server_client::cluster::Directory;
use multiraft_server_client::text::escape;
use parking_lot::Mutex;
use tonic::Code;

/// The command's name, for error messages.
pub const WHAT: &str = "backup now";
const GROUPS_PER_CALL: usize = 64;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long the command keeps asking without any new outcome. The remaining groups may need this time to elect a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// The result of one group's upload: its newest revision in the bucket, or the cause of the failure.
type Outcome = Result<i64, String>;

/// The requested uploads of one command, and their outcomes.
pub struct Uploads<'a> {
    /// The client of the cluster's metadata group, which lists the nodes and forwards calls to them.
    directory: &'a Directory,
    /// Whether each group is uploaded as a full copy (a base backup) instead of incrementally.
    is_base: bool,
    /// The outcome of each finished upload, by group id.
    outcomes: Mutex<BTreeMap<u32, Outcome>>,
    /// The error of each node's last failed call.
    node_errors: Mutex<BTreeMap<u32, String>>,
}

impl<'a> Uploads<'a> {
    /// With `is_base`, each group is uploaded as a full copy.
    pub fn new(directory: &'a Directory, is_base: bool) -> Self {
        Self {
            directory,
            is_base,
            outcomes: Mutex::default(),
            node_errors: Mutex::default(),
        }
    }

    /// Uploads the cluster's metadata group, and then `groups`. The metadata comes first, because a restore into a new cluster
    /// starts from it. Returns the outcome for the metadata group.
    pub async fn run(&self, groups: &[GroupRecord]) -> Outcome {
        let metadata_group = [self.directory.survey.directory.clone().unwrap_or_default()];
        for groups in [&metadata_group[..], groups] {
            let nodes = self
                .directory
                .peers()
                .into_iter()
                .map(|peer| self.request_uploads(peer.node_id, groups));
            let mut nodes: FuturesUnordered<_> = nodes.collect();
            // A hanging node does not delay the command once other nodes have uploaded its groups.
            while nodes.next().await.is_some() && !self.pending(groups).is_empty() {}
        }
        self.outcome(&metadata_group[0])
    }

    /// Returns the result of a group's upload, or the likely reason why there is none.
    pub fn outcome(&self, group: &GroupRecord) -> Outcome {
        self.outcomes
            .lock()
            .get(&group.group_id)
            .cloned()
            .unwrap_or_else(|| {
                let node_error = group
                    .nodes
                    .iter()
                    .find_map(|node| self.node_errors.lock().get(node).cloned());
                Err(node_error.unwrap_or_else(|| "no leader with a quorum has answered".to_owned()))
            })
    }

    /// Returns the groups that have no outcome yet.
    pub fn pending<'g>(&self, groups: &'g [GroupRecord]) -> Vec<&'g GroupRecord> {
        let outcomes = self.outcomes.lock();
        groups
            .iter()
            .filter(|group| !outcomes.contains_key(&group.group_id))
            .collect()
    }

    /// Repeatedly asks one node to upload the pending groups. Ends when none is pending, or after a timeout without progress.
    async fn request_uploads(&self, node: u32, groups: &[GroupRecord]) {
        // This client's calls are forwarded to `node`, and use the longer timeout for slow calls.
        let client = self.directory.client().via(node).for_work();
        let (mut pending_count, mut last_progress_at) = (groups.len(), Instant::now());
        while pending_count > 0 && last_progress_at.elapsed() < ELECTION_TIMEOUT {
            // The request first names only the groups whose record lists this node. After a while without progress, it names all
            // pending groups, because a group may have moved to this node.
            let includes_all_groups = last_progress_at.elapsed() > ELECTION_TIMEOUT / 10;
            let hosted = self
                .pending(groups)
                .into_iter()
                .filter(|group| includes_all_groups || group.nodes.contains(&node));
            let ids: Vec<u32> = hosted.map(|group| group.group_id).collect();
            for ids in ids.chunks(GROUPS_PER_CALL) {
                let request = client.request(BackUpRequest {
                    group_ids: ids.to_vec(),
                    is_base: self.is_base,
                });
                match client.answer(WHAT, client.admin().back_up(request)).await {
                    Ok(response) => {
                        self.outcomes
                            .lock()
                            .extend(response.groups.into_iter().map(|group| {
                                let outcome = if group.error.is_empty() {
                                    Ok(group.revision)
                                } else {
                                    Err(escape(group.error.as_bytes()))
                                };
                                (group.group_id, outcome)
                            }));
                    }
                    Err(error) => {
                        self.node_errors
                            .lock()
                            .insert(node, format!("node {node}: {error}"));
                        // A retry would not fix these errors.
                        if matches!(
                            error.code(),
                            Some(Code::FailedPrecondition | Code::PermissionDenied)
                        ) {
                            return;
                        }
                        break;
                    }
                }
            }
            let pending = self.pending(groups).len();
            if pending < pending_count {
                (pending_count, last_progress_at) = (pending, Instant::now());
            } else {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}
