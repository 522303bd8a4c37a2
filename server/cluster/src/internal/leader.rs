//! The logic of the directory's leader during one term, as a step function. The server and the simulator add the clocks and I/O.
//!
//! The directory is the Raft group that stores a record for each node and group. The leader's node has the records in three places:
//! - The *log* means the records that the directory has committed through Raft. They are authoritative.
//! - The *leader's state* (`Directory`) is loaded from the log at the start of the term. Changes are computed from it.
//! - The *copy* is the local set of records that every node keeps, whether it leads or not. The copy can be newer than the log after
//!   a recovery from a lost quorum, or after a *rollback*, which resets the directory's disks to an earlier state.
//!
//! The leader first loads the records. After that, it changes them on an operator's request (`Order`), to register nodes
//! (`Enrol`), or in a periodic run of its timers and of the planner that places replicas (`Round`). It writes each change to the
//! Raft log in batches:
//!
//! ```text
//! Loaded, Round, Order, Enrol ─▶ Write ─▶ Written ─▶ Write ─▶ … ─▶ Done
//! ```
//! Invariants:
//! - One change is in progress at a time. The nodes' status reports may arrive between its batches.
//! - A batch is applied to the leader's state and to the node's copy only after the log has committed it.
//! - A term may end between any two batches.

use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::time::Duration;

use multiraft_engine::types::{GroupId, NodeId, Term};
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{Changed, ClusterRecord, NodeRecord, Records, ReportRequest};
use tonic::Status;

use super::leading::{
    change_for_order, check_log_is_current, divergent_histories_error, no_leader, nodes_to_compare,
};
use crate::change::{BATCH_RECORDS, split};
use crate::record::RETENTION_MILLIS;
use crate::{Directory, Now, tenures};

/// The longest time between two rounds.
pub const ROUND_PERIOD: Duration = Duration::from_millis(200);
/// The maximum time that one round adds to the leader's clock. Nodes cannot report while this process is paused, so a pause must
/// not make them look silent.
const MAX_ROUND_TIME: Duration = Duration::from_secs(1);
/// The bounds of the interval at which the leader compares its records with those of silent nodes (see `Leader::next_comparison`).
const MIN_COMPARE_INTERVAL: Duration = Duration::from_secs(1);
/// The upper bound of that interval.
pub const MAX_COMPARE_INTERVAL: Duration = Duration::from_secs(16);

/// The leadership, the version of the copy, and the clocks of the leader's node. The caller passes them to each step.
pub struct View {
    /// The directory's group and term, if this node is its Raft leader.
    pub group_and_term: Option<(GroupId, Term)>,
    /// The cluster-wide record in the node's own copy of the records. Its revision shows how recent that copy is.
    pub copy: ClusterRecord,
    /// The monotonic time.
    pub now: Duration,
    /// The wall-clock time, in milliseconds since 1970.
    pub millis: u64,
}

/// An event that the leader handles in one step.
pub enum Input {
    /// The first input: all records in the directory's log, and those of the node's copy. The log must be read after earlier
    /// leaders can no longer write to it.
    Loaded {
        /// The records in the directory's log.
        log: Records,
        /// The records in the node's copy.
        copy: Records,
    },
    /// A round of the planner, which began at this monotonic time.
    Round(Duration),
    /// An operator's request.
    Order(Box<Order>),
    /// Running nodes to register in the directory.
    Enrol(Vec<NodeRecord>),
    /// The outcome of [`Next::Write`]. A failure ends the term, because the log may or may not have the batch.
    Written(Result<(), Status>),
}

/// The caller's next action.
pub enum Next {
    /// Write this batch to the log as one transaction.
    Write(Records),
    /// The change is complete. Holds the response to the client.
    Done(Changed),
}

/// The result of a step: the committed records, if any, that the caller applies to the node's copy, and the caller's next action.
pub type Step = Result<(Option<Records>, Next), Status>;

/// The limits of a leader. The simulator lowers them.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The maximum number of records in one transaction.
    pub batch_records: usize,
    /// How long a deleted group's data is kept.
    pub retention_millis: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            batch_records: BATCH_RECORDS,
            retention_millis: RETENTION_MILLIS,
        }
    }
}

/// The directory's leader during one term.
pub struct Leader {
    /// The directory's group id, and the term in which this node leads it.
    group_and_term: (GroupId, Term),
    /// The random number that tags the revisions that this leader writes. After a rollback of disks, two leaders may write different
    /// changes under one revision and term. The tag tells those divergent histories apart.
    tenure: NonZeroU64,
    limits: Limits,
    /// The leader's state: the committed records, and the nodes' status reports. It is empty until the loading completes.
    directory: Directory,
    /// The records with which the term starts. The field is `Some` only during the loading. The loading takes one step, except in a
    /// new directory, where these records must first be written to the empty log.
    initial_records: Option<Records>,
    /// The remaining batches of the current change. The first one is being written.
    unwritten_batches: VecDeque<Records>,
    /// The response that is returned once the current change is written.
    response: Changed,
    /// Whether a write has failed, which ends the term.
    has_failed: bool,
    /// The time for which this node has led in this term. Pauses of the process are not counted.
    time_in_office: Duration,
    /// The monotonic time at which the last round began.
    last_round: Duration,
    /// The interval between comparisons of records. It doubles while some nodes do not report.
    compare_interval: Duration,
}

impl Leader {
    /// Starts a term. `tenure` is a random number that tags this leader's revisions, so that divergent histories can be detected.
    pub fn new(group_and_term: (GroupId, Term), tenure: NonZeroU64, limits: Limits) -> Self {
        assert!(
            limits.batch_records >= 2,
            "a replacement swaps two records at once"
        );
        Self {
            group_and_term,
            tenure,
            limits,
            directory: Directory::new(Records::default(), Now::default()),
            initial_records: None,
            unwritten_batches: VecDeque::new(),
            response: Changed::default(),
            has_failed: false,
            time_in_office: Duration::ZERO,
            last_round: Duration::ZERO,
            compare_interval: MIN_COMPARE_INTERVAL,
        }
    }

    /// Handles one input.
    pub fn step(&mut self, view: &View, input: Input) -> Step {
        let mut change = match input {
            Input::Loaded { log, copy } => return self.on_loaded(view, log, copy),
            Input::Written(outcome) => return self.on_written(view, outcome),
            Input::Round(started_at) => {
                let elapsed = started_at.saturating_sub(self.last_round);
                self.last_round = started_at;
                self.time_in_office += elapsed.min(MAX_ROUND_TIME);
                let now = self.now(view);
                self.begin_change(view)?.tick(now)
            }
            Input::Order(order) => change_for_order(self.begin_change(view)?, &order)?,
            Input::Enrol(nodes) => self.begin_change(view)?.enrol(nodes)?,
        };
        let mut batches = change.batches_of(&self.directory.cluster(), self.limits.batch_records);
        tenures::tag_batches(&mut batches, self.directory.catalog(), self.tenure.get());
        self.unwritten_batches = batches.into();
        self.response = change.response;
        self.advance(view, None)
    }

    /// Returns the leader's two clocks: its time in office, and the wall-clock time.
    fn now(&self, view: &View) -> Now {
        Now {
            led: self.time_in_office,
            millis: view.millis,
        }
    }

    /// Returns the state on which the next change is computed. Fails if this node may no longer lead.
    fn begin_change(&mut self, view: &View) -> Result<&mut Directory, Status> {
        self.check(view)?;
        assert!(self.unwritten_batches.is_empty(), "two changes overlap");
        Ok(&mut self.directory)
    }

    /// Chooses the records with which the term starts, normally those of the log.
    ///
    /// The log of a new directory is empty, so its first leader writes the node's copy to it. The cluster-wide record (`cluster`) goes
    /// into the last batch. A log that has this record is therefore complete, and a log without it is filled again.
    fn on_loaded(&mut self, view: &View, log: Records, copy: Records) -> Step {
        let initial_records = if log.cluster.is_none() {
            self.unwritten_batches = split(
                copy.nodes.clone(),
                copy.groups.clone(),
                self.limits.batch_records,
            )
            .into();
            self.unwritten_batches
                .back_mut()
                .ok_or_else(no_leader)?
                .cluster = copy.cluster;
            copy
        } else {
            log
        };
        self.initial_records = Some(initial_records);
        self.advance(view, None)
    }

    /// Applies the batch that the log has just committed, and continues the change.
    fn on_written(&mut self, view: &View, outcome: Result<(), Status>) -> Step {
        outcome.inspect_err(|_| self.has_failed = true)?;
        let batch = self
            .unwritten_batches
            .pop_front()
            .expect("a write was under way");
        // The batches that fill an empty log are not applied one by one: `advance` installs all initial records at the end.
        if self.initial_records.is_some() {
            return self.advance(view, None);
        }
        self.directory.apply(batch.clone());
        self.advance(view, Some(batch))
    }

    /// Requests the write of the next batch, or completes the change if none is left.
    ///
    /// `to_apply` is the batch that was just committed, if any. It is returned, so that the caller applies it to the node's copy.
    /// At the end of the loading, all initial records are returned in its place.
    fn advance(&mut self, view: &View, mut to_apply: Option<Records>) -> Step {
        if let Some(batch) = self.unwritten_batches.front() {
            return Ok((to_apply, Next::Write(batch.clone())));
        }
        if let Some(log) = self.initial_records.take() {
            // The loading completes here: the log has all initial records, and they become the leader's state.
            // A node whose copy is newer than the log must not lead, because it would assign ids and revisions a second time.
            let (group, _) = self.group_and_term;
            check_log_is_current(group, &log.cluster.unwrap_or_default(), &view.copy)?;
            self.directory = Directory::with_retention(
                self.limits.retention_millis,
                log.clone(),
                self.now(view),
            );
            self.check_history(view)?;
            self.last_round = view.now;
            to_apply = Some(log);
        }
        Ok((to_apply, Next::Done(std::mem::take(&mut self.response))))
    }

    /// Returns the term, or an error if this node may no longer lead.
    pub fn check(&self, view: &View) -> Result<Term, Status> {
        let (group, term) = self.group_and_term;
        check_log_is_current(group, &self.directory.cluster(), &view.copy)?;
        self.check_history(view)?;
        let leads = view.group_and_term == Some((group, term)) && !self.has_failed;
        leads.then_some(term).ok_or_else(no_leader)
    }

    /// Fails if the node's copy and the leader's records come from divergent histories.
    fn check_history(&self, view: &View) -> Result<(), Status> {
        if self.directory.catalog().contradicts_copy(&view.copy) {
            return Err(divergent_histories_error());
        }
        Ok(())
    }

    /// Whether the next round is so long overdue that the process counts as paused. Another leader may have been elected meanwhile,
    /// so the caller must confirm its leadership with a read index before it runs a round or responds.
    pub fn was_paused(&self, now: Duration) -> bool {
        now >= self.last_round + 2 * MAX_ROUND_TIME
    }

    /// Records a node's status report, which may arrive at any time. Returns whether a round should run soon.
    pub fn on_report(&mut self, report: ReportRequest) -> bool {
        self.directory.observe(report)
    }

    /// Returns the nodes that do not report, and the interval until the next call. The caller compares records with those nodes,
    /// so that the side with the older copy is updated. `own` is the id of this node.
    pub fn next_comparison(&mut self, own: NodeId) -> (Vec<NodeId>, Duration) {
        let nodes = nodes_to_compare(&self.directory, own);
        self.compare_interval = match nodes[..] {
            [] => MIN_COMPARE_INTERVAL,
            _ => MAX_COMPARE_INTERVAL.min(2 * self.compare_interval),
        };
        (nodes, self.compare_interval)
    }

    /// Returns the directory's state at this leader.
    pub fn directory(&self) -> &Directory {
        &self.directory
    }
}
