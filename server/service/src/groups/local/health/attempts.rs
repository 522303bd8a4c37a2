//! Times the calls of clients, and records slow and failed ones in [`Calls`] for the node's health checks. A call is slow if it
//! takes [`LONG_WAIT`] or longer.
//!
//! The backend times the proposals and reads of local replicas. The forwarder times the calls that it sends to other members.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use multiraft_engine::types::{GroupId, NodeId};
use multiraft_server_cluster::internal::health::{Calls, LONG_WAIT};
use parking_lot::Mutex;

use crate::groups::records::now;

/// The slow and failed calls of all groups on this node. Each call is timed by one [`Attempt`].
#[derive(Default)]
pub(crate) struct Attempts {
    calls: Mutex<Calls>,
    /// Whether any group has a streak of consecutive failed calls. While it is false, a fast successful call takes no lock.
    has_streaks: AtomicBool,
}

/// A call that waits for its group. Its outcome is recorded when it is dropped.
pub(crate) struct Attempt<'a> {
    attempts: &'a Attempts,
    group: GroupId,
    /// The member to which the call was last sent.
    member: NodeId,
    /// The time at which `member` got the call.
    sent_to_member_at: Duration,
    /// The time at which the call started. It is earlier than `sent_to_member_at` if the call has moved to another member.
    started_at: Duration,
    has_succeeded: bool,
}

impl Attempts {
    /// Starts timing a call that is sent to `member`.
    pub fn begin(&self, group: GroupId, member: NodeId) -> Attempt<'_> {
        let started_at = now();
        Attempt {
            attempts: self,
            group,
            member,
            sent_to_member_at: started_at,
            started_at,
            has_succeeded: false,
        }
    }

    /// Whether a member was recently slow for this group, so that other members should get its calls first.
    pub fn was_recently_slow(&self, group: GroupId, member: NodeId) -> bool {
        self.calls.lock().was_recently_slow(now(), group, member)
    }

    /// Returns the groups with a long streak of failed calls, each with the member that received the last of those calls.
    pub(super) fn failing(&self) -> BTreeMap<GroupId, NodeId> {
        self.update_calls(|calls| calls.failing(now()))
    }

    /// Updates the record of calls, and refreshes `has_streaks`.
    fn update_calls<T>(&self, update: impl FnOnce(&mut Calls) -> T) -> T {
        let mut calls = self.calls.lock();
        let result = update(&mut calls);
        self.has_streaks
            .store(calls.has_streaks(), Ordering::Relaxed);
        result
    }
}

impl Attempt<'_> {
    /// Records that the call moves on to this member. If that is another member, the previous one counts as slow.
    pub fn switch_to(&mut self, member: NodeId) {
        if member != self.member {
            self.sent_to_member_at = now();
            self.attempts.update_calls(|calls| {
                calls.on_slow(self.sent_to_member_at, self.group, self.member);
            });
            self.member = member;
        }
    }

    /// Ends the attempt as a success. An attempt that is dropped without `succeed` counts as failed if it has lasted at least
    /// [`LONG_WAIT`].
    pub fn succeed(mut self) {
        self.has_succeeded = true;
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let (now, attempts) = (now(), self.attempts);
        // A member that has had the call for `LONG_WAIT` counts as slow, whether or not the call has succeeded.
        if now >= self.sent_to_member_at + LONG_WAIT {
            attempts.update_calls(|calls| calls.on_slow(now, self.group, self.member));
        }
        // A success ends the group's streak of failures. A quick failure is not recorded.
        if self.has_succeeded && attempts.has_streaks.load(Ordering::Relaxed) {
            attempts.update_calls(|calls| calls.on_success(self.group));
        } else if !self.has_succeeded && now >= self.started_at + LONG_WAIT {
            attempts.update_calls(|calls| calls.on_failure(now, self.group, self.member));
        }
    }
}
