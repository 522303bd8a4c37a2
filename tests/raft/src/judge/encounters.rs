//! The rare situations in which a message can reach a replica, early or late. No rule is checked here.

use multiraft_engine::block::EntryKind;
use multiraft_engine::description::Standing;
use multiraft_engine::raft::conf_change::ConfChange;
use multiraft_engine::raft::message::{Envelope, Message};
use multiraft_engine::types::Index;

use super::{Configuration, End, Judge, Node, Nodes, Situation, View, epoch};
use crate::model::Flag;

impl Judge {
    /// The configuration that the next change behind this index makes, in the log with this end.
    pub(super) fn next_configuration(&self, end: End, after: Index) -> Option<Configuration> {
        self.configuration_after(end, self.configuration_at(after), after)
    }

    /// The same, if `present` is the configuration at that index.
    pub(super) fn configuration_after(
        &self,
        end: End,
        present: Configuration,
        after: Index,
    ) -> Option<Configuration> {
        (after.0 + 1..=end.1.0).map(Index).find_map(|index| {
            let term = self.leaderships.term_at(end, index)?;
            let content = self.leaderships.content((term, index));
            let (_, payload) = content.filter(|it| it.0 == EntryKind::ConfChange)?;
            present.after(&ConfChange::decode(payload).ok()?, index)
        })
    }

    /// Whether the log has an uncommitted change that takes a voter's vote.
    pub(super) fn takes_vote(&self, view: View) -> bool {
        let present = self.configuration_at(view.commit);
        let next = self.next_configuration(view.end, view.commit);
        next.is_some_and(|next| !(present.voting() - next.voting()).is_empty())
    }

    /// A candidate with this log is elected, while another replica has a log that conflicts with it.
    pub(super) fn count_branches(&mut self, leader: Node, own: View) {
        for node in (self.setup.all() - Nodes::of(leader)).iter() {
            let other = self.records[node].memory;
            if self.leaderships.holds(own.end, other.end) {
                continue;
            }
            self.tally.count_if(
                other.end != self.records[node].disk.end,
                Situation::UnwrittenBranch,
            );
            if other.end > own.end && self.takes_vote(own) {
                self.tally.count(Situation::RemovalRevived);
            } else if self.takes_vote(other) {
                self.tally.count(Situation::RemovalPassedOver);
            }
        }
    }

    /// A replica has learnt something that it must respect in its next response.
    pub(super) fn count_news(&mut self, old: View, new: View) {
        let leadership = self.leaderships.get(new.term);
        let has_conflict = leadership.is_some_and(|it| it.term_at(new.end.1) != Some(new.end.0));
        self.tally.count_if(
            old.standing == Standing::Member && new.commit > old.commit && has_conflict,
            Situation::CommitBeforeTail,
        );
        let is_inherited = new.end > old.end && new.end.0 < new.term;
        self.tally.count_if(
            is_inherited && Index::ZERO < new.commit && new.commit < new.end.1,
            Situation::InheritedTail,
        );
        if new.commit > old.commit && new.end.0 < new.term {
            let is_outranked = self.outranking_node(new).is_some();
            self.tally
                .count_if(is_outranked, Situation::CommitOutranked);
        }
        self.tally.count_if(
            new.uncounted > old.uncounted && new.end.1 > Index::ZERO,
            Situation::ToldUncounted,
        );
    }

    /// Returns a node whose log is more up to date than this one, although it lacks this replica's committed entries.
    fn outranking_node(&self, own: View) -> Option<Node> {
        if self.has_recovery() {
            return None; // The log of a recovery outranks those of its outcasts by design.
        }
        let committed = (self.leaderships.term_at(own.end, own.commit)?, own.commit);
        self.setup.all().iter().find(|&node| {
            let end = self.records[node].memory.end;
            end > own.end && !self.leaderships.holds(end, committed)
        })
    }

    /// Returns such a node, and the node that it outranks.
    pub fn outranked_pair(&self) -> Option<(Node, Node)> {
        let pair = |node: Node| Some((self.outranking_node(self.records[node].memory)?, node));
        self.setup.all().iter().find_map(pair)
    }

    /// A shard applies a committed change in its next turn, unless other work is in the way.
    pub(super) fn count_waiting_change(&mut self, view: View, is_unread: bool) {
        if self.configuration_at(view.commit).index > view.membership {
            self.tally.count_if(!is_unread, Situation::ChangeWaits);
            self.tally.count_if(is_unread, Situation::ChangeUnread);
        }
    }

    /// A membership leaves for this node.
    pub(super) fn count_telling(&mut self, node: Node, configuration: Index) {
        if self.configuration_at(configuration).all().contains(node) {
            return;
        }
        self.records[node].told_removal = Some(configuration);
        let own = self.records[node].memory;
        let is_news = own.standing == Standing::Member
            && own.membership < configuration
            && self.configuration_at(own.membership).all().contains(node);
        self.tally.count_if(is_news, Situation::RemovalTold);
    }

    /// A survivor has stored the term of a recovery, and may still hear from an outcast.
    pub(super) fn count_undone_removal(&mut self, node: Node) {
        let record = &self.records[node];
        if record.told_removal > Some(record.disk.membership) && epoch(record.disk.term) > 0 {
            let mut members = self.configuration_at(record.disk.membership).all().iter();
            let has_outcast = members.any(|it| self.records[it].is_dead);
            self.tally
                .count_if(has_outcast, Situation::RemovalRecovered);
        }
    }

    pub(super) fn count_logged_return(&mut self, node: Node, old: View, new: View) {
        let latest = self.configuration();
        let is_logged = (old.end.1.next()..=new.end.1).contains(&latest.index);
        let is_slow = self.setup.has(Flag::SlowApply) || self.setup.has(Flag::SlowDisk);
        let was_told = self.records[node].told_removal >= Some(new.membership.max(Index(1)));
        self.tally.count_if(
            was_told && is_slow && is_logged && latest.all().contains(node),
            Situation::ReturnLogged,
        );
    }

    pub(super) fn count_encounter(&mut self, node: Node, envelope: &Envelope, now: u64) {
        let record = self.records[node];
        let (own, is_current) = (record.memory, envelope.term >= record.memory.term);
        match &envelope.message {
            Message::RequestVote(_) if is_current => {
                let has_vote = self
                    .configuration_at(own.membership)
                    .voting()
                    .contains(node);
                let is_ahead = own.standing == Standing::Member && own.end.1 > own.membership;
                self.tally
                    .count_if(!has_vote && is_ahead, Situation::NonVoterAsked);
                self.tally
                    .count_if(self.is_bound(node, now), Situation::BoundVoterAsked);
                self.tally.count_if(
                    record.is_wiped && !self.counts(node),
                    Situation::AmnesiacAsked,
                );
            }
            Message::InstallSnapshot { snapshot } if is_current => {
                let has_tail = own.end.1 > snapshot.index && snapshot.index > own.commit;
                self.tally.count_if(has_tail, Situation::SnapshotOverTail);
                let is_held = self
                    .leaderships
                    .holds(own.end, (snapshot.term, snapshot.index));
                let is_news = snapshot.membership.index > own.membership;
                self.tally
                    .count_if(is_held && is_news, Situation::SnapshotIgnored);
                self.tally
                    .count_if(own.end != record.disk.end, Situation::SnapshotDuringWrite);
            }
            Message::RemovalNotice(report)
            | Message::CommitNotice(report)
            | Message::HistoryResponse(report) => {
                let is_out = |index| !self.configuration_at(index).all().contains(node);
                let is_undone = is_out(report.membership.index) && !is_out(self.commit());
                self.tally.count_if(is_undone, Situation::StaleRemoval);
            }
            _ => {}
        }
    }
}
