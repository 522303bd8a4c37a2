//! What a group starts from, besides its log: its state machine and its snapshots.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::config::Config;
use crate::description::{Description, Standing};
use crate::error::StartError;
use crate::raft::effects::Snapshot;
use crate::shard::{Loaded, PeerBudget, Shard, Supervision, Uncounted};
use crate::snapshot::{SnapshotStore, forget, restore};
use crate::state_machine::{StateError, StateMachine};
use crate::traits::{Log, StoredGroup};
use crate::types::{GroupId, Index, Term};

/// What the shards of a node start from.
pub(crate) struct Start<'a, M> {
    pub config: &'a Config,
    pub log: &'a Arc<dyn Log>,
    pub machine: &'a Arc<M>,
    pub snapshots: &'a dyn SnapshotStore,
}

impl<M: StateMachine> Start<'_, M> {
    /// The node's shards, without groups.
    pub fn new_shards<P, R>(
        &self,
        seed: u64,
        uncounted: Uncounted,
        peer_budget: &Arc<PeerBudget>,
        supervision: &Arc<Supervision>,
    ) -> Vec<Shard<P, R>> {
        let new_shard = |id: u32| {
            let log = Arc::clone(self.log);
            let seed = seed.wrapping_add(u64::from(id) << 40);
            let keeps_state = self.machine.keeps_state();
            let machine = Arc::clone(self.machine);
            let decoder = Arc::clone(&machine);
            Shard::new(id, self.config.clone(), log, keeps_state, seed)
                .with_upkeep(move |command| decoder.is_upkeep(command))
                .with_uncounted(uncounted)
                .with_snapshot_bytes(move |group| machine.snapshot_bytes(group))
                .with_peer_budget(Arc::clone(peer_budget))
        };
        let mut shards: Vec<_> = (0..self.config.shards).map(new_shard).collect();
        for shard in &mut shards {
            shard.supervise(Arc::clone(supervision));
        }
        Shard::form_node(&mut shards);
        shards
    }

    /// Gives each group of the log to its shard, and deletes the snapshots of all other groups.
    pub fn restore_groups<P, R>(
        &self,
        shards: &mut [Shard<P, R>],
        shard_of: impl Fn(GroupId) -> usize,
    ) -> Result<(), StartError> {
        let stored_groups = self.log.take_stored_groups();
        let known: BTreeSet<GroupId> = stored_groups.iter().map(|stored| stored.group).collect();
        let snapshots = self.snapshots.newest().into_iter();
        for (group, _) in snapshots.filter(|(group, _)| !known.contains(group)) {
            forget(self.snapshots, group);
        }
        for stored in stored_groups {
            self.restore_group(&stored, &mut shards[shard_of(stored.group)])?;
        }
        Ok(())
    }

    fn restore_group<P, R>(
        &self,
        stored: &StoredGroup,
        shard: &mut Shard<P, R>,
    ) -> Result<(), StartError> {
        let group = stored.group;
        let description = Description::decode(&stored.meta)
            .map_err(|source| StartError::Membership { group, source })?;
        if description.standing == Standing::Left {
            forget_left(group, &**self.machine, self.snapshots)?;
            shard.restore_left(stored, description.membership);
            return Ok(());
        }
        let loaded = load(stored, description, &**self.machine, self.snapshots)?;
        shard.restore(stored, loaded);
        Ok(())
    }
}

/// Gathers what is known of a group besides its log. A state machine that ends before the log begins,
/// because a crash came between the log's restart and the taking over of a snapshot, or before its
/// last flush, is restored from the snapshot; if that is damaged, the replica starts all the same,
/// and is sent another one. So does one whose state is damaged: it begins with its own snapshot, or with
/// nothing where the log has all entries. A snapshot in the state may know a newer membership than the log's description
/// of the group: changes in it are not applied again. Snapshots that the log does not know, because a crash came before it
/// restarted, are deleted.
///
/// # Errors
/// Log and state do not belong together, or the state machine as a whole failed.
pub fn load<M: StateMachine>(
    stored: &StoredGroup,
    mut description: Description,
    machine: &M,
    store: &dyn SnapshotStore,
) -> Result<Loaded, StartError> {
    let has_log = !stored.terms.is_empty() || stored.compacted.0 > Index::ZERO;
    if description.standing == Standing::Lost && !has_log {
        // State and snapshots stay until the group goes on without this replica: they may be all that is left.
        return Ok(Loaded {
            description,
            applied: Index::ZERO,
            newest: None,
            recovered: None,
            is_renewed: false,
        });
    }
    let group = stored.group;
    let begin = stored.compacted.0;
    if description.is_witness {
        return Ok(Loaded {
            description,
            applied: begin,
            newest: None,
            recovered: None,
            is_renewed: false,
        });
    }
    let found = tolerate_group_error(group, "its state is replaced", machine.applied(group))?;
    let is_damaged = found.is_none();
    let mut applied = found.unwrap_or_default();
    let last = stored.terms.last().map_or(begin, |run| run.1);
    if applied > last {
        return Err(StartError::StateAhead {
            group,
            applied,
            last,
        });
    }
    let mut usable = usable(stored, store);
    let mut recovered = None;
    let mut has_state = !is_damaged && begin <= applied;
    while !has_state && let Some(newest) = usable.last() {
        let restored = restore(machine, store, group, newest);
        if tolerate_group_error(group, "it cannot be replaced", restored)? == Some(true) {
            has_state = true;
            applied = newest.index;
            recovered = Some(newest.index);
        } else {
            usable.pop();
        }
    }
    if is_damaged && !has_state && begin == Index::ZERO {
        tolerate_group_error(group, "it cannot be deleted", machine.remove(group))?; // the log has all entries
    }
    let covered = usable.iter().rev().find(|s| s.index <= applied);
    let known = description.membership.index;
    let newer = covered.filter(|snapshot| snapshot.membership.index > known);
    if let Some(Snapshot { membership, .. }) = newer {
        description.membership.renew(*membership.clone());
    }
    let is_renewed = newer.is_some();
    Ok(Loaded {
        description,
        applied,
        newest: usable.pop(),
        recovered,
        is_renewed,
    })
}

/// Deletes what a crash has left of a group that this node has left.
///
/// # Errors
/// The state machine failed.
pub fn forget_left<M: StateMachine>(
    group: GroupId,
    machine: &M,
    store: &dyn SnapshotStore,
) -> Result<(), StartError> {
    let found = tolerate_group_error(group, "it is deleted", machine.applied(group))?;
    if found != Some(Index::ZERO) {
        tolerate_group_error(
            group,
            "it stays until the next start",
            machine.remove(group),
        )?;
    }
    forget(store, group);
    Ok(())
}

/// An error of one group keeps no other from starting: it is told, with what follows from it, and gives `None`.
fn tolerate_group_error<T, E: std::error::Error>(
    group: GroupId,
    consequence: &'static str,
    result: Result<T, StateError<E>>,
) -> Result<Option<T>, StartError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(StateError::Group(error)) => {
            tracing::error!(%group, %error, "the group's state cannot be used: {consequence}");
            Ok(None)
        }
        Err(StateError::Machine(error)) => Err(StartError::StateMachine {
            group,
            reason: error.to_string(),
        }),
    }
}

/// The snapshots that the log goes on from, by rising index.
fn usable(stored: &StoredGroup, store: &dyn SnapshotStore) -> Vec<Snapshot> {
    let group = stored.group;
    let term = |index: Index| -> Option<Term> {
        let in_run = |run: &&(Index, Index, Term)| run.0 <= index && index <= run.1;
        let entry = stored.terms.iter().find(in_run).map(|run| run.2);
        entry.or((stored.compacted.0 == index).then_some(stored.compacted.1))
    };
    let (usable, unknown): (Vec<_>, Vec<_>) = store
        .of(group)
        .into_iter()
        .partition(|snapshot| term(snapshot.index) == Some(snapshot.term));
    for Snapshot { index, .. } in unknown {
        if let Err(error) = store.remove(group, index) {
            tracing::warn!(%group, %index, %error, "a snapshot that the log does not know stays");
        }
    }
    usable
}
