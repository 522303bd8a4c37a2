//! Connects the key-value state machine to the Raft engine, by implementing the engine's [`StateMachine`] trait.
//!
//! Most methods only forward to [`KvMachine`]. The others keep a transient failure, such as a full disk or a lack of file
//! descriptors, from being reported as an error that would stop the group's replica or the whole node.
//!
//! While the disk is full, entries are applied in memory, until the changes that are not yet on disk reach their memory limit.

use std::io::{self, ErrorKind};

use bytes::Bytes;
use multiraft_engine::block::Entry;
use multiraft_engine::leading::Leading;
use multiraft_engine::snapshot::{SnapshotIn, SnapshotOut, SnapshotView};
use multiraft_engine::state_machine::{Outputs, RestoreError, StateError, StateMachine};
use multiraft_engine::types::{GroupId, Index, Term};

use super::error::{KvError, is_transient};
use super::machine::{ApplyOutcome, KvMachine};

/// A snapshot whose write always fails with the given reason. The engine does not treat that error as damage: it keeps the
/// group's state, and retries later.
struct FailingSnapshot(&'static str);

impl SnapshotView for FailingSnapshot {
    fn write_to(&mut self, _: &mut dyn SnapshotOut) -> io::Result<()> {
        Err(io::Error::other(self.0))
    }
}

impl StateMachine for KvMachine {
    type Output = ApplyOutcome;
    type Error = KvError;

    fn applied(&self, group: GroupId) -> Result<Index, StateError<KvError>> {
        Ok(self.retry_transient(|| KvMachine::applied(self, group))?)
    }

    fn apply(&self, entries: &[(GroupId, Entry)]) -> Result<Outputs<ApplyOutcome>, KvError> {
        KvMachine::apply(self, entries)
    }

    fn runs_on_any_thread(&self) -> bool {
        true
    }

    fn try_apply(&self, entries: &[(GroupId, Entry)]) -> Result<Outputs<ApplyOutcome>, KvError> {
        // The call stops before the first entry that is not *light*: cheap and without disk access.
        self.apply_light(entries)
    }

    fn flush(&self) -> Result<(), KvError> {
        KvMachine::flush(self)
    }

    fn flush_group(&self, group: GroupId) -> Result<bool, KvError> {
        KvMachine::flush_group(self, group)
    }

    fn flush_before_stop(&self) -> Result<(), KvError> {
        self.checkpoint_before_stop()
    }

    fn keeps_state(&self) -> bool {
        true // the on-disk store keeps the state across restarts
    }

    fn is_upkeep(&self, command: &Bytes) -> bool {
        // Upkeep is internal maintenance: a comparison of replicas, or an automatic compaction.
        crate::command::is_upkeep(command.clone())
    }

    fn snapshot_bytes(&self, group: GroupId) -> u64 {
        // The group's current size serves as the estimate. Reading it does not block.
        self.bytes_now(group)
    }

    fn small_snapshot_bytes(&self) -> u64 {
        // The engine handles the snapshots of many groups at once if they are below this size.
        self.small_group_bytes()
    }

    fn snapshot(&self, group: GroupId) -> Result<Box<dyn SnapshotView>, StateError<KvError>> {
        let view = match self.snapshot_group(group) {
            Err(error) if is_transient(&error) => {
                return Ok(Box::new(FailingSnapshot(
                    "the node lacks file descriptors, memory or a working disk",
                )));
            }
            view => view?,
        };
        // A corrupt state must not spread. A peer that installed it could help to outvote the last good replica when the members
        // compare their checksums.
        if self.is_corrupt(group) {
            return Ok(Box::new(FailingSnapshot(
                "this member has the alarm CORRUPT",
            )));
        }
        // A snapshot lacks the leases' ages (the times since their last renewals). The leader must therefore write the ages to
        // the Raft log again (a "lease checkpoint"), so that the snapshot's receiver gets them.
        self.request_lease_checkpoint(group);
        Ok(Box::new(view))
    }

    fn restore(
        &self,
        group: GroupId,
        index: Index,
        term: Term,
        from: &mut dyn SnapshotIn,
    ) -> Result<(), RestoreError<KvError>> {
        match self.restore_group(group, index, term, from) {
            // This method cannot retry by itself, because the snapshot stream cannot be rewound. Both arms therefore turn the machine's
            // error into an I/O error of the snapshot, after which the engine repeats the restore.
            Err(RestoreError::Machine(error)) if is_transient(&error) => {
                Err(io::Error::new(ErrorKind::ResourceBusy, error).into())
            }
            // The disk is full, or the store has stopped after a failed write. The error is returned once enough space is free.
            Err(RestoreError::Machine(KvError::Store(error))) if error.is_retryable() => {
                self.wait_for_reserve().map_err(StateError::from)?;
                Err(RestoreError::Snapshot(io::Error::from(
                    ErrorKind::StorageFull,
                )))
            }
            result => result,
        }
    }

    fn pause_for_shortage(&self) -> bool {
        // A restore has failed for a transient reason. The result tells the engine to retry, unless the node is stopping.
        self.sleep_before_retry()
    }

    fn prepare_snapshot(&self, group: GroupId) {
        // Entries may be queued while the group is being loaded. Any read waits until they are applied, so the revision itself is not
        // needed. An error is only logged, because `snapshot` will return the same error.
        if let Err(error) = self.revision(group) {
            tracing::debug!(%group, %error, "a snapshot will say the same");
        }
    }

    fn on_time(&self, leading: &Leading) -> Vec<(GroupId, Bytes)> {
        // The engine calls this periodically, and proposes the returned commands, such as the expiries of leases.
        self.maintain_leases(leading)
    }

    fn remove(&self, group: GroupId) -> Result<(), StateError<KvError>> {
        Ok(self.remove_group(group)?)
    }
}
