//! One node: what it has stored, and its process.

use std::sync::Arc;

use multiraft_engine::description::Standing;
use multiraft_engine::raft::{Group, RoleName};
use multiraft_engine::traits::StoredNode;
use multiraft_engine::types::Index;

use super::going_back::Volume;
use super::process::Process;
use super::storage::{Contents, Storage};
use super::{Act, Disk, Flag, Setup};
use crate::judge::{Node, Nodes};

/// See the module's documentation.
pub struct Replica {
    pub node: Node,
    /// `None`: the node is down.
    pub process: Option<Process>,
    /// The durable part of its log.
    pub disk: Disk,
    pub node_record: StoredNode,
    pub storage: Arc<Storage>,
    /// A copy of its volume, from since its replica was created.
    pub copy: Option<Box<Volume>>,
    /// Its log after the founding call, unless it has lost that disk or its record.
    pub founding: Option<Disk>,
    /// The record of each removal that its log has had, oldest first.
    pub records: Vec<Disk>,
    /// An operator adds it as a witness.
    pub is_witness: bool,
    /// It may return with a vote, and with the log of a witness that has no state.
    pub is_former_witness: bool,
    /// It never starts again.
    pub is_dead: bool,
    /// The peers whose connection has ended without its knowledge.
    pub unreported: Nodes,
    pub wipes: u64,
    pub starts: u64,
    pub last_tick: u64,
}

impl Replica {
    /// A node that is down, and has stored nothing.
    pub fn new(setup: &Setup, node: Node) -> Self {
        Self {
            node,
            process: None,
            disk: Disk::default(),
            storage: setup.storage(Contents::default()),
            node_record: StoredNode::default(),
            copy: None,
            founding: None,
            records: Vec::new(),
            is_witness: setup.witnesses.contains(node),
            is_former_witness: false,
            is_dead: false,
            unreported: Nodes::default(),
            wipes: 0,
            starts: 0,
            last_tick: 0,
        }
    }

    /// `None`: the node is down, or has no replica.
    pub fn core(&self) -> Option<&Group> {
        self.process.as_ref()?.core()
    }

    pub fn standing(&self) -> Standing {
        self.disk.description.standing
    }

    /// Whether it has a replica, in memory or on its disk.
    pub fn exists(&self) -> bool {
        self.standing() != Standing::Left || self.core().is_some()
    }

    pub fn is_down(&self) -> bool {
        self.process.is_none() && !self.is_dead
    }

    pub fn is_stalled(&self) -> bool {
        self.process.as_ref().is_some_and(|it| it.is_stalled)
    }

    pub fn is_fenced(&self) -> bool {
        self.process.as_ref().is_some_and(|it| it.is_fenced)
    }

    pub fn leads(&self) -> bool {
        self.core().is_some_and(|it| it.role() == RoleName::Leader)
    }

    /// The last entry that its state machine has. A witness has none, and only counts.
    pub fn applied(&self) -> Index {
        match self.core().filter(|_| self.disk.description.is_witness) {
            Some(core) => core.log().applied(),
            None => self.storage.contents().state.applied,
        }
    }

    /// See [`Process::work`].
    pub fn work(&self) -> impl Iterator<Item = Act> {
        let busy = self.process.iter().filter(|process| !process.is_idle());
        busy.flat_map(Process::work)
    }

    pub fn incarnation(&self, setup: &Setup) -> u64 {
        u64::from(setup.has(Flag::Incarnations)) * (100 * self.node as u64 + self.wipes)
    }
}
