//! Adds replicas to a shard (an event loop that runs many groups): those that the log holds at startup, and newly created ones.
//!
//! A replica's **core** is its Raft logic, and its **description** is its metadata in the log.

use std::sync::Arc;

use super::Shard;
use super::replica::Replica;
use crate::description::{Description, Stop};
use crate::events::{GroupEvent, SnapshotEvent};
use crate::raft::Group;
use crate::raft::effects::Snapshot;
use crate::raft::extensions::incarnation::Identity;
use crate::traits::StoredGroup;
use crate::types::Index;

/// The state of a replica at startup, apart from its log.
#[derive(Debug, Clone)]
pub struct Loaded {
    /// The replica's metadata in the log, such as its membership.
    pub description: Description,
    /// The state machine's applied index. A witness (a voter without data) has no state machine, and uses the start of its log.
    pub applied: Index,
    /// The newest snapshot that matches the log.
    pub newest: Option<Snapshot>,
    /// The index of the snapshot from which this startup has restored the state machine, if any.
    pub recovered: Option<Index>,
    /// Whether the membership in `description` comes from a snapshot, and is newer than the one in the log. The shard must then write
    /// it to the log, or the membership could be lost:
    /// 1. The state machine is past the membership change, so that change is never applied again.
    /// 2. The snapshot is deleted.
    /// 3. The next startup loads the older membership, and keeps it forever.
    pub is_renewed: bool,
}

impl<P, R> Shard<P, R> {
    /// Adds a replica that was found in the log at startup.
    pub fn restore(&mut self, stored: &StoredGroup, loaded: Loaded) {
        let group = stored.group;
        if let Some(index) = loaded.recovered {
            (self.turn).emit_snapshot_event(group, index, SnapshotEvent::Recovered);
        }
        self.insert(stored, loaded);
        self.with_replica(group, |replica, turn| {
            // A replica for which the startup could restore no state is reported as halted. A replica with a recorded `failure` is skipped,
            // because `stop_serving` has already emitted its event.
            if let (None, Some(error)) = (replica.failure(), replica.reported_failure()) {
                turn.emit(GroupEvent::Halted { group, error });
            }
        });
    }

    /// Creates a replica from its stored state, and adds it to the shard.
    pub(super) fn insert(&mut self, stored: &StoredGroup, loaded: Loaded) {
        let Loaded {
            mut description,
            applied,
            newest,
            is_renewed,
            ..
        } = loaded;
        let turn = &mut self.turn;
        let (group, node) = (stored.group, turn.config.node);
        turn.weigh_evidence(stored, &mut description);
        // Each group has a preferred leader (`first_candidate`), which campaigns before the other replicas.
        let campaigns_first = description.membership.first_candidate(group.0) == Some(node);
        // The core draws the numbers that identify its requests from this seed. The seed includes the node's id, because two replicas
        // of a group in one process must not draw the same numbers.
        let seed = turn.next_request_number() ^ (u64::from(group.0) << 32) ^ u64::from(node.get());
        let limits = Arc::clone(&turn.limits);
        let identity = Identity {
            node,
            incarnation: turn.config.incarnation,
            format: turn.config.command_format,
        };
        let (is_witness, stop) = (description.is_witness, description.stop);
        let rejoin_target = description.rejoin_target.clone();
        let raft = Group::restore(
            identity,
            stored,
            description,
            applied,
            limits,
            campaigns_first,
            seed,
        );
        #[cfg(feature = "scenarios")]
        turn.observe(|observer| observer.on_created(&raft));
        let needs_snapshot = raft.log().needs_snapshot();
        let mut replica = Replica::new(group, raft, newest);
        replica.is_witness = is_witness;
        replica.rollbacks = turn.rollbacks;
        replica.prepare_first_election(turn);
        turn.groups_of_peers.remove(&group);
        // The restart may have interrupted two activities, which the stored metadata records:
        // - A rejoin after a loss of data. `rejoin_target` is the role and address to request.
        // - An *export*, in which the replica stays stopped until its data has been saved to a file.
        match (stop, rejoin_target) {
            (Some(Stop::Exporting), target) => {
                replica.raft.set_rejoin_target(target);
                replica.stop_for_export(turn, replica.raft.membership().clone());
            }
            (Some(Stop::Outcast), _) => replica.stop_as_outcast(turn),
            (None, Some(target)) => replica.start_or_resume_rejoin(turn, target),
            (None, None) => {}
        }
        if is_renewed {
            replica.write_description(turn);
        }
        replica.on_membership_changed(turn);
        if !needs_snapshot {
            replica.announce_ready(turn);
        }
        replica.mark_dirty(turn);
        self.groups.insert(group, replica);
    }
}
