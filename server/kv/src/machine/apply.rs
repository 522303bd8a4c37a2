//! Applies committed entries to the groups' in-memory state. The Raft engine calls [`KvMachine::apply`] with entries of many
//! groups.
//!
//! The call splits the entries into *runs*: sequences of one group's entries. Each of these functions then calls the next:
//! 1. `apply_run` takes the group's write lock once for the whole run.
//! 2. `apply_or_halt` handles one entry, and records an error of its group.
//! 3. `apply_or_discard` loads the group, catches panics, and creates the `Writer`, the context in which the entry changes the group.
//! 4. `decode_and_execute` decodes the entry, checks it against alarms and permissions, and executes it. `txn.rs` writes the keys.
//!
//! An applied change is at first only in memory, where it is called *unstored*. A *checkpoint* later writes it to the on-disk
//! store. If too much is unstored, applying waits for checkpoints.
//!
//! An entry can fail in three ways:
//!
//! | Failure | Type | Effect |
//! |---|---|---|
//! | The request is refused. | `Refusal` | The entry counts as applied, and the refusal is its result. |
//! | The entry cannot be applied. | `GroupError` | The group *halts*: this replica applies no further entries. Other groups continue. |
//! | The store has failed. | `KvError` | The whole call of `apply` fails. |
//!
//! A group's `Slot` holds its in-memory state (`Memory`) and its locks. The group's *key index*, its map from keys to revisions, is
//! loaded on demand. Entries that arrive during a long load are *deferred*: queued, and applied when the load ends (see `load.rs`).

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use multiraft_engine::block::{Entry, EntryKind};
use multiraft_engine::state_machine::{GroupError, Outputs, StateError};
use multiraft_engine::types::{GroupId, Index};
use multiraft_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, LeaseGrantRequest, LeaseGrantResponse,
    LeaseKeepAliveResponse, LeaseRevokeResponse, ResponseHeader,
};
use multiraft_proto::kv_command::{AuthChange, LeaseExpiry};
use parking_lot::RwLockWriteGuard;

use super::figures::SLOW_APPLY;
use super::light::is_light;
use super::{ApplyOutcome, Inner, KvMachine, Memory, Response, Slot, damaged};
use crate::auth::{Caller, Guard};
use crate::check::{
    MAX_LARGE_TXN_OPS, MAX_TXN_OPS, check_delete, check_lease, check_put, check_txn,
};
use crate::command::{Operation, Request, decode_operation};
use crate::contain::contain_panic;
use crate::error::{KvError, Refusal};
use crate::group::Group;
use crate::lease::checkpoint::LeaseCheckpoint;
use crate::read::ResponseBudget;
use crate::rows::Setting;
use crate::txn::Writer;

/// The maximum number of entries in a run. Readers can access the group between runs.
const RUN_ENTRIES: usize = 256;
/// A run ends after it has produced this many unstored bytes, so that checkpoints can catch up. `RUN_ENTRIES` alone does not bound
/// the memory, because a small entry can copy large values.
const RUN_BYTES: usize = if cfg!(test) { 1 << 20 } else { 16 << 20 };
/// The limit for the total size of one group's responses in one call of `apply`, in bytes. Every replica holds these responses in
/// memory, also when it replays its log. Tests use a small limit.
pub(super) const MAX_RESPONSE_BYTES: usize = if cfg!(test) { 1 << 20 } else { 256 << 20 };

/// The result of an applied entry: its response, or the reason why the request was refused.
type EntryResult = Result<Response, Refusal>;

impl KvMachine {
    /// Applies entries, which must be in index order within each group. Returns one outcome for each entry, in the same order. If
    /// an entry fails, neither it nor the later entries of its group have any visible effect.
    ///
    /// An error of the whole call means that the store has failed. The machine then accepts no more entries. The Raft log still has
    /// all entries that were applied.
    pub fn apply(&self, entries: &[(GroupId, Entry)]) -> Result<Outputs<ApplyOutcome>, KvError> {
        let inner = &self.inner;
        let (mut halted, mut response_budgets) = (BTreeMap::new(), BTreeMap::new());
        let mut outcomes = Vec::with_capacity(entries.len());
        let by_group = entries.chunk_by(|(one, _), (next, _)| one == next);
        for mut run in by_group.flat_map(|entries| entries.chunks(RUN_ENTRIES)) {
            let (group, _) = run[0];
            let response_budget = response_budgets.entry(group).or_insert(MAX_RESPONSE_BYTES);
            // `apply_run` may stop early. The rest of the run then follows after the next check of the unstored bytes.
            while !run.is_empty() {
                inner.checkpoint_until_within_limit()?;
                let outcomes_before = outcomes.len();
                inner.apply_run(run, response_budget, &mut halted, &mut outcomes)?;
                let applied_count = outcomes.len() - outcomes_before;
                run = &run[applied_count..];
            }
        }
        Ok(fail_discarded_groups(entries, outcomes, halted))
    }

    /// Works like [`Self::apply`], but stops before the first entry that is not *light* (cheap and without disk access; see
    /// `light.rs`), or that would have to wait for its group or for a checkpoint.
    pub(crate) fn apply_light(
        &self,
        entries: &[(GroupId, Entry)],
    ) -> Result<Outputs<ApplyOutcome>, KvError> {
        let inner = &self.inner;
        let (mut halted, mut outcomes) = (BTreeMap::new(), Vec::with_capacity(entries.len()));
        inner.wake_scheduler_if_needed();
        for run in entries.chunk_by(|(one, _), (next, _)| one == next) {
            let (id, _) = run[0];
            let outcomes_after_run = outcomes.len() + run.len();
            let mut response_budget = MAX_RESPONSE_BYTES;
            let Some(slot) = inner
                .find_slot(id)
                .filter(|_| !inner.has_too_much_unstored())
            else {
                break;
            };
            // These entries must not overtake deferred ones.
            let Some(memory) = slot
                .memory
                .try_write()
                .filter(|_| slot.deferred.lock().allows_direct_apply())
            else {
                break;
            };
            Inner::apply_and_notify(&slot, memory, |memory| {
                for (_, entry) in run {
                    if !matches!(memory, Memory::Loaded(group) if is_light(group, entry)) {
                        break;
                    }
                    outcomes.push(inner.apply_or_halt(
                        id,
                        memory,
                        entry,
                        &mut response_budget,
                        &mut halted,
                    )?);
                }
                Ok(())
            })?;
            // The run has stopped at an entry that is not light.
            if outcomes.len() < outcomes_after_run {
                break;
            }
        }
        Ok(fail_discarded_groups(entries, outcomes, halted))
    }
}

/// Fails all outcomes of each group whose in-memory state was discarded after a partly applied entry. The effects of that group's
/// earlier entries are lost too, so their outcomes must not report success.
fn fail_discarded_groups(
    entries: &[(GroupId, Entry)],
    mut outcomes: Outputs<ApplyOutcome>,
    mut halted: Halted,
) -> Outputs<ApplyOutcome> {
    halted.retain(|_, halt| halt.is_discarded);
    for ((group, _), outcome) in entries.iter().zip(&mut outcomes) {
        if let Some(halt) = halted.get(group) {
            *outcome = Err(halt.error.clone());
        }
    }
    outcomes
}

/// The state of a group that has halted at an entry.
pub(super) struct Halt {
    error: GroupError,
    /// Whether the entry was partly applied, so that the group's memory was discarded.
    is_discarded: bool,
}

/// The groups that have halted during one call.
pub(super) type Halted = BTreeMap<GroupId, Halt>;

impl Inner {
    /// Applies a run under the group's write lock, and appends one outcome for each entry that it handles. It handles at least one
    /// entry, and stops early after `RUN_BYTES`. `response_budget` holds the bytes that the group's responses may still take.
    fn apply_run(
        &self,
        run: &[(GroupId, Entry)],
        response_budget: &mut usize,
        halted: &mut Halted,
        outcomes: &mut Outputs<ApplyOutcome>,
    ) -> Result<(), KvError> {
        let (id, _) = run[0];
        let slot = self.find_or_create_slot(id);
        // A deferred entry can fail after its call of `apply` has returned. Its error is therefore reported for this later run.
        let deferred_error = slot.deferred.lock().error();
        if let Some(error) = deferred_error {
            outcomes.extend(run.iter().map(|_| Err(error.clone())));
            return Ok(());
        }
        if let Some(halt) = halted.get(&id) {
            outcomes.extend(run.iter().map(|_| Err(halt.error.clone())));
            return Ok(());
        }
        // The entries are deferred if waiting for this group would delay the other groups. Their outcome is then `Skipped`.
        let Some(memory) = self.lock_or_defer(id, &slot, run) else {
            let skipped = |(group, entry): &(GroupId, Entry)| ApplyOutcome {
                group: *group,
                index: entry.index,
                result: Ok(Response::Skipped),
            };
            outcomes.extend(run.iter().map(skipped).map(Ok));
            return Ok(());
        };
        let unstored_bytes_of = |memory: &Memory| {
            memory
                .in_memory_group()
                .map_or(0, |group| group.recent.unstored_bytes())
        };
        Self::apply_and_notify(&slot, memory, |memory| {
            let (unstored_limit, started_at) =
                (unstored_bytes_of(memory) + RUN_BYTES, Instant::now());
            for (_, entry) in run {
                outcomes.push(self.apply_or_halt(id, memory, entry, response_budget, halted)?);
                if unstored_bytes_of(memory) >= unstored_limit {
                    break;
                }
            }
            if started_at.elapsed() > SLOW_APPLY
                && let Some(group) = memory.in_memory_group_mut()
            {
                group.activity.slow_applies += 1;
            }
            Ok(())
        })
    }

    /// Calls the closure `apply`, refreshes the slot's lock-free copies of the group's state, and notifies the watchers.
    fn apply_and_notify(
        slot: &Slot,
        mut memory: RwLockWriteGuard<'_, Memory>,
        apply: impl FnOnce(&mut Memory) -> Result<(), KvError>,
    ) -> Result<(), KvError> {
        // An edit is any change of the group's state other than a higher applied index.
        let edits = |memory: &Memory| {
            memory
                .in_memory_group()
                .map_or(0, |group| group.unstored.edits())
        };
        let old_edit_count = edits(&memory);
        let result = apply(&mut memory);
        if matches!(&*memory, Memory::Loaded(group) if group.state.applied == Index::ZERO) {
            *memory = Memory::Absent; // nothing was applied
        }
        if edits(&memory) != old_edit_count {
            slot.mark_index_used();
        }
        slot.refresh_copies(&memory);
        Self::notify_watchers(slot, memory);
        result
    }

    /// Notifies the group's watchers of its newest revision.
    pub(super) fn notify_watchers(slot: &Slot, memory: RwLockWriteGuard<'_, Memory>) {
        let Some(group) = memory.up_to_date_group() else {
            return;
        };
        let revision = group.state.revision;
        // The read lock keeps writers out until the revision is published. Without the lock, this revision could overwrite a newer
        // one, and watchers would miss the newer changes.
        let memory = RwLockWriteGuard::downgrade(memory);
        let set_revision = |published: &mut i64| std::mem::replace(published, revision) != revision;
        slot.newest_revision.send_if_modified(set_revision);
        drop(memory);
    }

    /// Applies one entry. Tells the rest of the node if the entry changes the group's name or port, or is a *consistency check*: an
    /// entry through which the members compare checksums of their states (see `compare.rs`).
    ///
    /// A `GroupError` halts the group, and is also recorded in `halted`. A `KvError` is a failure of the store.
    pub(super) fn apply_or_halt(
        &self,
        id: GroupId,
        memory: &mut Memory,
        entry: &Entry,
        response_budget: &mut usize,
        halted: &mut Halted,
    ) -> Result<Result<ApplyOutcome, GroupError>, KvError> {
        if let Some(halt) = halted.get(&id) {
            return Ok(Err(halt.error.clone()));
        }
        match self.apply_or_discard(id, memory, entry, response_budget) {
            Ok(result) => {
                if let Ok(Response::Checked(check)) = result {
                    self.publish_check(id, entry.index, check);
                }
                match (&result, memory.in_memory_group()) {
                    (Ok(Response::Named), Some(group)) => self.publish_name_and_port(group),
                    // `Response::None` is also the response to a change of the port.
                    (Ok(Response::None), Some(group)) => self.ports.update(id, group.options.port),
                    _ => {} // the entry changes neither the name nor the port
                }
                Ok(Ok(ApplyOutcome {
                    group: id,
                    index: entry.index,
                    result,
                }))
            }
            Err(StateError::Machine(error)) => Err(error),
            Err(StateError::Group(error)) => {
                let halt = Halt {
                    error: error.clone(),
                    is_discarded: matches!(memory, Memory::Discarded),
                };
                halted.insert(id, halt);
                Ok(Err(error))
            }
        }
    }

    /// Applies one entry, and catches any panic. Discards the group's memory if the entry was only partly applied.
    ///
    /// The conversion into `StateError` decides whether an error concerns only this group, or the whole store.
    fn apply_or_discard(
        &self,
        id: GroupId,
        memory: &mut Memory,
        entry: &Entry,
        response_budget: &mut usize,
    ) -> Result<EntryResult, StateError<KvError>> {
        if matches!(memory, Memory::Absent | Memory::Loading(_)) {
            self.load_or_create(id, memory)?;
        }
        let group = match memory {
            // An `Idle` group has everything but its key index in memory.
            Memory::Loaded(group) | Memory::Idle(group) => group,
            Memory::Damaged => return Err(damaged(id).into()),
            Memory::Absent | Memory::Loading(_) | Memory::Discarded => {
                return Err(KvError::BeingRestored(id).into());
            }
        };
        let mut writer = Writer {
            group,
            store: &self.store,
            index: entry.index,
            term: entry.term,
            change_count: 0,
            budget: ResponseBudget::new(*response_budget),
        };
        let (error, is_partly_applied) =
            match contain_panic(|| decode_and_execute(&mut writer, entry)) {
                Ok(Ok(result)) => {
                    // A response that exceeds the budget is omitted. The request has still taken effect.
                    let Some(remaining) = writer.budget.remaining() else {
                        return Ok(result.map(|_| Response::Unanswered));
                    };
                    *response_budget = remaining;
                    return Ok(result);
                }
                Ok(Err(error)) => (error.into(), writer.change_count > 0),
                Err(panic) => (panic.into(), true),
            };
        if is_partly_applied {
            *memory = Memory::Discarded;
        }
        Err(error)
    }

    /// Publishes a group's name and port for routing. A group that has applied no entry is skipped, because its name and port are
    /// not known yet.
    pub(super) fn publish_name_and_port(&self, group: &Group) {
        if group.state.applied > Index::ZERO {
            self.names
                .update(group.id, &group.name, group.options.fence);
            self.ports.update(group.id, group.options.port);
        }
    }

    /// Loads a group so that entries can be applied. A group that has lost its stored state (`BeingRestored`) starts empty.
    ///
    /// If the Raft log still begins at index 1, its replay rebuilds that state. Otherwise the first entry fails with [`KvError::Gap`].
    fn load_or_create(&self, id: GroupId, memory: &mut Memory) -> Result<(), KvError> {
        let loaded = self
            .store
            .space
            .retry_transient(|| self.load_index(id, memory));
        match loaded {
            Err(KvError::BeingRestored(_)) => {
                *memory = Memory::Loaded(Group::empty(id, &self.cached));
                Ok(())
            }
            other => other,
        }
    }
}

/// Whether an entry needs the key index, which an idle group does not have in memory.
///
/// No-op entries and membership changes never need the index. A request needs it in two cases:
/// - The request may change the group's state.
/// - A *sweep* (the removal of compacted changes from the index) is unfinished. A consistency check, which changes no state, then needs
///   the index to compute the group's checksum.
pub(super) fn needs_key_index(group: &Group, entry: &Entry) -> bool {
    if entry.kind != EntryKind::Normal {
        return false;
    }
    match decode_operation(entry.payload.clone()) {
        Ok(Some(Operation::Request { request, .. })) => {
            may_change_state(group, &request) || group.has_unfinished_sweep()
        }
        Ok(Some(Operation::Options(_) | Operation::Fence(..))) => true,
        Ok(None) | Err(_) => false,
    }
}

/// Whether a request may change the group's replicated state, so that it needs the key index and a later checkpoint.
///
/// An expiry of lease 0 changes no replicated state, because no lease has that id. The leader uses this request to log a
/// `LeaseCheckpoint`: the ages of the leases, from which the next leader continues. It is unrelated to the checkpoints of the store.
fn may_change_state(group: &Group, request: &Request) -> bool {
    match request {
        Request::Check(_) | Request::LeaseExpire(LeaseExpiry { id: 0, .. }) => false,
        Request::Compact(to) | Request::AutoCompact(to) => to.revision > group.state.compacted,
        _ => true,
    }
}

/// Decodes and executes one entry. A refusal, which helpers return as `KvError::Refused`, becomes the entry's result. After any other
/// `KvError` the entry does not count as applied.
fn decode_and_execute(writer: &mut Writer<'_>, entry: &Entry) -> Result<EntryResult, KvError> {
    let (group, index) = (writer.group.id, entry.index);
    let applied = writer.group.state.applied;
    if index <= applied {
        return Ok(Ok(Response::Skipped));
    }
    if index != applied.next() {
        return Err(KvError::Gap {
            group,
            applied,
            index,
        });
    }
    // The time without a leader must not count towards the age of the leases, so their clock restarts in each term.
    if entry.term != writer.group.state.term {
        writer.group.leases.clock.restart();
    }
    let result = match entry.kind {
        EntryKind::Noop | EntryKind::ConfChange => Ok(Response::None),
        EntryKind::Normal => match decode_operation(entry.payload.clone()) {
            // This request carries a `LeaseCheckpoint` (see `may_change_state`).
            Ok(Some(Operation::Request {
                request: Request::LeaseExpire(LeaseExpiry { id: 0, .. }),
                ..
            })) => {
                if let Some(checkpoint) = LeaseCheckpoint::in_entry(&entry.payload, entry.term) {
                    writer.group.leases.clock.on_checkpoint(checkpoint);
                }
                Err(Refusal::LeaseNotFound.into()) // as for the expiry of any other lease that does not exist
            }
            // A *fence* is an entry after which the group rejects requests that were sent to its former name (see `fence.rs`).
            Ok(Some(Operation::Request { request, .. }))
                if writer.is_rejected_by_fence(&request, &entry.payload) =>
            {
                Err(Refusal::Renamed.into())
            }
            Ok(Some(Operation::Options(_))) if writer.is_misaddressed(&entry.payload) => {
                Err(Refusal::Renamed.into())
            }
            Ok(Some(Operation::Fence(fence, name))) => {
                writer.fence(fence, name).map_err(Into::into)
            }
            Ok(Some(Operation::Request {
                caller,
                request,
                is_large,
            })) => writer.execute_request(&caller, request, is_large),
            Ok(Some(Operation::Options(change))) => {
                writer.change_options(change).map_err(Into::into)
            }
            Ok(None) => return Err(KvError::UnknownCommand { group, index }),
            // Stored logs can hold an empty payload in place of a rejected membership change.
            Err(refusal) if entry.payload.is_empty() => Err(refusal.into()),
            Err(refusal) => {
                let bytes = entry.payload.len();
                tracing::warn!(%group, %index, bytes, "an entry that is no command changes nothing");
                Err(refusal.into())
            }
        },
    };
    let result = match result {
        Ok(response) => Ok(response),
        Err(KvError::Refused(refusal)) => {
            assert_eq!(writer.change_count, 0, "a refused request changes nothing");
            Err(refusal)
        }
        Err(error) => return Err(error),
    };
    writer.finish();
    Ok(result)
}

impl Writer<'_> {
    /// Checks a request against alarms and permissions, and executes it. `is_large` selects the higher limit for a transaction.
    fn execute_request(
        &mut self,
        caller: &Caller,
        request: Request,
        is_large: bool,
    ) -> Result<Response, KvError> {
        self.check_client_alarms(&request)?;
        self.check_caller(caller, &request)?;
        if may_change_state(self.group, &request) {
            self.group.unstored.record_edit();
        }
        if matches!(
            request,
            Request::Name(_) | Request::Auth(_) | Request::Alarm(_)
        ) {
            // These requests affect access to the group, so a checkpoint follows at once.
            self.group.unstored.mark_urgent();
        }
        Ok(match request {
            Request::Put(request) => {
                check_put(&request)?;
                Response::Put(self.put(&request)?)
            }
            Request::DeleteRange(request) => {
                check_delete(&request)?;
                Response::DeleteRange(self.delete_range(&request)?)
            }
            Request::Txn(request) => {
                let max_ops = if is_large {
                    MAX_LARGE_TXN_OPS
                } else {
                    MAX_TXN_OPS
                };
                check_txn(&request, max_ops)?;
                Response::Txn(self.txn(&request)?)
            }
            Request::Compact(request) | Request::AutoCompact(request) => {
                Response::Compact(self.compact(&request)?)
            }
            Request::LeaseGrant(request) => Response::LeaseGrant(self.grant(&request)?),
            Request::LeaseRevoke(request) => Response::LeaseRevoke(self.revoke(request.id)?),
            Request::LeaseRenew(request) => Response::LeaseRenew(self.renew(request.id)),
            Request::LeaseExpire(request) => self.expire(&request)?,
            Request::Name(request) => self.rename(request)?,
            Request::Auth(request) => Response::Auth(self.change_auth(request)?),
            // A consistency check returns this member's checksum of the state, its *fingerprint*, if the check begins a comparison.
            Request::Check(check) => Response::Checked(self.with_fingerprint(check)),
            Request::Alarm(request) => Response::Alarm(self.change_alarm(&request)),
        })
    }

    /// Checks the caller's permissions against the current auth rules, not those in force when the request arrived.
    fn check_caller(&self, caller: &Caller, request: &Request) -> Result<(), Refusal> {
        let Group { auth, leases, .. } = &*self.group;
        let guard = Guard {
            auth,
            leases,
            caller,
        };
        Ok(guard.check(request)?)
    }

    fn change_auth(&mut self, request: AuthChange) -> Result<ResponseHeader, KvError> {
        let (group, index) = (self.group.id, self.index);
        let change = request.change;
        let change = change.ok_or(KvError::UnknownCommand { group, index })?;
        self.group.auth.change(change)?;
        for (key, value) in self.group.auth.take_rows() {
            self.group.settings.put(key, value);
        }
        Ok(self.header())
    }

    /// Makes the history below a revision unreadable at once. Background work removes it later, in steps.
    fn compact(&mut self, request: &CompactionRequest) -> Result<CompactionResponse, Refusal> {
        let state = self.group.state;
        if request.revision <= state.compacted {
            return Err(Refusal::Compacted);
        }
        if request.revision > state.revision {
            return Err(Refusal::FutureRevision);
        }
        self.group.compact(request.revision);
        Ok(CompactionResponse {
            header: Some(self.header()),
        })
    }

    fn grant(&mut self, request: &LeaseGrantRequest) -> Result<LeaseGrantResponse, Refusal> {
        check_lease(request)?;
        // The minimum TTL is one second.
        let (id, ttl) = (request.id, request.ttl.max(1));
        if id == 0 {
            return Err(Refusal::LeaseNotFound); // the gRPC service assigns an id before it proposes a grant
        }
        if self.group.leases.get(id).is_some() {
            return Err(Refusal::LeaseExists);
        }
        self.group.leases.grant(id, ttl, self.index);
        self.store_lease(id);
        Ok(LeaseGrantResponse {
            header: Some(self.header()),
            id,
            ttl,
            error: String::new(),
        })
    }

    /// Revokes a lease, and deletes all its keys at one revision.
    fn revoke(&mut self, id: i64) -> Result<LeaseRevokeResponse, Refusal> {
        let lease = self.group.leases.revoke(id);
        let lease = lease.ok_or(Refusal::LeaseNotFound)?;
        for name in lease.keys {
            self.delete(&Bytes::from(name));
        }
        self.store_lease(id);
        Ok(LeaseRevokeResponse {
            header: Some(self.header()),
        })
    }

    fn renew(&mut self, id: i64) -> LeaseKeepAliveResponse {
        let ttl = self.group.leases.renew(id, self.index);
        if ttl.is_some() {
            self.store_lease(id);
        }
        LeaseKeepAliveResponse {
            header: Some(self.header()),
            id,
            ttl: ttl.unwrap_or(0),
        }
    }

    /// Revokes a lease that the leader found overdue, unless a renewal was applied since.
    fn expire(&mut self, request: &LeaseExpiry) -> Result<Response, Refusal> {
        let lease = self.group.leases.get(request.id);
        // `renewed_by` is the log index of the last renewal that the leader had seen.
        if lease.is_some_and(|lease| lease.renewal_index == Index(request.renewed_by)) {
            return Ok(Response::LeaseRevoke(self.revoke(request.id)?));
        }
        Err(Refusal::LeaseNotFound)
    }

    /// Writes a lease's row to the settings (the rows for everything but keys), or deletes the row if the lease is gone.
    fn store_lease(&mut self, id: i64) {
        let setting = self.group.leases.setting(id).map(Setting::encode);
        self.group.settings.put(Setting::lease_key(id), setting);
    }
}
