//! The end of every run: all faults end, and the group must elect, commit and read.

use multiraft_engine::raft::Group;
use multiraft_engine::raft::membership::MemberRole;
use multiraft_engine::types::Index;

use super::{Act, ELECTION_TICKS, Fate, Step, World};
use crate::judge::{Node, Rule, Situation, Verdict};

/// Ticks in which a healthy group must serve. Elections are drawn, and a stand-in waits for five timeouts.
const DEADLINE_TICKS: u32 = 100 * ELECTION_TICKS;
/// Ticks for a group that may have lost its quorum for good.
const DOUBTFUL_TICKS: u32 = 8 * ELECTION_TICKS;
/// Steps that may follow from one tick.
const MOST_STEPS: usize = 5_000;

impl World {
    /// See the module's documentation.
    pub fn heal(&mut self) -> Verdict {
        for node in self.setup.all().iter() {
            for act in [Act::Start, Act::Resume, Act::FreeDisk] {
                self.take(Step::At(node, act))?;
            }
        }
        self.drain()?;
        let is_bearable = self.is_bearable();
        let earlier = self.judge.last_request();
        let mut written = None;
        for tick in 0..if is_bearable {
            DEADLINE_TICKS
        } else {
            DOUBTFUL_TICKS
        } {
            if tick % ELECTION_TICKS == 0 {
                self.operate()?;
            }
            if let Some(leader) = self.newest_leader() {
                self.serve(leader, earlier)?;
            }
            if self.judge.last_committed > earlier {
                written.get_or_insert(self.judge.commit());
            }
            let is_read = self.judge.last_answered > earlier;
            if self.has_ended || (is_read && written.is_some_and(|it| self.laggard(it).is_none())) {
                self.judge.tally.count(Situation::Healed);
                return self.dismiss_outcasts();
            }
            self.take(Step::Tick(self.setup.all(), 1))?;
            self.drain()?;
        }
        if !is_bearable {
            self.judge.tally.count(Situation::QuorumLost);
            return Ok(());
        }
        let lack = match (self.newest_leader(), written.map(|it| self.laggard(it))) {
            (None, _) => "the group has no leader".to_owned(),
            (Some(_), None) => "the group commits no proposal".to_owned(),
            (Some(_), Some(Some(node))) => format!("n{node} does not catch up"),
            (Some(_), Some(None)) => "the group answers no read".to_owned(),
        };
        Rule::Progress.broken(format!(
            "{DEADLINE_TICKS} ticks after the last fault, {lack}"
        ))
    }

    /// Whether a quorum with all data is sure to be left. One loss is bearable among three voters, unless a witness
    /// may be the only other holder of an entry.
    fn is_bearable(&self) -> bool {
        let has_spare = self.setup.voters.len() >= 3 && self.setup.witnesses.is_empty();
        self.losses == 0 || (self.losses == 1 && has_spare && !self.has_changed_members)
    }

    /// An operator starts the members that have no replica, and restarts a leader that leads on after its removal.
    fn operate(&mut self) -> Verdict {
        let members = self.judge.configuration();
        for node in self.setup.all().iter() {
            let replica = &self.replicas[node];
            let raft = replica.raft.as_ref();
            if members.all().contains(node) && raft.is_none_or(Group::is_joining) {
                let role = if members.learners.contains(node) {
                    MemberRole::Learner
                } else {
                    MemberRole::Voter
                };
                self.take(Step::At(node, Act::Join(role)))?;
            } else if replica.leads()
                && raft.is_some_and(|it| !it.configuration().contains(it.node()))
            {
                self.take(Step::At(node, Act::Restart))?;
            }
        }
        Ok(())
    }

    /// Proposes and reads, unless a request after the `earlier` ones has succeeded.
    fn serve(&mut self, leader: Node, earlier: u64) -> Verdict {
        let raft = self.replicas[leader].raft.as_ref();
        if raft.is_some_and(|raft| raft.log().commit() < raft.log().last()) {
            return Ok(()); // further requests would only lengthen the log
        }
        if self.judge.last_committed <= earlier {
            self.take(Step::At(leader, Act::Propose))?;
        }
        if self.judge.last_answered <= earlier {
            self.take(Step::At(leader, Act::Read))?;
        }
        self.drain()
    }

    fn newest_leader(&self) -> Option<Node> {
        let leaders = self.replicas.iter().filter(|it| it.leads());
        let newest = leaders.max_by_key(|it| it.raft.as_ref().map(Group::term));
        newest.map(|it| it.node)
    }

    /// A living member that has not applied this entry.
    fn laggard(&self, index: Index) -> Option<Node> {
        let mut members = self.judge.configuration().all().iter();
        members.find(|&node| self.replicas[node].disk.state < index && !self.replicas[node].is_dead)
    }

    /// The next step of a group without faults, if no clock has to tick for it.
    pub fn due(&self) -> Option<Step> {
        let mut replicas = self.replicas.iter();
        let work = replicas.find_map(|it| Some(Step::At(it.node, it.work().next()?)));
        let has_messages = !self.network.is_empty();
        work.or_else(|| has_messages.then(|| Step::Message(Fate::Deliver, self.address(0))))
    }

    /// Finishes all work, and delivers all messages in order.
    fn drain(&mut self) -> Verdict {
        for _ in 0..MOST_STEPS {
            let Some(step) = self.due() else {
                return Ok(());
            };
            self.take(step)?;
        }
        Rule::Progress.broken("the replicas answer each other without an end".to_owned())
    }
}
