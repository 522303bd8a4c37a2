//! The faults of an episode. The first begins in a well cluster, and a second may join it.

use std::time::Duration;

use multiraft_engine::types::NodeId;
use multiraft_server_cluster::internal::health::Standing;
use rand::prelude::*;

use crate::clients::Load;
use crate::driver::Process;
use crate::judge::Judge;
use crate::volume::MIB;
use crate::world::{FAST_LINK_BYTES, Replica, SECOND, World};

/// How long the faults last. It exceeds each wait of readiness.
const FAULT_TIME: Duration = Duration::from_secs(150);

/// What keeps a whole node from its work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ailment {
    Down,
    CutOff,
    /// Its paths lose large packets.
    Lossy,
    /// Its disk hangs.
    Hung,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// Foreign files fill one disk.
    FullDisk,
    /// They fill all disks, one after another.
    FullDisks,
    Growth,
    Restart,
    SlowLink,
    Ailing(Ailment),
    /// A node loses its data, and refills over a slow link.
    Wipe,
    /// A follower stops taking entries, without a visible cause.
    DeafReplica,
    /// One node is down, and the node that leads the most groups has a full disk.
    LeadingFillsDisks,
}

const OF_ANY_NODE: [Fault; 4] = [
    Fault::FullDisk,
    Fault::FullDisks,
    Fault::Growth,
    Fault::Restart,
];
const OF_CLUSTERS: [Fault; 5] = [
    Fault::SlowLink,
    Fault::Ailing(Ailment::Down),
    Fault::Ailing(Ailment::CutOff),
    Fault::Ailing(Ailment::Lossy),
    Fault::Ailing(Ailment::Hung),
];
/// A wipe beside a lagging replica could lose entries.
const OF_WELL_CLUSTERS: [Fault; 4] = [
    Fault::Wipe,
    Fault::Wipe,
    Fault::DeafReplica,
    Fault::LeadingFillsDisks,
];

impl World {
    pub fn suffer(&mut self) {
        self.judge = Judge::default();
        let mut faults = OF_ANY_NODE.to_vec();
        if self.nodes.len() > 1 {
            faults.extend(OF_CLUSTERS);
            faults.extend(OF_WELL_CLUSTERS);
        }
        let first = *faults.choose(&mut self.rng).unwrap();
        self.inject(first);
        if first != Fault::LeadingFillsDisks && self.rng.random_bool(0.6) {
            self.pause();
            faults.retain(|fault| !OF_WELL_CLUSTERS.contains(fault));
            let second = *faults.choose(&mut self.rng).unwrap();
            self.inject(second);
        }
        self.run_for(FAULT_TIME);
        self.end_faults();
    }

    fn pause(&mut self) {
        let seconds = self.rng.random_range(1..20);
        self.run_for(seconds * SECOND);
    }

    fn inject(&mut self, fault: Fault) {
        let id = *self.running().choose(&mut self.rng).unwrap();
        self.trace(format_args!("FAULT {fault:?}, node {id}"));
        match fault {
            Fault::FullDisk => self.fill(id),
            Fault::FullDisks => {
                for id in self.node_ids() {
                    self.fill(id);
                    self.pause();
                }
            }
            Fault::Growth => self.load = Load::Growing,
            Fault::Restart => self.restart(id),
            Fault::SlowLink => self.slow_down(id),
            Fault::Ailing(ailment) => {
                self.node(id).ailment = Some(ailment);
                if ailment == Ailment::Down || self.rng.random_bool(0.3) {
                    self.restart(id);
                }
            }
            Fault::Wipe => {
                self.restart(id);
                self.slow_down(id);
                let node = self.node(id);
                for replica in node.replicas.values_mut() {
                    *replica = Replica::empty(&node.volume);
                }
            }
            Fault::DeafReplica => self.deafen(id),
            Fault::LeadingFillsDisks => {
                self.leading_fills_disks = true;
                self.may_have_relapses = true;
                self.node(id).ailment = Some(Ailment::Down);
                self.restart(id);
            }
        }
    }

    /// Leaves anything from no byte to a little room for puts.
    fn fill(&mut self, id: NodeId) {
        let sixteenths = self.rng.random_range(0..28);
        self.trace(format_args!(
            "node {id} keeps {sixteenths}/16 of its reserve"
        ));
        self.node(id).volume.leave_free(sixteenths);
    }

    /// No node can notice the fault before the replica has missed an entry.
    fn deafen(&mut self, id: NodeId) {
        let mut replicas = self.node(id).replicas.iter_mut();
        let (&group, replica) = replicas.find(|(_, it)| it.leader != Some(id)).unwrap();
        replica.is_deaf = true;
        self.commit_empty(group);
    }

    fn slow_down(&mut self, id: NodeId) {
        self.node(id).link_bytes = self.rng.random_range(MIB / 4..2 * MIB);
    }

    fn restart(&mut self, id: NodeId) {
        for group in self.led_by(id) {
            self.set_leader(group, None);
        }
        self.transfers.retain(|it| it.from != id && it.to != id);
        self.judge.on_restart();
        let node = self.node(id);
        node.process = Process::new(id);
        for replica in node.replicas.values_mut() {
            replica.leader = None;
            if replica.standing == Standing::Current {
                replica.standing = Standing::Replaying;
            }
        }
    }

    /// Keeps [`Fault::LeadingFillsDisks`] up.
    pub fn follow_leaders_with_files(&mut self) {
        if !self.leading_fills_disks {
            return;
        }
        let busiest = self
            .running()
            .into_iter()
            .max_by_key(|id| self.led_by(*id).len());
        for (id, node) in &mut self.nodes {
            node.volume.foreign.resize(0);
            if busiest == Some(*id) {
                node.volume.leave_free(12);
            }
        }
    }

    fn end_faults(&mut self) {
        self.trace(format_args!("THE FAULTS END"));
        self.load = Load::Steady;
        self.leading_fills_disks = false;
        self.judge.on_restart();
        for node in self.nodes.values_mut() {
            node.ailment = None;
            node.link_bytes = FAST_LINK_BYTES;
            node.volume.foreign.resize(0);
            for replica in node.replicas.values_mut() {
                replica.is_deaf = false;
            }
        }
    }
}
