//! The end of every run: all faults end, and the group must elect, commit and read.
//!
//! A minority that is down stays down at first, and the others must serve without it.

use multiraft_engine::raft::Group;
use multiraft_engine::raft::membership::MemberRole;
use multiraft_engine::types::Index;

use super::{Act, Changes, Fate, Flag, Replica, Step, World};
use crate::judge::{Node, Nodes, Rule, Situation, Verdict, id_of};

/// Election timeouts in which a healthy group must serve. Elections are drawn, and a stand-in waits for five timeouts.
const DEADLINE_TIMEOUTS: u32 = 100;
/// Election timeouts for a group that may have lost its quorum for good.
const DOUBTFUL_TIMEOUTS: u32 = 8;
/// Steps that may follow from one tick, or from one message that the faults have left in flight.
const MOST_STEPS: usize = 5_000;

impl World {
    /// See the module's documentation.
    pub fn heal(&mut self) -> Verdict {
        for node in self.setup.all().iter() {
            if self.replicas[node].is_fenced() {
                self.take(Step::At(node, Act::Crash))?;
            }
            self.take(Step::At(node, Act::Resume))?;
            self.take(Step::At(node, Act::FreeDisk))?;
        }
        self.drain()?;
        let down = self.nodes_where(Replica::is_down);
        let lacks_member = !(down & self.judge.configuration().all()).is_empty();
        if lacks_member && self.can_spare(down) {
            let lack = self.await_service(DEADLINE_TIMEOUTS, |world| world.can_spare(down))?;
            match lack {
                None => self.judge.tally.count(Situation::MinorityDown),
                Some(_) if !self.can_spare(down) => {}
                Some(lack) => {
                    return self.lacks_progress(&format!("{lack} while {down} stay down"));
                }
            }
        }
        for node in down.iter() {
            self.take(Step::At(node, Act::Start))?;
        }
        let is_bearable = self.is_bearable();
        let timeouts = if is_bearable {
            DEADLINE_TIMEOUTS
        } else {
            DOUBTFUL_TIMEOUTS
        };
        match self.await_service(timeouts, |_| true)? {
            None => {
                self.judge.tally.count(Situation::Healed);
                self.dismiss_outcasts()
            }
            Some(lack) if is_bearable && self.is_bearable() => self.lacks_progress(&lack),
            Some(_) => {
                self.judge.tally.count(Situation::QuorumLost);
                Ok(())
            }
        }
    }

    fn lacks_progress(&self, lack: &str) -> Verdict {
        let ticks = DEADLINE_TIMEOUTS * self.setup.election_ticks();
        Rule::Progress.broken(format!("{ticks} ticks after the last fault, {lack}"))
    }

    /// Runs the nodes that are up until the group has served a write and a read. Returns what it lacks otherwise.
    fn await_service(
        &mut self,
        timeouts: u32,
        has_chance: impl Fn(&Self) -> bool,
    ) -> Verdict<Option<String>> {
        self.drain()?;
        self.report_connections()?;
        let (earlier, election_ticks) = (self.judge.last_request(), self.setup.election_ticks());
        let mut written = None;
        for tick in 0..timeouts * election_ticks {
            if tick % election_ticks == 0 {
                if !has_chance(self) {
                    break;
                }
                self.operate()?;
            }
            if let Some(leader) = self.newest_leader() {
                self.serve(leader, earlier)?;
            }
            if self.judge.last_committed > earlier {
                written.get_or_insert(self.judge.commit());
            }
            let is_read = self.judge.last_answered > earlier;
            let has_served = is_read && written.is_some_and(|it| self.laggard(it).is_none());
            if has_served || self.judge.has_ended {
                return Ok(None);
            }
            self.take(Step::Tick(self.setup.all(), 1))?;
            self.drain()?;
        }
        Ok(Some(
            match (self.newest_leader(), written.map(|it| self.laggard(it))) {
                (None, _) => "the group has no leader".to_owned(),
                (Some(_), None) => "the group commits no proposal".to_owned(),
                (Some(_), Some(Some(node))) => format!("n{node} does not catch up"),
                (Some(_), Some(None)) => "the group answers no read".to_owned(),
            },
        ))
    }

    /// Each transport reports the connections that have ended. A group that quiesces for hours depends on that.
    fn report_connections(&mut self) -> Verdict {
        if !self.setup.quiesces_for_good() {
            return Ok(());
        }
        for node in self.setup.all().iter() {
            for peer in self.replicas[node].unreported.iter() {
                self.take(Step::At(node, Act::PeerDown(peer)))?;
            }
        }
        self.drain()
    }

    /// Whether a quorum with all data is sure to be left.
    fn is_bearable(&self) -> bool {
        let has_only_newcomers = (self.judge.in_doubt() - self.judge.newcomers()).is_empty();
        let is_whole = self.damaged.is_empty() && has_only_newcomers;
        is_whole || self.can_spare(Nodes::default())
    }

    /// Whether the group must serve without these nodes, and without those that may lack their data.
    fn can_spare(&self, down: Nodes) -> bool {
        let unfit = self.nodes_where(|it| it.is_dead || it.is_former_witness);
        let (absent, in_doubt) = (down | unfit | self.damaged, self.judge.in_doubt());
        self.judge.has_quorum_without(absent | in_doubt)
            || self
                .judge
                .has_all_voters_without(absent | self.judge.newcomers())
    }

    /// Whether a replica reports that its group waits for this node, which an uncommitted change may add.
    fn is_awaited(&self, node: Node) -> bool {
        let replicas = self.setup.all().iter().map(|it| &self.replicas[it]);
        (replicas.filter_map(|it| it.core())).any(|it| it.awaited_voters().contains(&id_of(node)))
    }

    /// An operator starts the members and awaited nodes that have no replica, exports the replicas that are set aside, and restarts a leader that
    /// leads on after its removal.
    fn operate(&mut self) -> Verdict {
        let members = self.judge.configuration();
        // A replica that has lost something returns by changes, which wait for the end of a joint configuration.
        let blocks_return = !members.outgoing.is_empty() && !self.damaged.is_empty();
        if let Some(leader) = self.newest_leader().filter(|_| blocks_return) {
            self.take(Step::At(leader, Act::Change(Changes::default())))?;
        }
        for node in self.setup.all().iter() {
            self.take(Step::At(node, Act::Export))?;
            let replica = &self.replicas[node];
            let core = replica.core();
            let is_wanted =
                members.all().contains(node) || (core.is_none() && self.is_awaited(node));
            if is_wanted && core.is_none_or(Group::is_joining) {
                let role = if members.learners.contains(node) {
                    MemberRole::Learner
                } else {
                    MemberRole::Voter
                };
                self.take(Step::At(node, Act::Join(role)))?;
            } else if replica.leads()
                && core.is_some_and(|it| !it.configuration().contains(it.node()))
            {
                self.take(Step::At(node, Act::Restart))?;
            }
        }
        Ok(())
    }

    /// Proposes and reads, unless a request after the `earlier` ones has succeeded.
    fn serve(&mut self, leader: Node, earlier: u64) -> Verdict {
        let raft = self.replicas[leader].core();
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
        let newest = leaders.max_by_key(|it| it.core().map(Group::term));
        newest.map(|it| it.node)
    }

    /// A running member that has not applied this entry, or is still in doubt.
    fn laggard(&self, index: Index) -> Option<Node> {
        let configuration = self.judge.configuration();
        let mut members = configuration.all();
        // A joint configuration cannot end after each new voter with data has lost it, and no member returns before that end.
        let holders = configuration.voters - configuration.witnesses;
        if !configuration.outgoing.is_empty() && (holders - self.damaged).is_empty() {
            members = members - self.damaged;
        }
        // A wiped member may have to wait for an operator who removes it.
        let needs_operator = self.setup.has(Flag::NoRejoins) || self.setup.has(Flag::Invited);
        let is_due = |it: &Replica| it.process.is_some() && !(needs_operator && it.wipes > 0);
        let in_doubt = self.judge.in_doubt();
        let lags =
            |it: &Replica| is_due(it) && (it.applied() < index || in_doubt.contains(it.node));
        members.iter().find(|&node| lags(&self.replicas[node]))
    }

    /// The next step of a group without faults, if no clock has to tick for it.
    pub fn due(&self) -> Option<Step> {
        let mut replicas = self.replicas.iter();
        let work = replicas.find_map(|it| Some(Step::At(it.node, it.work().next()?)));
        let has_messages = !self.network.is_empty();
        work.or_else(|| has_messages.then(|| Step::Message(Fate::Deliver, self.network.address(0))))
    }

    /// Finishes all work, and delivers all messages in order.
    pub(super) fn drain(&mut self) -> Verdict {
        for _ in 0..MOST_STEPS * self.network.len().max(1) {
            let Some(step) = self.due() else {
                return Ok(());
            };
            self.take(step)?;
        }
        Rule::Progress.broken("the replicas answer each other without an end".to_owned())
    }
}
