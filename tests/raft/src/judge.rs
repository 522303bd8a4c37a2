//! The rules of Raft, checked from outside at the step that breaks them.
//!
//! The judge sees each replica's state after each input, its effects, its disk and its messages. It has its own record of
//! leaders, votes and committed entries, and its own quorum arithmetic. It calls none of the rules that it judges.
//!
//! Log matching makes that record small: a log is a prefix of the log of the leader that wrote its last entry. The judge
//! checks this at each change, and can then name any log by its [`End`].

mod absence;
mod clients;
mod commits;
mod configuration;
mod doubt;
mod electable;
mod elections;
mod encounters;
mod incarnations;
mod leadership;
mod logs;
mod messages;
mod nodes;
mod record;
mod recovery;
mod requests;
mod rule;
mod situation;
mod storage;
mod timers;
mod trust;

use multiraft_engine::description::Standing;
use multiraft_engine::raft::effects::Effects;
use multiraft_engine::raft::{Group, RoleName};
use multiraft_engine::types::{Index, Term};

pub(crate) use self::clients::ChangeResult;
use self::commits::Committed;
pub use self::configuration::Configuration;
pub use self::electable::{Demand, Stance, electable};
use self::elections::{Promise, Vote};
use self::incarnations::Incarnations;
use self::leadership::Leaderships;
pub use self::nodes::{MAX_NODE, Node, Nodes, id_of, node_of};
use self::record::{Record, View};
use self::recovery::Recovery;
pub(crate) use self::recovery::epoch;
use self::requests::Request;
pub use self::rule::{Rule, Verdict, Violation};
pub use self::situation::{Situation, Tally};
pub(crate) use self::storage::State;
pub(crate) use self::timers::AskedFollower;
use self::trust::Trust;
use crate::model::{Flag, Replica, Setup};

/// The term and the index of a log's last entry, in the order in which votes compare them (Raft §5.4.1).
pub type End = (Term, Index);

/// A value for each node.
type ByNode<T> = [T; MAX_NODE + 1];

/// See the module's documentation.
pub(crate) struct Judge {
    pub records: ByNode<Record>,
    pub tally: Tally,
    /// The newest proposal that is committed.
    pub last_committed: u64,
    /// The newest read that a client has got.
    pub last_answered: u64,
    /// The last member has left.
    pub has_ended: bool,
    /// Something has changed that decides an election.
    has_changed: bool,
    setup: Setup,
    leaderships: Leaderships,
    votes: Vec<Vote>,
    trust: ByNode<Trust>,
    /// From index 1 on.
    committed: Vec<Committed>,
    /// The first one, and one for each committed change that had an effect.
    configurations: Vec<Configuration>,
    /// What each of these configurations has recorded.
    incarnations: Vec<Incarnations>,
    /// The newest configuration with which each candidate has asked for votes in a term.
    campaigns: Vec<(Node, Term, Index)>,
    /// From number 1 on.
    requests: Vec<Request>,
    /// The number that a shard has given to each request, and the judge's.
    numbers: Vec<(u64, u64)>,
    /// The requests whose clients were told that they never take effect.
    failed: Vec<u64>,
    recoveries: Vec<Recovery>,
    /// The time until which a lease from before the last recovery can hold.
    former_lease_end: u64,
    /// See [`Self::holders_of_lost_entries`].
    losers: Nodes,
}

impl Judge {
    pub fn new(setup: Setup) -> Self {
        Self {
            records: [Record::NEW; MAX_NODE + 1],
            tally: Tally::default(),
            last_committed: 0,
            last_answered: 0,
            has_ended: false,
            has_changed: false,
            setup,
            leaderships: Leaderships::default(),
            votes: Vec::new(),
            trust: Default::default(),
            committed: Vec::new(),
            configurations: vec![Configuration::first(&setup)],
            incarnations: vec![Incarnations::default()],
            campaigns: Vec::new(),
            requests: Vec::new(),
            numbers: Vec::new(),
            failed: Vec::new(),
            recoveries: Vec::new(),
            former_lease_end: 0,
            losers: Nodes::default(),
        }
    }

    /// A running replica has had an input, or has ended a turn.
    pub fn observe(&mut self, raft: &Group, now: u64) -> Verdict {
        let (node, new) = (node_of(raft.node()), View::of_core(raft));
        if self.is_set_aside(raft) {
            return Ok(());
        }
        let old = std::mem::replace(&mut self.records[node].memory, new);
        if new != old {
            self.has_changed = true;
            let record = &mut self.records[node];
            record.max_applied = if new.role == old.role {
                record.max_applied.max(new.applied)
            } else {
                new.applied
            };
            self.check_role(node, old, new, now)?;
            self.check_log(node, raft.log(), old, new)?;
            if new.role == RoleName::Leader
                && old.role != new.role
                && self.setup.has(Flag::SlowReads)
            {
                let is_unread = raft.log().has_unscanned_entries() && self.takes_vote(new);
                self.tally.count_if(is_unread, Situation::UnreadChange);
            }
            if raft.requested_member().is_none() {
                self.count_logged_return(node, old, new);
            }
            self.count_news(old, new);
            if new.commit > self.commit() {
                self.check_former_lease(node, "commits", now)?;
            }
            self.check_commit(node, old, new)?;
            self.check_certainty(node, old, new)?;
            self.check_membership(node, raft, old, new)?;
            self.check_history(node, raft, old, new)?;
        }
        self.check_belief(node, raft, old)?;
        self.check_promise_known(node, raft, now)?;
        self.check_durable(node, raft.log().durable())?;
        self.check_progress(node, raft)
    }

    /// A replica that waits for its export applies its whole log. Only its messages are judged until its deletion, or until
    /// it runs again after a restart and its group has committed all that it has applied.
    fn is_set_aside(&mut self, raft: &Group) -> bool {
        let (node, log) = (node_of(raft.node()), raft.log());
        let resumes = self.records[node].is_set_aside
            && !raft.is_set_aside()
            && (log.term(log.commit())).is_some_and(|term| self.is_committed((term, log.commit())));
        let record = &mut self.records[node];
        if resumes {
            (record.memory, record.handed) = (View::of_core(raft), log.applying());
        }
        record.is_set_aside = raft.is_set_aside() || (record.is_set_aside && !resumes);
        record.is_set_aside
    }

    /// A turn has ended with these effects. Its messages are judged when they leave.
    pub fn on_effects(
        &mut self,
        raft: &Group,
        effects: &Effects,
        is_batched: bool,
        now: u64,
    ) -> Verdict {
        let node = node_of(raft.node());
        if self.is_set_aside(raft) {
            return Ok(());
        }
        if let Some((_, write)) = &effects.write {
            self.check_written(node, &write.blocks)?;
        }
        if let Some(snapshot) = &effects.install {
            // A replica whose state has failed begins again at index zero, if its log has all entries.
            if snapshot.index > Index::ZERO {
                self.check_snapshot(node, snapshot)?;
            }
            let record = &mut self.records[node];
            let is_restoring = record.installed > record.memory.applied;
            (record.handed, record.installed) = (snapshot.index, snapshot.index);
            self.tally
                .count_if(is_restoring, Situation::SnapshotDuringRestore);
            self.tally.count(Situation::Snapshot);
        }
        if self.has_recovery() && !is_batched {
            let mut envelopes = effects.send.iter().chain(&effects.send_when_durable);
            envelopes.try_for_each(|envelope| self.check_outcast(node, envelope))?;
        }
        self.check_applied(node, &effects.apply)?;
        let is_replaying = raft.log().applying() < raft.membership().index;
        self.tally.count_if(
            is_replaying && !effects.apply.is_empty(),
            Situation::Replaying,
        );
        for outcome in &effects.proposals {
            self.check_outcome(node, *outcome)?;
        }
        for read in &effects.reads {
            if let Ok(index) = read.index {
                self.tally.count_if(
                    raft.log().needs_or_restores_snapshot(),
                    Situation::StateMissing,
                );
                self.check_read_served(node, read.request, index, is_batched, now)?;
            }
        }
        Ok(())
    }

    /// A replica has nothing more to do in this step.
    pub fn on_turns_ended(&mut self, replica: &Replica) -> Verdict {
        let (node, Some(process)) = (replica.node, &replica.process) else {
            return Ok(());
        };
        if process.is_fenced || self.records[node].is_set_aside {
            return Ok(());
        }
        if process.is_idle() {
            self.check_idle(replica)?;
        }
        let Some(raft) = process.core() else {
            return Ok(());
        };
        if self.has_changed
            && let Err(invariant) = raft.check_invariants()
        {
            return Rule::Assertion.broken(format!("n{node} breaks its invariant \"{invariant}\""));
        }
        let Record { memory, disk, .. } = self.records[node];
        if self.has_changed && memory.standing == Standing::Member {
            self.count_waiting_change(memory, raft.log().has_unscanned_entries());
        }
        let has_rivals = raft.has_rivals() && !self.has_recovery();
        if has_rivals {
            return Rule::OneHistory.broken(format!("n{node} reports a conflict"));
        }
        if process.writes == 0 {
            Self::check_stored(node, memory, disk)?;
        }
        Ok(())
    }

    /// Returns whether the step has changed a replica's term, role, log or configuration.
    pub fn on_step_ended(&mut self) -> Verdict<bool> {
        let has_changed = std::mem::take(&mut self.has_changed);
        if has_changed {
            self.check_electable()?;
        }
        Ok(has_changed)
    }

    /// The disk has changed.
    fn on_disk(&mut self, replica: &Replica) -> Verdict {
        let (node, view) = (replica.node, View::of_disk(replica));
        let is_member = self.configuration_at(view.membership).all().contains(node);
        let record = &mut self.records[node];
        let old = std::mem::replace(&mut record.disk, view);
        record.was_witness |= replica.disk.description.is_witness;
        record.was_set_aside =
            view.standing == Standing::Left && (record.is_set_aside || record.was_set_aside);
        if view.standing == Standing::Left {
            (record.is_set_aside, record.promise) = (false, Promise::NONE);
        } else if record.is_set_aside {
            // It counts its whole log as committed. After a restart it may follow a leader again.
            let (commit, applied) = (old.commit.min(view.end.1), old.applied);
            record.disk = View {
                commit,
                applied,
                ..view
            };
            record.memory = record.disk;
            return Ok(());
        }
        if view.standing == Standing::Member
            && (old.standing, old.membership) != (view.standing, view.membership)
        {
            record.described = record.described.max(view.membership);
            if is_member && !self.is_disowned(node, view.membership) {
                let record = &mut self.records[node];
                record.joined = record.joined.max(view.membership);
                self.tally
                    .count_if(std::mem::take(&mut record.was_deleted), Situation::Returned);
            }
            self.tally.count_if(
                self.is_disowned(node, view.membership),
                Situation::Uncounted,
            );
            self.tally
                .count_if(self.are_all_recorded(), Situation::Recorded);
        }
        self.count_undone_removal(node);
        self.has_changed = true;
        self.check_pending_changes(replica.node, view)
    }

    pub fn on_crashed(&mut self, node: Node) {
        let record = &mut self.records[node];
        (record.memory, record.offered) = (record.disk, Index::ZERO);
        record.told_terms = Nodes::NONE;
        self.trust[node] = Trust::default();
        self.undo_votes(node);
        self.has_changed = true;
    }

    /// A node is about to start, and its disk may have changed.
    pub fn on_stopped(&mut self, replica: &Replica) -> Verdict {
        self.on_disk(replica)?;
        self.on_crashed(replica.node);
        let record = &mut self.records[replica.node];
        let contents = replica.storage.contents();
        record.found_snapshot = contents
            .files
            .last()
            .map_or(Index::ZERO, |it| it.snapshot.index);
        record.is_wiped = replica.wipes > 0;
        record.incarnation = replica.incarnation(&self.setup);
        Ok(())
    }

    /// A shard has restored a core from its disk, or has created one.
    pub fn on_started(&mut self, raft: &Group, now: u64) -> Verdict {
        let node = node_of(raft.node());
        self.on_crashed(node);
        if raft.is_joining() && self.records[node].disk.standing == Standing::Left {
            self.require_new_barrier(node);
        }
        let record = &mut self.records[node];
        let disk = record.disk;
        if record.is_set_aside {
            return Ok(());
        }
        (record.handed, record.installed) = (raft.log().applying(), Index::ZERO);
        // All that the core believes is checked as if it were new.
        (record.memory.commit, record.memory.standing) = (Index::ZERO, Standing::Left);
        Self::check_stored(node, View::of_core(raft), disk)?;
        let is_in_change = self.leaderships.changes_after(disk.end, disk.membership) > 0;
        self.tally
            .count_if(is_in_change, Situation::RestartInChange);
        let is_behind = self.configuration_at(disk.commit).index > disk.membership;
        self.tally
            .count_if(is_behind && is_in_change, Situation::RestartBehindChange);
        self.tally
            .count_if(self.is_bound(node, now), Situation::BoundVoterRestarts);
        self.observe(raft, now)
    }

    /// Whether the node's word counts. That of a wiped node does not, until its removal or its replacement is committed.
    pub fn counts(&self, node: Node) -> bool {
        self.records[node].counted_from < Index(u64::MAX)
    }

    /// A former member is about to lose its record of the group, or to get an older one.
    pub fn on_record_lost(&mut self, node: Node, step: u64) {
        self.on_amnesia(node, step);
        self.tally.count(Situation::RecordLost);
    }

    /// The node is about to lose its disk, or all that it has of the group.
    pub fn on_amnesia(&mut self, node: Node, step: u64) {
        let latest = self.configuration();
        let record = &mut self.records[node];
        (record.promise, record.has_forgotten) = (Promise::NONE, false);
        record.forgot_in = step;
        record.counted_from = if latest.all().contains(node) {
            Index(u64::MAX)
        } else {
            latest.index
        };
        for vote in self.votes.iter_mut().filter(|vote| vote.voter == node) {
            vote.is_forgotten = true;
        }
        for leadership in self.leaderships.iter_mut() {
            leadership.forgotten[node] = leadership.acknowledged[node];
        }
    }
}
