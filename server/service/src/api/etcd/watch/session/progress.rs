//! Sends progress notifications, which tell a client that its watchers have all events up to a revision.
//!
//! That revision is `self.position`: the last revision whose changes have been compared with the watched ranges.

use tokio::time::Instant;

use super::{Ended, NO_WATCHER, Session};
use crate::admission::Cost;
use crate::api::etcd::watch::watchers::Watcher;
use crate::groups::backend::Backend;

impl<B: Backend> Session<B> {
    /// Answers the client's progress request, if all watchers have reached `self.position`. Otherwise the request stays pending.
    pub(super) async fn respond_to_progress_request(&mut self) -> Result<(), Ended> {
        let is_synced = |watcher: &Watcher| watcher.is_at(self.position) || watcher.has_ended();
        let synced_count = self
            .watchers
            .iter()
            .take_while(|(_, watcher)| is_synced(watcher))
            .count();
        // `pay` charges the cost of checking this number of watchers to the group's rate limit, and waits for that limit.
        self.pay(Cost::of_looking(synced_count)).await;
        if synced_count < self.watchers.len() {
            return Ok(());
        }
        self.progress_request = None;
        self.send(self.response(NO_WATCHER, self.position)).await
    }

    /// Sends a progress notification to each idle watcher that has requested periodic ones.
    pub(super) async fn send_progress(&mut self) -> Result<(), Ended> {
        self.pay(Cost::of_looking(self.watchers.len())).await;
        // `refresh` updates `self.position`.
        self.refresh().await?;
        let (now, interval) = (Instant::now(), self.gate.config().progress_interval());
        let is_idle = |watcher: &Watcher| {
            watcher.wants_progress
                && now - watcher.last_response >= interval
                && watcher.is_at(self.position)
        };
        let idle = self.watchers.iter().filter(|(_, watcher)| is_idle(watcher));
        for id in idle.map(|(id, _)| id).collect::<Vec<_>>() {
            if let Some(watcher) = self.watchers.get_mut(id) {
                watcher.last_response = now;
            }
            self.pay(Cost::MESSAGE).await;
            self.send(self.response(id, self.position)).await?;
        }
        Ok(())
    }
}
