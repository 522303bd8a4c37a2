//! The losses of a state, a log, a record, a disk or a quorum.

use multiraft_engine::description::{Description, Standing};
use multiraft_engine::raft::membership::Membership;
use multiraft_engine::raft::message::Message;
use multiraft_engine::shard::ShardInput;
use multiraft_engine::traits::StoredNode;
use multiraft_engine::types::Index;

use super::{Contents, Disk, Flag, Letter, Remains, Replica, World};
use crate::judge::{Node, Nodes, Situation, Verdict, id_of};
use crate::stored::StoredLog;

impl World {
    /// The group must make progress only if it can do without this node.
    pub(super) fn count_loss(&mut self, node: Node) {
        self.damaged = self.damaged | Nodes::of(node);
    }

    /// Restarts a node that has lost something.
    pub(super) fn damage(&mut self, node: Node, lose: impl FnOnce(&mut Replica)) -> Verdict<bool> {
        self.crash(node);
        lose(&mut self.replicas[node]);
        self.start(node)
    }

    pub(super) fn is_member(&self, node: Node) -> bool {
        let replica = &self.replicas[node];
        replica.standing() == Standing::Member && !replica.is_dead && self.judge.counts(node)
    }

    /// Counts the loss of a member's state, snapshot or entry. Returns whether the node is a member with data.
    fn loses_data(&mut self, node: Node) -> bool {
        let has_data = self.is_member(node) && !self.replicas[node].disk.description.is_witness;
        if has_data {
            self.count_loss(node);
            self.judge.on_data_lost(node);
        }
        has_data
    }

    pub(super) fn lose_state(&mut self, node: Node) -> Verdict<bool> {
        if !self.loses_data(node) {
            return Ok(false);
        }
        self.damage(node, |it| *it.storage.contents() = Contents::default())
    }

    pub(super) fn damage_state(&mut self, node: Node) -> bool {
        let is_damaged = self.loses_data(node);
        self.replicas[node].storage.contents().is_damaged |= is_damaged;
        is_damaged
    }

    pub(super) fn damage_snapshot(&mut self, node: Node) -> bool {
        let has_file = !self.replicas[node].storage.contents().files.is_empty();
        let is_damaged = has_file && self.loses_data(node);
        if let Some(newest) = self.replicas[node].storage.contents().files.last_mut() {
            newest.is_damaged |= is_damaged;
        }
        is_damaged
    }

    pub(super) fn damage_entry(&mut self, node: Node) -> bool {
        let entry = self.replicas[node].disk.log.entries.iter().nth_back(1);
        let Some(index) = entry.map(|it| it.index).filter(|_| self.loses_data(node)) else {
            return false;
        };
        let replica = &mut self.replicas[node];
        replica.disk.log.damaged = Some(index);
        if let Some(process) = &replica.process {
            process.log.damage(index);
        }
        true
    }

    /// A repair quarantines the replica. Its state and its snapshots stay.
    pub(super) fn lose_log(&mut self, node: Node, remains: Remains) -> Verdict<bool> {
        if !self.is_member(node) {
            return Ok(false);
        }
        self.count_loss(node);
        self.judge.on_log_lost(node);
        self.damage(
            node,
            |Replica {
                 disk,
                 founding,
                 copy,
                 ..
             }| {
                let (readable, log) = match remains {
                    Remains::First => (founding.as_ref().unwrap_or(disk), StoredLog::default()),
                    Remains::Last => (&*disk, StoredLog::with_vote_of(disk.log.hard_state)),
                };
                let description = Description::lost(readable.meta.as_deref());
                (*disk, *copy) = (Disk::new(log, description), None);
            },
        )
    }

    /// A repair or an older volume takes all that a former member has of the group. The node keeps its incarnation.
    pub(super) fn forget(&mut self, node: Node) -> Verdict<bool> {
        self.replace_record(node, Disk::default())
    }

    /// A former member that has left twice gets the record of the earlier removal.
    pub(super) fn roll_back_record(&mut self, node: Node) -> Verdict<bool> {
        match self.replicas[node].records.iter().nth_back(1) {
            Some(record) => self.replace_record(node, record.clone()),
            None => Ok(false),
        }
    }

    fn replace_record(&mut self, node: Node, record: Disk) -> Verdict<bool> {
        let replica = &self.replicas[node];
        if !self.judge.is_former_member(node) || replica.is_dead || replica.disk.meta.is_none() {
            return Ok(false);
        }
        // A blank founder would believe this node that the group is new.
        if !self.judge.forgetful().is_empty() {
            return Ok(false);
        }
        // The other voters may still need the vote of a replica that they have not dismissed.
        if replica.standing() != Standing::Left {
            self.count_loss(node);
        }
        self.judge.on_record_lost(node, self.steps);
        self.drop_letters_of_outcasts(node);
        self.damage(node, |it| {
            (it.disk, it.founding, it.copy) = (record, None, None);
            *it.storage.contents() = Contents::default();
        })
    }

    /// A node without its records knows of no recovery, so it would follow the history of the members that one has excluded.
    fn drop_letters_of_outcasts(&mut self, node: Node) {
        let outcasts = self.nodes_where(|it| it.is_dead);
        self.network
            .retain(|letter| letter.to != node || !outcasts.contains(letter.from));
    }

    /// A founder gets its founding call again on an empty disk. A second such node, or one that has ever been the sole voter,
    /// could found the group a second time.
    pub(super) fn wipe(&mut self, node: Node) -> Verdict<bool> {
        let is_first = self.replicas.iter().all(|it| it.wipes == 0);
        let may_found = self.setup.founders().contains(node) && !self.judge.was_sole_voter(node);
        if !(is_first && may_found && self.replace_disk(node)?) {
            return Ok(false);
        }
        self.bootstrap(node).map(|()| true)
    }

    /// The core notices a member's new disk only where its former incarnation is recorded, so no other loss is possible here.
    pub(super) fn replace_disk(&mut self, node: Node) -> Verdict<bool> {
        if !(self.setup.has(Flag::Incarnations) && self.is_member(node) && self.is_recorded(node)) {
            return Ok(false);
        }
        if !self.judge.forgetful().is_empty() {
            return Ok(false); // a blank founder would believe this node that the group is new
        }
        self.judge.on_amnesia(node, self.steps);
        // A vote names no incarnation. It ends with its connection, which has carried the later record of that incarnation.
        let is_vote = |it: &Letter| {
            matches!(
                it.envelope.message.without_doubt(),
                Message::RequestVoteResponse { .. }
            )
        };
        self.network
            .retain(|letter| letter.to != node || !is_vote(letter));
        self.drop_letters_of_outcasts(node);
        self.judge.tally.count(Situation::Wiped);
        self.count_loss(node);
        self.damage(node, |it| {
            (it.disk, it.records, it.wipes) = (Disk::default(), Vec::new(), it.wipes + 1);
            (it.founding, it.copy, it.node_record) = (None, None, StoredNode::default());
            *it.storage.contents() = Contents::default();
        })
    }

    /// Whether each replica and each snapshot knows the node's incarnation.
    fn is_recorded(&self, node: Node) -> bool {
        let own = self.replicas[node].incarnation(&self.setup);
        let latest = self.judge.configuration().index;
        let knows =
            |membership: &Membership| membership.incarnations.get(&id_of(node)) == Some(&own);
        let is_informed = |replica: &Replica| {
            let membership = &replica.disk.description.membership;
            let is_current = membership.index == latest && knows(membership);
            let contents = replica.storage.contents();
            (!replica.exists() || (replica.standing() == Standing::Member && is_current))
                && contents
                    .files
                    .iter()
                    .all(|it| knows(&it.snapshot.membership))
        };
        let carries_record = |letter: &Letter| match &letter.envelope.message {
            Message::InstallSnapshot { snapshot } => knows(&snapshot.membership),
            _ => true,
        };
        self.replicas.iter().all(is_informed) && self.network.iter().all(carries_record)
    }

    /// An operator asks this node to go on with the running members of its membership. If all members run, it survives alone.
    /// All other replicas end for good, unless the node refuses. Their messages stay in flight.
    pub(super) fn recover(&mut self, node: Node) -> Verdict<bool> {
        let heir = &self.replicas[node];
        let core = heir.core().expect("the caller has looked");
        let members: Nodes = core.membership().members.keys().collect();
        let mut survivors =
            members & self.nodes_where(|it| it.core().is_some() && self.is_member(it.node));
        if survivors == members {
            survivors = Nodes::of(node);
        }
        let (named, seen) = (survivors.iter().map(id_of).collect(), core.recovery_basis());
        if heir.is_fenced() || core.check_recovery(&named, seen).is_err() {
            return Ok(false);
        }
        let outcasts = self.nodes_where(|it| it.exists() || members.contains(it.node)) - survivors;
        self.judge.on_cast_out(outcasts, self.now);
        for outcast in outcasts.iter() {
            self.crash(outcast);
            if self.is_member(outcast) {
                self.check_export(outcast)?;
            }
            self.replicas[outcast].is_dead = true;
            self.count_loss(outcast);
        }
        // An heir without entries founds the group a second time, and gives way if it meets the first history.
        if seen.last.0 == Index::ZERO && self.setup.has(Flag::Incarnations) {
            self.network.retain(|it| !outcasts.contains(it.from));
        }
        for letter in &mut *self.network {
            letter.is_late |= outcasts.contains(letter.from);
        }
        let request = ShardInput::Recover(self.setup.group(), named, seen, Box::new(drop));
        self.process(node).push(request);
        Ok(true)
    }
}
