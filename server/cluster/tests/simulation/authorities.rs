//! Tenants get and revoke authorities, while their groups are renamed, deleted and replaced.

use multiraft_engine::types::NodeId;
use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::submit_request::Order;
use multiraft_proto::cluster::{
    GroupRecord, Policy, RestoreGroupRequest, TenantAuthority, UpdateGroupRequest,
};
use multiraft_server_cluster::is_live;
use rand::RngExt;

use crate::judge::Judge;
use crate::world::World;

/// Each key begins with its tenant.
fn prefix(tenant: u32) -> Vec<u8> {
    [&[4][..], &tenant.to_le_bytes()].concat()
}

impl Judge {
    /// A purge deletes a tenant's keys. A restoration then has only those of the record that its command has read, which may be older.
    pub fn on_restoration(&mut self, request: &RestoreGroupRequest, groups: &[GroupRecord]) {
        let wanted = request.wanted.clone().unwrap_or_default();
        let is_purged =
            |it: &GroupRecord| it.tenant_id == wanted.tenant_id && it.state() == State::Purged;
        if !groups.iter().any(is_purged) {
            return;
        }
        let newest = wanted.policy.unwrap_or_default().credential_generation;
        for ((_, tenant), known) in &mut self.authorities {
            known.retain(|generation, _| *tenant != wanted.tenant_id || *generation <= newest);
        }
    }
}

impl World {
    /// Two commands race for one generation, or one revokes the older generations.
    pub fn issue_credentials(&mut self, at: NodeId) {
        let record = self.any_group();
        if record.name.starts_with("restoring-") {
            return;
        }
        let newest = record.policy.unwrap_or_default().credential_generation;
        let mut request = UpdateGroupRequest {
            group: record.group_id.to_string(),
            ..UpdateGroupRequest::default()
        };
        if self.rng.random_ratio(1, 8) {
            request.policy = Some(Policy {
                oldest_credential_generation: newest,
                ..Policy::default()
            });
            return self.submit(at, Order::UpdateGroup(request), |_, _| {});
        }
        for _ in 0..2 {
            let mut public_key = prefix(record.tenant_id);
            public_key.resize_with(65, || self.rng.random());
            let authority = TenantAuthority {
                generation: newest + 1,
                public_key,
            };
            request.authority = Some(authority.clone());
            self.submit(
                at,
                Order::UpdateGroup(request.clone()),
                move |world, changed| {
                    assert!(changed.groups[0].authorities.contains(&authority));
                    world.note("authority", format_args!("group {}", record.group_id));
                },
            );
        }
    }

    /// A tenant has exactly the keys that it was given and that are not revoked. Only a directory's recovery or a purge may lose one.
    pub fn judge_authorities(&mut self) {
        let judge = &mut self.judge;
        let directory = judge.newest.cluster().unwrap().generation;
        for record in judge.newest.groups().filter(|record| is_live(record)) {
            let oldest = record
                .policy
                .unwrap_or_default()
                .oldest_credential_generation;
            let before = judge
                .revocations
                .insert((directory, record.tenant_id), oldest);
            assert!(before <= Some(oldest), "a revocation is undone: {record:?}");
            let known = judge
                .authorities
                .entry((directory, record.tenant_id))
                .or_default();
            for authority in &record.authorities {
                assert!(
                    authority.public_key.starts_with(&prefix(record.tenant_id)),
                    "a key opens another tenant: {record:?}"
                );
                known
                    .entry(authority.generation)
                    .or_insert_with(|| authority.public_key.clone());
            }
            let valid = known.range(oldest..);
            let recorded = record
                .authorities
                .iter()
                .map(|it| (&it.generation, &it.public_key));
            assert!(
                recorded.eq(valid),
                "a key is lost, changed or not revoked: {record:?}"
            );
            assert!(record.authorities.len() <= 8);
        }
    }
}
