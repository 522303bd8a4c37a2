//! What is asked of leases, and which have come to their end.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use multiraft_engine::leading::Leading;
use multiraft_engine::types::{GroupId, Index};
use multiraft_proto::etcdserverpb::ResponseHeader;
use multiraft_proto::kv_command::LeaseExpiry;

use super::look::check_applied;
use super::{KvMachine, Memory};
use crate::command::{Request, encode_command};
use crate::error::KvError;

/// How long a new leader waits with the first one: owners could not speak while there was none.
const NEW_LEADER_PATIENCE: Duration = Duration::from_secs(2);
/// How long the end of a lease may take until it is proposed again.
const PATIENCE: Duration = Duration::from_secs(5);
/// Ends of leases that are proposed at a time, for each group: as many in a second as with etcd.
pub(super) const MOST_ENDS: usize = 500;

/// The end of a lease that is under way.
#[derive(Debug)]
pub(super) struct Ending {
    /// The renewal behind which it counts.
    renewed_by: u64,
    since: Instant,
}

/// A lease, as a client sees it.
#[derive(Debug, Clone, PartialEq)]
pub struct LeaseInfo {
    /// For how many seconds it is granted.
    pub ttl: i64,
    /// How long it lives if its owner speaks no more.
    pub remaining: Duration,
    /// The keys that live as long as it.
    pub keys: Vec<bytes::Bytes>,
}

impl KvMachine {
    /// One lease of a group that has applied at least this entry; `None`: there is no such one. And the header of the
    /// answer.
    pub fn lease(
        &self,
        group: GroupId,
        needed: Index,
        id: i64,
    ) -> Result<(ResponseHeader, Option<LeaseInfo>), KvError> {
        self.lease_while(group, needed, id, Some(&mut |_| true))
    }

    /// As [`Self::lease`]. `goes_on` is told the bytes of each key before it is copied, and may end the read. Without it the
    /// keys are left out.
    pub fn lease_while(
        &self,
        group: GroupId,
        needed: Index,
        id: i64,
        goes_on: Option<&mut dyn FnMut(usize) -> bool>,
    ) -> Result<(ResponseHeader, Option<LeaseInfo>), KvError> {
        self.inner.look(group, |group| {
            check_applied(group, needed)?;
            let Some(lease) = group.leases.get(id) else {
                return Ok((group.header(), None));
            };
            let mut keys = Vec::new();
            if let Some(goes_on) = goes_on {
                for key in &lease.keys {
                    if !goes_on(size_of::<Bytes>() + key.len()) {
                        return Err(KvError::Interrupted);
                    }
                    keys.push(Bytes::copy_from_slice(key));
                }
            }
            let (ttl, remaining) = (lease.ttl, lease.remaining());
            Ok((
                group.header(),
                Some(LeaseInfo {
                    ttl,
                    remaining,
                    keys,
                }),
            ))
        })?
    }

    /// The ids of all leases of such a group, and the header of the answer.
    pub fn leases(
        &self,
        group: GroupId,
        needed: Index,
    ) -> Result<(ResponseHeader, Vec<i64>), KvError> {
        self.inner.look(group, |group| {
            check_applied(group, needed)?;
            let ids = group.leases.iter().map(|(id, _)| id).collect();
            Ok((group.header(), ids))
        })?
    }

    /// So many of a group's leases, those with the most keys first: the number of keys, the id and the seconds granted.
    pub fn largest_leases(
        &self,
        group: GroupId,
        most: usize,
    ) -> Result<Vec<(usize, i64, i64)>, KvError> {
        let mut all: Vec<_> = self.inner.look(group, |group| {
            group
                .leases
                .iter()
                .map(|(id, lease)| (lease.keys.len(), id, lease.ttl))
                .collect()
        })?;
        all.sort_unstable_by(|a, b| b.cmp(a));
        all.truncate(most);
        Ok(all)
    }

    /// The commands that end the leases whose owners were silent for too long, of the groups that this node leads. One that
    /// was given before comes again if the lease has not ended after a while.
    pub(crate) fn end_leases(&self, leading: &Leading) -> Vec<(GroupId, Bytes)> {
        // Owners cannot speak either while this node takes nothing, and need a moment then, as with a new leader.
        if self.lacks_room() || self.is_stopped() {
            leading.begin_anew();
        }
        let leads = |group| leading.time(group) >= Some(NEW_LEADER_PATIENCE);
        let expired = self.expired_leases(leads);
        let mut ending = self.inner.ending.lock();
        ending.retain(|_, ending| ending.since.elapsed() < PATIENCE);
        let mut count = BTreeMap::<GroupId, usize>::new();
        let is_due = |(group, expiry): &(GroupId, LeaseExpiry)| {
            let (renewed_by, since) = (expiry.renewed_by, Instant::now());
            let before = ending.get(&(*group, expiry.id));
            let count = count.entry(*group).or_default();
            let is_due = *count < MOST_ENDS && before.is_none_or(|e| e.renewed_by != renewed_by);
            if is_due {
                *count += 1;
                ending.insert((*group, expiry.id), Ending { renewed_by, since });
            }
            is_due
        };
        let due = expired.into_iter().filter(is_due);
        due.filter_map(|(group, expiry)| {
            let command = encode_command(Request::LeaseExpire(expiry));
            command.ok().map(|command| (group, command))
        })
        .collect()
    }

    /// The leases of some groups that have come to their end. Those of groups that nobody has used since the start count
    /// from now on. A group in which something is being changed is left out: the next call finds its leases.
    pub(super) fn expired_leases(
        &self,
        is_asked: impl Fn(GroupId) -> bool,
    ) -> Vec<(GroupId, LeaseExpiry)> {
        let leased = std::mem::take(&mut *self.inner.leased.lock());
        for group in leased {
            // One that cannot be used counts again when its state is replaced.
            if let Err(error) = self.inner.load_soon(group) {
                tracing::warn!(%group, %error, "its leases do not end");
            }
        }
        let mut expired = Vec::new();
        for (id, slot) in self.inner.all_slots() {
            if slot.is_corrupt.load(Ordering::Relaxed) || !is_asked(id) {
                continue;
            }
            let memory = slot.memory.try_read();
            let Some(Memory::Loaded(group)) = memory.as_deref() else {
                continue;
            };
            let over = group.leases.iter().filter(|(_, l)| l.remaining().is_zero());
            expired.extend(over.map(|(lease_id, lease)| {
                let Index(renewed_by) = lease.renewed_by;
                let expiry = LeaseExpiry {
                    id: lease_id,
                    renewed_by,
                };
                (id, expiry)
            }));
        }
        expired
    }
}
