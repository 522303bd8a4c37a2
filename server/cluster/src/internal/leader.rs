//! One term of the directory's leader, as a step function. The node and the simulator add the clocks and the I/O.
//!
//! ```text
//! Loaded, Round, Order, Enrol ─▶ Write ─▶ Written ─▶ Write ─▶ … ─▶ Done
//! ```
//! Invariants:
//! - One change is under way at a time. Reports may arrive between its batches.
//! - The directory and the node's copy get a batch only after the log has it.
//! - A term may end between any two batches.

use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::time::Duration;

use multiraft_engine::types::{GroupId, NodeId, Term};
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{Changed, ClusterRecord, NodeRecord, Records, ReportRequest};
use tonic::Status;

use super::leading::{check_log, decide, no_leader, strangers, two_histories};
use crate::change::{BATCH_RECORDS, split};
use crate::record::KEPT_MILLIS;
use crate::{Directory, Now, tenures};

/// The longest time between two rounds.
pub const ROUND_PERIOD: Duration = Duration::from_millis(200);
/// The most time that one round adds to the nodes' silences. No node can report to a paused process.
const LONGEST_ROUND: Duration = Duration::from_secs(1);
/// The interval between two comparisons with silent nodes grows from the first to the second.
pub const COMPARE_INTERVALS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(16)];

/// The state of the leader's node at one step.
pub struct View {
    /// The directory's group and term, if Raft has this node as its leader.
    pub mandate: Option<(GroupId, Term)>,
    /// The cluster's record in the node's copy.
    pub copy: ClusterRecord,
    /// The monotonic time.
    pub now: Duration,
    /// Milliseconds since 1970.
    pub millis: u64,
}

pub enum Input {
    /// The first input: all records of the fenced log, and of the node's copy.
    Loaded {
        log: Records,
        copy: Records,
    },
    /// A round of the planner, which began at this monotonic time.
    Round(Duration),
    Order(Box<Order>),
    /// The nodes of an adoption.
    Enrol(Vec<NodeRecord>),
    /// The outcome of [`Next::Write`]. A failure ends the term, because the log may have the batch.
    Written(Result<(), Status>),
}

pub enum Next {
    /// One transaction for the log.
    Write(Records),
    Done(Changed),
}

/// The records for the node's copy, and the caller's next action.
pub type Step = Result<(Option<Records>, Next), Status>;

/// The limits of a leader. The simulator lowers them.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The most records of a change in one transaction.
    pub batch_records: usize,
    /// How long a deleted group is kept.
    pub kept_millis: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            batch_records: BATCH_RECORDS,
            kept_millis: KEPT_MILLIS,
        }
    }
}

pub struct Leader {
    mandate: (GroupId, Term),
    tenure: NonZeroU64,
    limits: Limits,
    directory: Directory,
    /// The term's first records, until the log has them all.
    initial: Option<Records>,
    /// The first batch is being written.
    unwritten: VecDeque<Records>,
    response: Changed,
    has_failed: bool,
    led: Duration,
    last_round: Duration,
    compare_interval: Duration,
}

impl Leader {
    /// `tenure` is a random number.
    pub fn new(mandate: (GroupId, Term), tenure: NonZeroU64, limits: Limits) -> Self {
        assert!(
            limits.batch_records >= 2,
            "a replacement swaps two records at once"
        );
        Self {
            mandate,
            tenure,
            limits,
            directory: Directory::new(Records::default(), Now::default()),
            initial: None,
            unwritten: VecDeque::new(),
            response: Changed::default(),
            has_failed: false,
            led: Duration::ZERO,
            last_round: Duration::ZERO,
            compare_interval: COMPARE_INTERVALS[0],
        }
    }

    pub fn step(&mut self, view: &View, input: Input) -> Step {
        let mut change = match input {
            Input::Loaded { log, copy } => return self.on_loaded(view, log, copy),
            Input::Written(outcome) => return self.on_written(view, outcome),
            Input::Round(began) => {
                let elapsed = began.saturating_sub(std::mem::replace(&mut self.last_round, began));
                self.led += elapsed.min(LONGEST_ROUND);
                let (led, millis) = (self.led, view.millis);
                self.begin_change(view)?.tick(Now { led, millis })
            }
            Input::Order(order) => decide(self.begin_change(view)?, &order)?,
            Input::Enrol(nodes) => self.begin_change(view)?.enrol(nodes)?,
        };
        let mut batches = change.batches_of(&self.directory.cluster(), self.limits.batch_records);
        tenures::mark(&mut batches, self.directory.catalog(), self.tenure.get());
        (self.unwritten, self.response) = (batches.into(), change.response);
        self.advance(view, None)
    }

    fn begin_change(&mut self, view: &View) -> Result<&mut Directory, Status> {
        self.check(view)?;
        assert!(self.unwritten.is_empty(), "two changes overlap");
        Ok(&mut self.directory)
    }

    /// The founder fills a new log from its copy. The cluster's record comes last, so a log that has it is complete.
    fn on_loaded(&mut self, view: &View, mut log: Records, copy: Records) -> Step {
        if log.cluster.is_none() {
            self.unwritten = split(
                copy.nodes.clone(),
                copy.groups.clone(),
                self.limits.batch_records,
            )
            .into();
            self.unwritten.back_mut().ok_or_else(no_leader)?.cluster = copy.cluster;
            log = copy;
        }
        self.initial = Some(log);
        self.advance(view, None)
    }

    fn on_written(&mut self, view: &View, outcome: Result<(), Status>) -> Step {
        outcome.inspect_err(|_| self.has_failed = true)?;
        let batch = self.unwritten.pop_front().expect("a write was under way");
        if self.initial.is_some() {
            return self.advance(view, None);
        }
        self.directory.apply(batch.clone());
        self.advance(view, Some(batch))
    }

    fn advance(&mut self, view: &View, mut written: Option<Records>) -> Step {
        if let Some(batch) = self.unwritten.front() {
            return Ok((written, Next::Write(batch.clone())));
        }
        if let Some(log) = self.initial.take() {
            check_log(self.mandate.0, &log.cluster.unwrap_or_default(), &view.copy)?;
            let (led, millis) = (self.led, view.millis);
            self.directory =
                Directory::keeping(self.limits.kept_millis, log.clone(), Now { led, millis });
            self.check_history(view)?;
            (self.last_round, written) = (view.now, Some(log));
        }
        Ok((written, Next::Done(std::mem::take(&mut self.response))))
    }

    /// The term, unless it is over.
    pub fn check(&self, view: &View) -> Result<Term, Status> {
        check_log(self.mandate.0, &self.directory.cluster(), &view.copy)?;
        self.check_history(view)?;
        let leads = view.mandate == Some(self.mandate) && !self.has_failed;
        leads.then_some(self.mandate.1).ok_or_else(no_leader)
    }

    fn check_history(&self, view: &View) -> Result<(), Status> {
        if self.directory.catalog().contradicts_copy(&view.copy) {
            return Err(two_histories());
        }
        Ok(())
    }

    /// Whether a round or a response to a report needs a read index first. A paused leader may have been deposed.
    pub fn was_paused(&self, now: Duration) -> bool {
        now >= self.last_round + 2 * LONGEST_ROUND
    }

    /// Takes a report at any time. Returns whether it calls for a round.
    pub fn on_report(&mut self, report: ReportRequest) -> bool {
        self.directory.observe(report)
    }

    /// The nodes whose copies are to be compared now, and the interval until the next comparison.
    pub fn next_comparison(&mut self, own: NodeId) -> (Vec<NodeId>, Duration) {
        let nodes = strangers(&self.directory, own);
        self.compare_interval = match nodes[..] {
            [] => COMPARE_INTERVALS[0],
            _ => COMPARE_INTERVALS[1].min(2 * self.compare_interval),
        };
        (nodes, self.compare_interval)
    }

    pub fn directory(&self) -> &Directory {
        &self.directory
    }
}
