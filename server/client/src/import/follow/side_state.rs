//! Copies the state that a watch on the source etcd does not report: leases without keys, and the compacted revision. It also
//! checks that the etcd's users have not changed.
//!
//! The `Follower` replays the etcd's changes in a group (the target), so that both have the same revisions. A `link` is a
//! connection to the etcd.

use std::collections::BTreeSet;

use bytes::Bytes;
use multiraft_proto::etcdserverpb::{
    AuthStatusRequest, CompactionRequest, LeaseGrantRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
};
use tonic::Code;

use super::{Client, Follower, GroupRef, RETRY_PERIOD};
use crate::Error;
use crate::etcd_error::EtcdError;

/// The guessed TTL for a lease that the replayed events still use, but that has already ended in the etcd and so has no known TTL.
/// A later event deletes the lease's keys.
const GUESSED_TTL_SECONDS: i64 = 60;

impl Follower {
    /// Grants a lease in the group, because an event of the etcd uses it.
    pub(super) async fn grant_from_source(&mut self, id: i64) -> Result<(), Error> {
        let seconds = self.source_lease_seconds(id).await?;
        let ttl = seconds.unwrap_or(GUESSED_TTL_SECONDS);
        self.grant(id, ttl).await?;
        if seconds.is_none() {
            self.guessed_leases.insert(id);
        }
        Ok(())
    }

    /// Corrects a guessed TTL. The real TTL becomes known if the etcd has meanwhile granted the same lease id again.
    ///
    /// A TTL cannot be changed, so the group's lease is revoked and granted anew. The correction waits until the lease has no keys,
    /// because deleting them would create a revision that the etcd does not have.
    pub(super) async fn correct_guessed_ttl(&mut self, id: i64) -> Result<(), Error> {
        if !self.guessed_leases.contains(&id) {
            return Ok(());
        }
        let Some(seconds) = self.source_lease_seconds(id).await? else {
            return Ok(());
        };
        if self.keys_of_lease(id).await?.is_empty() {
            self.call_with_retries(async |client: &Client, group: &GroupRef| {
                let request = client.group_request(group, LeaseRevokeRequest { id });
                match client.lease().lease_revoke(request).await {
                    Err(status) if !EtcdError::LeaseNotFound.matches(&status) => Err(status),
                    Ok(_) | Err(_) => Ok(tonic::Response::new(())),
                }
            })
            .await?;
            self.grant(id, seconds).await?;
        }
        Ok(())
    }

    /// Returns the keys of a lease in the group.
    pub(super) async fn keys_of_lease(&mut self, id: i64) -> Result<Vec<Bytes>, Error> {
        let lease = self.call_with_retries(async |client: &Client, group: &GroupRef| {
            let request = LeaseTimeToLiveRequest { id, keys: true };
            let request = client.group_request(group, request);
            client.lease().lease_time_to_live(request).await
        });
        Ok(lease.await?.keys)
    }

    /// Grants a lease in the group, and starts to keep it alive. An existing lease is not an error.
    async fn grant(&mut self, id: i64, ttl: i64) -> Result<(), Error> {
        self.call_with_retries(async |client: &Client, group: &GroupRef| {
            let request = client.group_request(group, LeaseGrantRequest { id, ttl });
            match client.lease().lease_grant(request).await {
                Err(status) if !EtcdError::LeaseExists.matches(&status) => Err(status),
                Ok(_) | Err(_) => Ok(tonic::Response::new(())),
            }
        })
        .await?;
        self.leases.add(id, ttl);
        self.guessed_leases.remove(&id);
        Ok(())
    }

    /// Returns a lease's TTL in the etcd, or `None` if the lease has ended there. A failure is retried until a stop is requested.
    async fn source_lease_seconds(&mut self, id: i64) -> Result<Option<i64>, Error> {
        loop {
            let lookup = async {
                let link = match self.lease_link.take() {
                    Some(link) => link,
                    None => self.source.connect().await?,
                };
                let seconds = link.lease_seconds(id).await?;
                self.lease_link = Some(link);
                Ok(seconds)
            };
            match lookup.await {
                Ok(seconds) => return Ok(seconds),
                Err(failure) => tokio::select! {
                    () = self.stop.notified() => return Err(failure),
                    () = tokio::time::sleep(RETRY_PERIOD) => {}
                },
            }
        }
    }

    /// Warns if the etcd's users or roles have changed, which a watch does not report. The check is skipped if either side does
    /// not return its auth revision.
    pub(super) async fn warn_if_users_changed(&self) {
        let in_source = async { self.source.connect().await?.auth_revision().await };
        let request = self
            .client
            .group_request(&self.target.group, AuthStatusRequest {});
        let mut auth = self.client.auth();
        let in_group = self.client.answer("import", auth.auth_status(request));
        if let (Ok(in_source), Ok(in_group)) = (in_source.await, in_group.await)
            && in_source != in_group.auth_revision
        {
            self.target.warn(
                "users or roles of the etcd were changed since the beginning: change them in the group too",
            );
        }
    }

    /// Grants and revokes leases in the group until it has the same leases as the etcd. The watch does not report leases without
    /// keys, because they create no revision.
    pub(super) async fn sync_leases(&mut self) -> Result<(), Error> {
        // The comparison is skipped until the group's leases have been listed.
        let Some(in_group) = self.leases.ids() else {
            return Ok(());
        };
        // This connects to a member that passes a linearizable read. A stale member would return an old list of leases.
        let link = self.source.connect_current().await?;
        let in_source: BTreeSet<i64> = link.leases().await?.into_iter().collect();
        // Revoke the leases that only the group has.
        for id in in_group.iter().filter(|id| !in_source.contains(id)) {
            let request = LeaseTimeToLiveRequest {
                id: *id,
                keys: true,
            };
            let request = self.client.group_request(&self.target.group, request);
            let mut lease = self.client.lease();
            let response = lease.lease_time_to_live(request);
            let keys = self.client.answer("import", response).await?.keys;
            // A lease that still has keys is kept, because a later event of the etcd deletes them.
            if keys.is_empty() {
                let request = LeaseRevokeRequest { id: *id };
                let request = self.client.group_request(&self.target.group, request);
                match lease.lease_revoke(request).await {
                    Err(status) if status.code() != Code::NotFound => {
                        return Err(self.client.failure("import", status));
                    }
                    Ok(_) | Err(_) => {
                        self.leases.remove(*id);
                        self.guessed_leases.remove(id);
                    }
                }
            }
        }
        // Grant the leases that only the etcd has.
        for id in in_source {
            self.correct_guessed_ttl(id).await?;
            if !self.leases.has(id)
                && let Some(seconds) = link.lease_seconds(id).await?
            {
                self.grant(id, seconds).await?;
            }
        }
        Ok(())
    }

    /// Compacts the group as far as the etcd is compacted. The group would otherwise grow until it reaches its quota.
    pub(super) async fn compact(&mut self) -> Result<(), Error> {
        let link = self.source.connect().await?;
        // The result is `None` if the etcd has no compaction beyond `self.compacted`.
        let source_compacted = link.compacted(self.compacted).await?;
        // A group that is behind can only be compacted up to its own revision.
        let revision = source_compacted
            .unwrap_or_default()
            .min(self.group_revision);
        if revision <= self.compacted {
            return Ok(());
        }
        let request = CompactionRequest {
            revision,
            physical: false,
        };
        let request = self.client.group_request(&self.target.group, request);
        match self.client.kv().compact(request).await {
            // `OutOfRange` means that the group is already compacted that far.
            Err(status) if status.code() != Code::OutOfRange => {
                return Err(self.client.failure("import", status));
            }
            Ok(_) | Err(_) => self.compacted = revision,
        }
        Ok(())
    }
}
