//! Adds and removes the public keys of a tenant's certificate authorities (CAs). A tenant is the set of clients of one group. The keys
//! are stored in the group's record in the directory, which is the cluster's metadata group.
//!
//! Each rotation of a tenant's credentials starts a new generation, which has its own CA. The group's policy names the newest
//! generation, and the oldest one that is still valid.

use multiraft_proto::cluster::{GroupRecord, TenantAuthority};
use tonic::Status;

use crate::record::label;

/// The maximum number of CAs of one tenant. Every node keeps the keys of all tenants in memory.
const MAX_AUTHORITIES: usize = 8;
/// The length and the first byte of an uncompressed point of P-256.
const KEY_BYTES: usize = 65;
const UNCOMPRESSED: u8 = 4;

/// Removes the CAs that the group's policy has revoked, and adds `new` as the CA of the next credential generation.
pub(super) fn update_authorities(
    group: &mut GroupRecord,
    new: Option<&TenantAuthority>,
) -> Result<(), Status> {
    let (name, policy) = (label(group), group.policy.get_or_insert_default());
    group
        .authorities
        .retain(|known| known.generation >= policy.oldest_credential_generation);
    let Some(new) = new.filter(|new| !group.authorities.contains(new)) else {
        return Ok(());
    };
    if new.public_key.len() != KEY_BYTES || new.public_key[0] != UNCOMPRESSED {
        return Err(Status::invalid_argument(
            "an authority's key must be an uncompressed point of P-256",
        ));
    }
    let refuse = |why: String| Err(Status::failed_precondition(why));
    // Each generation gets only one key. Otherwise: 1. two commands create a key for the same generation; 2. both issue
    // credentials; 3. the credentials from the first command are rejected.
    if policy.credential_generation.checked_add(1) != Some(new.generation) {
        return refuse(format!(
            "generation {} is not the next one of group {name}, which has {}: repeat the command",
            new.generation, policy.credential_generation
        ));
    }
    if group.authorities.len() >= MAX_AUTHORITIES {
        return refuse(format!(
            "group {name} has {MAX_AUTHORITIES} authorities: deploy its newest credentials, and run `multiraft group credentials \
                 {name} --revoke-older`"
        ));
    }
    policy.credential_generation = new.generation;
    group.authorities.push(new.clone());
    Ok(())
}
