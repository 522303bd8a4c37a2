//! Startup: creates the shards (the event loops that run the groups), and reconciles each stored group's log with its state machine
//! and its snapshots. A group's *state* is its data in the state machine, and its *description* is its metadata in the log.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::config::Config;
use crate::description::{Certainty, Description, Standing};
use crate::error::StartError;
use crate::raft::effects::Snapshot;
use crate::shard::{Loaded, PeerBudget, RejoinPolicy, Shard, Supervision};
use crate::snapshot::{SnapshotStore, delete_snapshots, restore};
use crate::state_machine::{StateError, StateMachine};
use crate::traits::{Log, StoredGroup};
use crate::types::{GroupId, Index, Term};

/// The components from which a node's shards are created.
pub(crate) struct Start<'a, M> {
    pub config: &'a Config,
    pub log: &'a Arc<dyn Log>,
    pub machine: &'a Arc<M>,
    pub snapshots: &'a dyn SnapshotStore,
}

impl<M: StateMachine> Start<'_, M> {
    /// Creates the node's shards, without groups. All shards share two objects:
    ///
    /// - `peer_budget` limits the entries that are kept for lagging peers.
    /// - `supervision` lets the server manage replicas, for example export one to a file.
    pub fn new_shards<P, R>(
        &self,
        seed: u64,
        rejoin_policy: RejoinPolicy,
        peer_budget: &Arc<PeerBudget>,
        supervision: &Arc<Supervision>,
    ) -> Vec<Shard<P, R>> {
        let stored = self.log.stored_node();
        (supervision.meetings).load(&stored, self.config.incarnation, seed);
        let new_shard = |id: u32| {
            let log = Arc::clone(self.log);
            // Each shard gets its own sequence of random numbers.
            let seed = seed.wrapping_add(u64::from(id) << 40);
            let keeps_state = self.machine.keeps_state();
            let machine_for_sizes = Arc::clone(self.machine);
            let machine_for_commands = Arc::clone(self.machine);
            Shard::new(id, self.config.clone(), log, keeps_state, seed)
                // An upkeep command is one of the state machine's internal commands, which hold no client data.
                .with_no_client_data_predicate(move |command| {
                    machine_for_commands.is_upkeep(command)
                })
                .with_rejoin_policy(rejoin_policy)
                .with_snapshot_bytes(move |group| machine_for_sizes.snapshot_bytes(group))
                .with_peer_budget(Arc::clone(peer_budget))
        };
        let mut shards: Vec<_> = (0..self.config.shards).map(new_shard).collect();
        for shard in &mut shards {
            shard.supervise(Arc::clone(supervision));
        }
        // Leaders are balanced per node, so the shards share their counts of leaderships.
        Shard::share_leader_balance(&mut shards);
        shards
    }

    /// Restores each group that the log has, on the shard that `shard_of` names. Deletes the snapshots of all other groups.
    pub fn restore_groups<P, R>(
        &self,
        shards: &mut [Shard<P, R>],
        shard_of: impl Fn(GroupId) -> usize,
    ) -> Result<(), StartError> {
        let stored_groups = self.log.take_stored_groups();
        let stored_ids: BTreeSet<GroupId> =
            stored_groups.iter().map(|stored| stored.group).collect();
        let newest_by_group = self.snapshots.newest().into_iter();
        for (group, _) in newest_by_group.filter(|(group, _)| !stored_ids.contains(group)) {
            delete_snapshots(self.snapshots, group);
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
            // This node has left the group. The shard keeps only the record of that.
            finish_deletion(group, &**self.machine, self.snapshots)?;
            shard.restore_left(stored, description);
            return Ok(());
        }
        let is_in_doubt = stored.may_have_forgotten
            || matches!(
                description.certainty,
                Certainty::InDoubt | Certainty::Newcomer
            );
        let load = |stored, description| load(stored, description, &**self.machine, self.snapshots);
        match load(stored, description) {
            // The cut has taken applied entries, so the rest of the log does not fit the state. A snapshot replaces both.
            Err(StartError::StateAhead { applied, last, .. }) if is_in_doubt => {
                tracing::error!(%group, %applied, %last, "the log has lost applied entries: this replica is quarantined until a leader has sent the group's state");
                let emptied = StoredGroup {
                    compacted: Default::default(),
                    terms: Vec::new(),
                    ..stored.clone()
                };
                shard.restore(
                    &emptied,
                    load(&emptied, Description::lost(Some(&stored.meta)))?,
                );
            }
            loaded => shard.restore(stored, loaded?),
        }
        Ok(())
    }
}

/// Loads a group's applied index and snapshots, and repairs what a crash has left inconsistent. In the result, `newest` is the newest
/// usable snapshot, and `recovered` is the index of the snapshot that this call has restored, if any. `is_renewed` is true if the call
/// has updated the membership in the description.
///
/// A received snapshot is installed in three steps, and a crash can come after each:
///
/// 1. Its file is stored.
/// 2. The log is reset to the snapshot's index.
/// 3. The state machine restores the file.
///
/// The function makes these repairs:
///
/// | Finding | Cause | Repair |
/// |---|---|---|
/// | A snapshot does not match the log | A crash after step 1 | The snapshot is deleted. |
/// | The state ends before the log begins | A crash after step 2, or before a flush | The state is restored from a snapshot. |
/// | The state is corrupt | Damage | The state is restored from a snapshot, or else emptied if the log has all entries. |
/// | The snapshot to restore is corrupt | Damage | An older one is tried. If none is left, the replica waits for the leader's snapshot. |
///
/// A snapshot at or below the applied index may have a newer membership than the log's description. That membership is adopted,
/// because the configuration changes up to the applied index are not applied again.
///
/// # Errors
/// Fails if the state is ahead of the log, or if the state machine as a whole has failed.
pub fn load<M: StateMachine>(
    stored: &StoredGroup,
    mut description: Description,
    machine: &M,
    store: &dyn SnapshotStore,
) -> Result<Loaded, StartError> {
    // `stored.compacted` is the last compacted entry. `stored.terms` lists the later entries, as one `(first, last, term)` for each term.
    let (compacted_index, _term) = stored.compacted;
    let has_log = !stored.terms.is_empty() || compacted_index > Index::ZERO;
    if description.standing == Standing::Quarantined && !has_log {
        // The replica has lost its log, and waits for a leader's snapshot. Its state and snapshots are kept until then,
        // because they may be the only remaining copy.
        return Ok(Loaded {
            description,
            applied: Index::ZERO,
            newest: None,
            recovered: None,
            is_renewed: false,
        });
    }
    let group = stored.group;
    // A witness is a voter without data, so there is no state to reconcile.
    if description.is_witness {
        return Ok(Loaded {
            description,
            applied: compacted_index,
            newest: None,
            recovered: None,
            is_renewed: false,
        });
    }
    // `None` means that the state cannot be read.
    let stored_applied =
        tolerate_group_error(group, "its state is replaced", machine.applied(group))?;
    let is_damaged = stored_applied.is_none();
    let mut applied = stored_applied.unwrap_or(Index::ZERO);
    let last_log_index = stored
        .terms
        .last()
        .map_or(compacted_index, |&(_first, last, _term)| last);
    if applied > last_log_index {
        return Err(StartError::StateAhead {
            group,
            applied,
            last: last_log_index,
        });
    }
    let mut snapshots = retain_matching_snapshots(stored, store);
    let mut recovered = None;
    // The state is ready if it is intact, and the log continues from it. Otherwise the snapshots are tried, newest first.
    let mut is_state_ready = !is_damaged && compacted_index <= applied;
    while !is_state_ready && let Some(newest) = snapshots.last() {
        let outcome = restore(machine, store, group, newest);
        // `Some(false)` means that the file is unusable, and `None` that the state machine has failed for this group.
        let is_restored =
            tolerate_group_error(group, "it cannot be replaced", outcome)? == Some(true);
        if is_restored {
            is_state_ready = true;
            applied = newest.index;
            recovered = Some(newest.index);
        } else {
            snapshots.pop();
        }
    }
    if is_damaged && !is_state_ready && compacted_index == Index::ZERO {
        // The log has all entries, so the state can be rebuilt from an empty one.
        tolerate_group_error(group, "it cannot be deleted", machine.remove(group))?;
    }
    let is_renewed = adopt_newer_membership(&mut description, &snapshots, applied);
    Ok(Loaded {
        description,
        applied,
        newest: snapshots.pop(),
        recovered,
        is_renewed,
    })
}

/// Copies the membership of the newest snapshot at or below `applied` into `description`, if the description has an older one. Returns
/// whether it did. The shard must then write the description to the log.
fn adopt_newer_membership(
    description: &mut Description,
    snapshots: &[Snapshot],
    applied: Index,
) -> bool {
    let newest_applied = snapshots.iter().rfind(|snapshot| snapshot.index <= applied);
    let described_index = description.membership.index;
    let newer = newest_applied.filter(|snapshot| snapshot.membership.index > described_index);
    if let Some(Snapshot { membership, .. }) = newer {
        description.membership.clone_from(membership);
    }
    newer.is_some()
}

/// Finishes deleting the state and snapshots of a group that this node has left, in case a crash interrupted the deletion.
///
/// # Errors
/// Fails if the state machine as a whole has failed.
pub fn finish_deletion<M: StateMachine>(
    group: GroupId,
    machine: &M,
    store: &dyn SnapshotStore,
) -> Result<(), StartError> {
    // An applied index of zero shows that the state is gone already. Any other state is deleted, including an unreadable one (`None`).
    let stored_applied = tolerate_group_error(group, "it is deleted", machine.applied(group))?;
    if stored_applied != Some(Index::ZERO) {
        tolerate_group_error(
            group,
            "it stays until the next start",
            machine.remove(group),
        )?;
    }
    delete_snapshots(store, group);
    Ok(())
}

/// Turns an error of only one group into `None`, so that the other groups still start. The error is logged, followed by the text
/// `consequence`. An error of the whole state machine fails the start.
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

/// Returns the snapshots whose index and term match the log, in ascending index order, and deletes the others.
fn retain_matching_snapshots(stored: &StoredGroup, store: &dyn SnapshotStore) -> Vec<Snapshot> {
    let group = stored.group;
    let (compacted_index, compacted_term) = stored.compacted;
    // The log knows the term of each stored entry, and of the last compacted one.
    let term = |index: Index| -> Option<Term> {
        let run = stored
            .terms
            .iter()
            .find(|(first, last, _)| (*first..=*last).contains(&index));
        let entry_term = run.map(|&(_, _, term)| term);
        entry_term.or((index == compacted_index).then_some(compacted_term))
    };
    let (matching, mismatched): (Vec<_>, Vec<_>) = store
        .of(group)
        .into_iter()
        .partition(|snapshot| term(snapshot.index) == Some(snapshot.term));
    for Snapshot { index, .. } in mismatched {
        if let Err(error) = store.remove(group, index) {
            tracing::warn!(%group, %index, %error, "a snapshot that the log does not know stays");
        }
    }
    matching
}
