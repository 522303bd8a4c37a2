//! What the replicas of a shard share while one turn goes through them: settings and time, budgets, and all that the turn
//! asks for.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::applying::Applying;
use super::cached::Cached;
use super::clocks::Clocks;
use super::effects::{Answer, TurnEffects};
use super::fetches::Fetches;
use super::pacing::Sharing;
use super::peer_budget::PeerBudget;
use super::preferred::Wanted;
use super::rejoining::Uncounted;
use super::silence::Silence;
use super::spread::Spread;
use super::supervision::Supervision;
use crate::config::Config;
use crate::events::{GroupEvent, SnapshotEvent};
use crate::raft::Limits;
use crate::raft::effects::Effects;
use crate::raft::log::ApplyRule;
use crate::raft::membership::{Membership, SharedMemberships};
use crate::snapshot::Travelling;
use crate::traits::{Log, LogError, PeerAddress, Room};
use crate::types::{GroupId, Index, Moment, NodeId};

/// See the module's documentation.
pub(super) struct Turn<P, R> {
    pub config: Config,
    /// Those of all groups.
    pub limits: Arc<Limits>,
    pub log: Arc<dyn Log>,
    /// Whether the state machine keeps what was flushed.
    pub keeps_state: bool,
    /// The size of a group's snapshot, as the state machine estimates it.
    pub snapshot_bytes: Box<dyn Fn(GroupId) -> u64 + Send + Sync>,
    /// Whether a command holds no data of a client, as the state machine says.
    pub is_upkeep: Box<dyn Fn(&Bytes) -> bool + Send + Sync>,
    pub ticks: u64,
    /// The ticket of the newest durable batch.
    pub durable: u64,
    pub now: Moment,
    /// Whether the log takes new entries, as it said when the turn began.
    pub room: Room,
    /// Whether the groups led here then had more uncommitted bytes than this shard's part of the node's budget.
    pub is_overfull: bool,
    pub sharing: Sharing,
    /// The log failed: nothing is promised or served any more.
    pub fenced: Option<LogError>,
    /// Numbers proposals and reads; starts anew at each start of the node, so it begins at a drawn
    /// value: an answer to a number of the node's last life must not be taken for one of this.
    pub next_request: u64,
    /// Replicas that are asked at the end of the turn what they want.
    pub dirty: Vec<GroupId>,
    /// Replicas with configuration changes that the next turn tells the core.
    pub changing: BTreeSet<GroupId>,
    /// Replicas that end with the next turn, and the memberships without them.
    pub leaving: BTreeMap<GroupId, Membership>,
    /// Descriptions that changed in this turn.
    pub descriptions: BTreeMap<GroupId, Bytes>,
    pub memberships: SharedMemberships,
    pub clocks: Clocks,
    pub silence: Silence,
    /// Groups that another node leads in the place of this one.
    pub wanted: Wanted,
    pub spread: Arc<Mutex<Spread>>,
    pub uncounted: Uncounted,
    /// For each wiped node, the incarnation that a leader here has last accepted in place of a former one.
    pub successors: BTreeMap<NodeId, u64>,
    /// A simulator runs the shard.
    pub checks_invariants: bool,
    #[cfg(feature = "scenarios")]
    pub observer: Option<Arc<dyn super::scenarios::Observer>>,
    /// Of proposals in the groups led here.
    pub uncommitted_bytes: usize,
    /// Entries that are being read from the log.
    pub fetches: Fetches,
    /// What the apply stage has of the groups.
    pub applying: Applying,
    /// What of their logs the groups keep in memory.
    pub cached: Cached,
    /// Snapshots on their way to peers, whose beginning was told.
    pub sending: BTreeSet<Travelling>,
    /// Replicas that the next sweep visits ([`super::retention`]).
    pub retaining: BTreeSet<GroupId>,
    pub peer_budget: Arc<PeerBudget>,
    /// The account's refusals at the last sweep.
    pub refusals: u64,
    pub supervision: Arc<Supervision>,
    /// Groups that leave the rest of the disk to others.
    pub declined: Arc<BTreeSet<GroupId>>,
    /// The buffers that the replicas use for their effects, one after the other.
    pub spare_effects: Option<Box<Effects>>,
    pub out: TurnEffects<P, R>,
}

impl<P, R> Turn<P, R> {
    pub fn new(
        shard: u32,
        config: Config,
        log: Arc<dyn Log>,
        keeps_state: bool,
        seed: u64,
    ) -> Self {
        Self {
            // A shard never waits for a write, so it cannot keep the contract of any other rule.
            limits: Arc::new(Limits {
                apply_rule: ApplyRule::Durable,
                ..config.limits
            }),
            keeps_state,
            snapshot_bytes: Box::new(|_| 0),
            is_upkeep: Box::new(|_| false),
            ticks: 0,
            durable: 0,
            now: Moment::UNKNOWN,
            room: Room::Free,
            is_overfull: false,
            sharing: Sharing::default(),
            fenced: None,
            next_request: seed >> 1,
            dirty: Vec::new(),
            changing: BTreeSet::new(),
            leaving: BTreeMap::new(),
            descriptions: BTreeMap::new(),
            memberships: SharedMemberships::default(),
            clocks: Clocks::default(),
            silence: Silence::default(),
            wanted: Wanted::default(),
            spread: Arc::default(),
            uncounted: Uncounted::Rejoins,
            successors: BTreeMap::new(),
            checks_invariants: false,
            #[cfg(feature = "scenarios")]
            observer: None,
            uncommitted_bytes: 0,
            fetches: Fetches::new(shard, config.share_of(config.fetch_bytes)),
            applying: Applying::new(config.share_of(config.apply_bytes)),
            cached: Cached::new(config.share_of(config.entry_cache_bytes)),
            sending: BTreeSet::new(),
            retaining: BTreeSet::new(),
            peer_budget: Arc::default(),
            refusals: 0,
            supervision: Arc::default(),
            declined: Arc::default(),
            spare_effects: None,
            out: TurnEffects::default(),
            config,
            log,
        }
    }

    /// The number of one more proposal, read or change.
    pub fn number_request(&mut self) -> u64 {
        let request = self.next_request;
        self.next_request += 1;
        request
    }

    /// A turn begins. All its groups get the same answers about room, whichever comes first.
    pub fn begin(&mut self) {
        self.room = self.log.room();
        let until = self.ticks + u64::from(self.limits.election_ticks);
        self.sharing.follow(&self.supervision.writers, until);
        self.is_overfull =
            self.uncommitted_bytes >= self.config.queue_bytes / self.config.shards as usize;
    }

    pub fn room_of(&self, group: GroupId) -> Room {
        if self.declined.contains(&group) {
            Room::Full
        } else {
            self.supervision.room_of(group, self.room, &*self.log)
        }
    }

    /// Where the others in a membership are reached.
    pub fn peers_in(&self, membership: &Membership) -> Vec<(NodeId, PeerAddress)> {
        let others = membership.addresses();
        let others = others.filter(|(node, _)| *node != self.config.node);
        others
            .map(|(node, address)| (node, address.clone()))
            .collect()
    }

    pub fn answer(&mut self, answer: Answer) {
        self.out.answers.push(answer);
    }

    pub fn tell(&mut self, event: GroupEvent) {
        self.out.events.push(event);
    }

    pub fn tell_snapshot(&mut self, group: GroupId, index: Index, event: SnapshotEvent) {
        self.tell(GroupEvent::Snapshot {
            group,
            index,
            event,
        });
    }

    /// These snapshots are deleted.
    pub fn tell_removed(&mut self, group: GroupId, removed: &[Index]) {
        for &index in removed {
            self.tell_snapshot(group, index, SnapshotEvent::Compacted);
        }
    }
}
