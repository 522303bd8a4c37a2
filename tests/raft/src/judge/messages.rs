//! Messages, as they leave and arrive.

use multiraft_engine::block::Block;
use multiraft_engine::raft::message::{AppendResponse, Message};

use super::{Judge, Nodes, Record, Situation, Verdict};
use crate::model::{Flag, Letter};

impl Judge {
    /// A message leaves a node.
    pub fn on_sent(&mut self, letter: &Letter, now: u64) -> Verdict {
        let Letter { from, to, .. } = *letter;
        let (term, mark) = (letter.envelope.term, letter.envelope.message.doubt());
        match letter.envelope.message.without_doubt() {
            Message::RequestVote(request) => {
                self.campaigns.push((from, term, request.configuration));
                Ok(())
            }
            Message::ReadIndex { .. } => self.check_forwarded_read(from),
            Message::RequestVoteResponse {
                granted: true,
                last_index,
                last_term,
            } => self.check_vote(from, to, term, (*last_term, *last_index), mark),
            Message::AppendEntriesResponse(
                AppendResponse::Accepted { last } | AppendResponse::NoRoom { last },
            ) => self.check_acknowledgement(letter, *last),
            Message::AppendEntries { blocks, .. } => self.check_append(from, to, term, blocks),
            Message::InstallSnapshot { snapshot } => self.check_snapshot(from, snapshot),
            Message::Heartbeat { read_round, .. } => {
                if self.setup.has(Flag::Leases) {
                    // The first tick of a timeout can come at once.
                    let until = now + u64::from(self.setup.election_ticks()) - 1;
                    self.leaderships
                        .sent_by(from, term)?
                        .rounds
                        .push((*read_round, until));
                }
                Ok(())
            }
            Message::HeartbeatResponse { read_round } => self.check_echo(from, term, *read_round),
            Message::RemovalNotice(report)
            | Message::CommitNotice(report)
            | Message::HistoryResponse(report) => {
                self.count_telling(to, report.membership.index);
                self.check_told(from, &report.membership)
            }
            Message::TimeoutNow => {
                self.leaderships.sent_by(from, term)?.has_handed_over = true;
                self.tally.count(Situation::Transfer);
                self.check_former_lease(from, "hands over", now)
            }
            Message::Quiesce { .. } => {
                self.tally.count(Situation::Quiesced);
                Ok(())
            }
            Message::ReadIndexResponse {
                request,
                index: Some(index),
            } => self.check_read_index(from, *request, *index, letter.origin.is_batched, now),
            _ => Ok(()),
        }
    }

    /// A message is about to be an input.
    pub fn on_received(&mut self, letter: &Letter, now: u64) {
        self.count_encounter(letter.to, &letter.envelope, now);
        let (from, term, commit) = (letter.from, letter.envelope.term, self.commit());
        let Record {
            memory,
            offered,
            told_terms,
            ..
        } = &mut self.records[letter.to];
        match &letter.envelope.message {
            Message::RequestVote(_) => self.on_vote_requested(letter.to, from, term),
            Message::DoubtResponse { .. } => *told_terms = *told_terms | Nodes::of(from),
            Message::InstallSnapshot { snapshot } => *offered = snapshot.index.max(*offered),
            Message::AppendEntries {
                prev_index, blocks, ..
            } => *offered = blocks.last().map_or(*prev_index, Block::last).max(*offered),
            Message::RemovalNotice(report)
            | Message::CommitNotice(report)
            | Message::HistoryResponse(report) => {
                // A replica takes a commit index from the account of any peer but its leader.
                if !letter.origin.is_leader || term < memory.term {
                    *offered = commit.max(*offered);
                }
                self.on_account(letter.to, from, term, report.applied);
            }
            _ => {}
        }
        // A replica that may have forgotten a later term sends these, so they confirm no leader.
        let is_from_any_term = matches!(
            letter.envelope.message,
            Message::HistoryRequest { .. }
                | Message::DoubtRequest { .. }
                | Message::DoubtResponse { .. }
                | Message::InDoubt { .. }
        );
        let is_counted = !is_from_any_term
            && !letter.origin.is_in_doubt
            && (self.counts(from) || letter.origin.step < self.records[from].forgot_in);
        let leadership = self.leaderships.get_mut(term);
        if let Some(leadership) = leadership.filter(|it| it.node == letter.to && is_counted) {
            leadership.heard[from] = leadership.heard[from].max(Some(letter.origin.step));
            if let Message::HeartbeatResponse { read_round } = letter.envelope.message {
                leadership.leases[from] =
                    leadership.leases[from].max(leadership.lease_of(read_round));
            }
        }
    }
}
