//! Waits for the cluster to finish moving replicas, by polling its directory. The moves continue if the client stops waiting.
//!
//! The *directory* is the Raft group that stores the records of a cluster's nodes and groups. Its *planner* decides which replicas
//! move. Each poll fetches a *survey*, the directory's report of the cluster's state. `survey.leader` is 0 if no leader is known.
//!
//! A *move* adds, removes or replaces one voter of a group. An *obstacle* is the reason why the planner finds no move for a group.
//!
//! An *import* uploads data into a new group on one node, and then waits until the planner has added the other voters.

use std::collections::BTreeSet;
use std::ops::ControlFlow::{self, Break, Continue};
use std::time::{Duration, Instant};

use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::{Blocked, GroupRecord, Move, MoveState, NodeRecord};
use tonic::Code;

use super::Directory;
use crate::import::takeover::{import_quorum, usable_nodes};
use crate::text::{group_label, groups, nodes_phrase};
use crate::{Error, GroupRef, Warning};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The interval at which an import checks the health of its node.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a wait continues without progress while the planner reports an obstacle. The wait does not fail at once, because some
/// obstacles end by themselves, such as a node that has not sent its first report yet.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an import waits for an obstacle to end, or for a node that is down, full or not active. The timeout is long, because the
/// import's own writes can stall a disk, and because a failure discards the whole upload.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a wait continues without progress if no obstacle is reported, or if the directory is unreachable.
const NO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the directory may take to learn of a group that was bootstrapped manually.
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of blocked groups that an error names for each obstacle.
const MAX_NAMED_GROUPS: usize = 20;

/// Whether the operator's request is kept or undone if the wait fails. Only an import is undone.
#[derive(Clone, Copy)]
enum OnFailure {
    KeepRequest,
    UndoRequest,
}

impl OnFailure {
    /// Returns the text that an error message appends to say that the request is kept.
    fn suffix(self) -> &'static str {
        match self {
            Self::KeepRequest => ", and the request stays in force",
            Self::UndoRequest => "",
        }
    }

    fn blocked_timeout(self) -> Duration {
        match self {
            Self::KeepRequest => BLOCKED_TIMEOUT,
            Self::UndoRequest => IMPORT_TIMEOUT,
        }
    }
}

/// The work that remains.
#[derive(Debug)]
#[non_exhaustive]
pub struct Progress {
    /// The number of replicas that still have to move.
    pub left: usize,
    /// The moves of those replicas that are in progress.
    pub moves: Vec<MoveState>,
    /// The groups of those replicas for which the planner finds no move.
    pub blocked: Vec<Blocked>,
}

impl Directory {
    /// Waits until a node is retired (permanently removed from the cluster), and no group has it as a member.
    pub async fn wait_until_retired(
        &mut self,
        node: u32,
        on_progress: impl FnMut(&Progress),
    ) -> Result<NodeRecord, Error> {
        let poll = async |directory: &Self| {
            let mut nodes = directory.survey.nodes.iter();
            let state = nodes.find(|state| {
                state
                    .record
                    .as_ref()
                    .is_some_and(|record| record.node_id == node)
            });
            let state = state.cloned().unwrap_or_default();
            let record = state.record.unwrap_or_default();
            let moves_from_node =
                |_, step: Option<Move>| step.is_some_and(|step| step.from == node);
            // A node's "wish" is the state that the operator has requested for it.
            match record.wish() {
                Wish::Retired if state.replicas == 0 => Ok(Break(record)),
                // The retirement was cancelled. This is certain only if the directory has a leader. Without one, the survey comes from
                // the queried node's copy of the records, which may be stale.
                Wish::Active | Wish::Maintenance if directory.survey.leader != 0 => Err(directory
                    .incomplete(format!(
                        "node {node} is not leaving any more: another command has changed that"
                    ))),
                _ => Ok(Continue(
                    directory.progress(state.replicas as usize, moves_from_node),
                )),
            }
        };
        self.wait(poll, on_progress, OnFailure::KeepRequest).await
    }

    /// Waits until a group's voters are the nodes in `destination`, which the caller has already requested from the directory.
    pub async fn wait_until_moved(
        &mut self,
        group_id: u32,
        destination: &BTreeSet<u32>,
        on_progress: impl FnMut(&Progress),
    ) -> Result<GroupRecord, Error> {
        let poll = async |directory: &Self| {
            let (record, _) = directory.group(&group_id.into()).await?;
            let voters: BTreeSet<u32> = record.nodes.iter().copied().collect();
            // One move can both add and remove a voter, so the larger of the two differences is the number of moves that remain.
            let left = destination
                .difference(&voters)
                .count()
                .max(voters.difference(destination).count());
            let is_still_requested = record.destination.iter().eq(destination);
            if left == 0 && record.r#move.is_none() {
                Ok(Break(record))
            } else if !is_still_requested && directory.survey.leader != 0 {
                // The directory has dropped or replaced the destination. Without a leader, the record could merely be stale.
                Err(directory.incomplete(format!(
                    "the move was given up, and group {group_id} runs on {}",
                    nodes_phrase(&record.nodes)
                )))
            } else {
                Ok(Continue(directory.progress(left, |id, _| id == group_id)))
            }
        };
        self.wait(poll, on_progress, OnFailure::KeepRequest).await
    }

    /// Returns the number of voters that an imported group needs before it serves. `voters` is the number that it should have.
    pub(crate) fn import_quorum(&self, voters: u32) -> usize {
        let active = self.nodes().filter(|it| it.wish() == Wish::Active);
        import_quorum(voters, active.count())
    }

    /// Waits until an imported group has all voters that it can get, and at least a quorum. The caller must delete the group
    /// after a failure.
    #[doc(hidden)]
    pub async fn wait_for_voters(
        &mut self,
        group_id: u32,
        on_progress: impl FnMut(&Progress),
    ) -> Result<(), Error> {
        let poll = async |directory: &Self| {
            let (record, _) = directory.group(&group_id.into()).await?;
            // `voters` is the wanted number of voters, and `nodes` lists the current ones.
            let left = (record.voters as usize).saturating_sub(record.nodes.len());
            let progress = directory.progress(left, |id, _| id == group_id);
            let is_on_every_usable_node = usable_nodes(directory)
                .iter()
                .all(|it| record.nodes.contains(it));
            // Fewer voters than requested suffice if they form a quorum and the planner cannot add another voter. That is the case if
            // no usable node is left, or if the planner reports an obstacle.
            let has_enough_voters = record.nodes.len() >= directory.import_quorum(record.voters)
                && (is_on_every_usable_node || !progress.blocked.is_empty());
            match record.state() {
                State::Active if left == 0 || has_enough_voters => Ok(Break(())),
                State::Creating | State::Active => Ok(Continue(progress)),
                State::Deleted | State::Purged => {
                    let message = format!("another command has deleted group {group_id}");
                    Err(directory.incomplete(message))
                }
            }
        };
        self.wait(poll, on_progress, OnFailure::UndoRequest).await
    }

    /// Returns an error once a node has stayed unusable for [`IMPORT_TIMEOUT`]. The caller runs this concurrently with its
    /// import, because a call to a node whose disk hangs would never end.
    pub(crate) async fn wait_for_failure(&mut self, node: u32) -> Error {
        let cause = format!("node {node} has failed, has a full disk, or is no longer active");
        let mut unusable_since = None;
        loop {
            tokio::time::sleep(HEALTH_CHECK_INTERVAL).await;
            if self.refresh().await.is_err() {
                continue;
            }
            if usable_nodes(self).contains(&node) {
                unusable_since = None;
                continue;
            }
            let since = unusable_since.get_or_insert_with(|| {
                let text = format!("warning: {cause}: the import waits up to {IMPORT_TIMEOUT:?}");
                self.options.warn(Warning::Import(text));
                Instant::now()
            });
            if since.elapsed() >= IMPORT_TIMEOUT {
                return self.incomplete(cause);
            }
        }
    }

    /// Waits until the directory has a record of a manually bootstrapped group. Returns false after a timeout or an error.
    pub async fn wait_until_listed(&self, group: &GroupRef) -> bool {
        let started_at = Instant::now();
        loop {
            let Err(failure) = self.group(group).await else {
                return true;
            };
            if failure.code() != Some(Code::NotFound) || started_at.elapsed() > LISTING_TIMEOUT {
                return false;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Builds a `Progress` with `left` remaining replicas. It includes the survey's moves and blocked groups for which
    /// `is_relevant(group_id, move)` is true.
    fn progress(&self, left: usize, is_relevant: impl Fn(u32, Option<Move>) -> bool) -> Progress {
        let (mut moves, mut blocked) = (self.survey.moves.clone(), self.survey.blocked.clone());
        moves.retain(|step| is_relevant(step.group_id, step.r#move));
        blocked.retain(|group| is_relevant(group.group_id, group.r#move));
        Progress {
            left,
            moves,
            blocked,
        }
    }

    /// Calls `poll` after each fresh survey, until `poll` returns `Break`. Fails if the planner makes no progress for too long.
    async fn wait<T>(
        &mut self,
        poll: impl AsyncFn(&Self) -> Result<ControlFlow<T, Progress>, Error>,
        mut on_progress: impl FnMut(&Progress),
        on_failure: OnFailure,
    ) -> Result<T, Error> {
        let (mut last_progress_at, mut previous_left) = (Instant::now(), None);
        loop {
            let polled = match self.refresh().await {
                Ok(()) => poll(self).await,
                Err(failure) => Err(failure),
            };
            match polled {
                Ok(Break(outcome)) => return Ok(outcome),
                Ok(Continue(progress)) => {
                    on_progress(&progress);
                    // The cluster limits its concurrent moves. While any move runs, a remaining replica that is not blocked counts
                    // as queued.
                    let is_queued =
                        self.survey.move_count > 0 && progress.blocked.len() < progress.left;
                    let has_count_changed = previous_left != Some(progress.left);
                    previous_left = Some(progress.left);
                    // A running or queued move counts as progress too.
                    if has_count_changed || !progress.moves.is_empty() || is_queued {
                        last_progress_at = Instant::now();
                    }
                    self.check_progress(&progress, last_progress_at.elapsed(), on_failure)?;
                }
                // The next iteration retries.
                Err(failure)
                    if is_transient(&failure)
                        && last_progress_at.elapsed() < NO_PROGRESS_TIMEOUT => {}
                Err(failure) => return Err(failure),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Fetches a new survey. Switches to another endpoint if the node is unreachable or knows no leader.
    async fn refresh(&mut self) -> Result<(), Error> {
        let refreshed = Self::at(self.what, &self.client, &self.options).await.ok();
        if let Some(refreshed) = refreshed.filter(|refreshed| refreshed.survey.leader != 0) {
            *self = refreshed;
            return Ok(());
        }
        // The endpoints are rotated, so that the search starts after the current endpoint. `quiet` suppresses warnings.
        let mut options = self.options.quiet();
        let index = options
            .endpoints
            .iter()
            .position(|endpoint| endpoint == self.client.endpoint());
        options
            .endpoints
            .rotate_left(index.map_or(0, |index| index + 1));
        let next = Self::connect(self.what, &options).await?;
        (self.client, self.survey) = (next.client, next.survey);
        Ok(())
    }

    /// Fails if the wait has been without progress for too long. `idle` is the time since the last progress.
    fn check_progress(
        &self,
        progress: &Progress,
        idle: Duration,
        on_failure: OnFailure,
    ) -> Result<(), Error> {
        let suffix = on_failure.suffix();
        if !progress.blocked.is_empty() && idle > on_failure.blocked_timeout() {
            let (count, obstacle_lines) = (
                groups(progress.blocked.len()),
                obstacle_lines(&progress.blocked),
            );
            return Err(self.incomplete(format!("{count} cannot move{suffix}:{obstacle_lines}")));
        }
        if idle < NO_PROGRESS_TIMEOUT {
            return Ok(());
        }
        let cause = if self.survey.leader == 0 {
            "the directory has no leader: see `multiraft node list`"
        } else {
            "see `multiraft cluster plan` and `multiraft group list`"
        };
        Err(self.incomplete(format!(
            "nothing has moved for {NO_PROGRESS_TIMEOUT:?}{suffix}; {cause}"
        )))
    }

    /// Returns the error for an operation that has partly taken effect. `message` describes the state that remains.
    fn incomplete(&self, message: String) -> Error {
        Error::Incomplete {
            what: self.what,
            left: message,
        }
    }
}

fn is_transient(failure: &Error) -> bool {
    matches!(failure, Error::Connect { .. }) || failure.is_node_specific()
}

/// Formats one line for each obstacle, with the groups that it blocks.
fn obstacle_lines(blocked: &[Blocked]) -> String {
    let obstacles: BTreeSet<&str> = blocked
        .iter()
        .map(|group| group.obstacle.as_str())
        .collect();
    let line = |obstacle: &str| {
        let mut affected = blocked.iter().filter(|group| group.obstacle == obstacle);
        let listed = affected.by_ref().take(MAX_NAMED_GROUPS);
        let mut names: Vec<String> = listed
            .map(|group| group_label(group.group_id, &group.name))
            .collect();
        // The groups beyond `MAX_NAMED_GROUPS` are only counted.
        names.extend(
            Some(affected.count())
                .filter(|more| *more > 0)
                .map(|more| format!("{more} more")),
        );
        format!(
            "\n  {}: {}",
            names.join(", "),
            crate::text::escape(obstacle.as_bytes())
        )
    };
    obstacles.into_iter().map(line).collect()
}
