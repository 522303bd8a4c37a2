//! This node's copy of the cluster's metadata, in memory and in a file.
//!
//! The metadata is a record of each node and each group. A Raft group called the *directory* stores it, and a node with a record
//! there is *enrolled*. Requests read routes, policies and credentials from the local copy, so they never wait for the directory.
//!
//! A *tenant* is the set of clients of one group. Its id is the id of its first group. A tenant keeps that id and its certificates
//! when a restore replaces the group.
//!
//! A *quorum recovery* restarts a group that has lost its quorum, with fewer members. The replicas that it leaves out are *outcasts*.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use multiraft_engine::shard::Supervision;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::{ClusterRecord, GroupRecord, Policy, Records};
use multiraft_server_cluster::internal::follow::Contact;
use multiraft_server_cluster::internal::{FIRST_DIRECTORY, is_import, names, tenant_of};
use multiraft_server_cluster::{Catalog, address, is_live};
use parking_lot::{Mutex, RecursiveRwLock, RecursiveRwLockReadGuard};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use super::checked_file;
use crate::access::certificate::TenantClaim;
use crate::access::tenant_authority::TenantKeys;
use crate::error::BackendError;

/// The name of the copy's file in the node's data folder. A node that has this file is enrolled.
pub const FILE: &str = "cluster";
/// The minimum pause between two writes of the file. The pause is also at least twenty times as long as the last write took.
const SAVE_PAUSE: Duration = Duration::from_millis(250);
/// How long a conflict lasts after the last contradiction. A contradiction means that a peer has sent records that disagree with this
/// copy, for example after a rollback of disks.
///
/// A node that knows no leader of the directory queries its peers at far shorter intervals. A conflict therefore lasts for as long as
/// the records differ.
const CONFLICT_TIME: Duration = Duration::from_secs(30);

/// Returns the monotonic time since the first call. Contacts with the directory's leader and other waits are measured by it.
pub(crate) fn now() -> Duration {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed()
}

/// This node's copy of the directory's records. It is empty on a node that is not enrolled.
#[derive(Debug, Default)]
pub struct LocalRecords {
    /// The records, with their lookup tables.
    catalog: RecursiveRwLock<Catalog>,
    /// This node's last successful report to the directory's leader. The leader's response has confirmed that the copy was current.
    contact: Mutex<Option<Contact>>,
    /// When a peer last sent records that contradict this copy.
    contradicted_at: Mutex<Option<Instant>>,
    /// The Raft engine's list of this node's outcasts. The engine may know of a quorum recovery before the records show it.
    supervision: OnceLock<Arc<Supervision>>,
    /// Signals each change of the records.
    changes: watch::Sender<()>,
    /// Signals only the changes that can revoke a tenant's certificate. Each connection of a tenant waits on it.
    revocations: watch::Sender<()>,
    /// The file's path. It is locked while the file is written.
    path: Mutex<PathBuf>,
}

impl TenantKeys for LocalRecords {
    /// Returns the key that verifies a tenant's certificate. `claim` is what the certificate states: its tenant, and the generation
    /// of the certificate authority that has signed it. The generation rises with each rotation of the tenant's credentials.
    fn public_key(&self, claim: TenantClaim) -> Option<Vec<u8>> {
        let catalog = self.read();
        let group = catalog.group(self.group_of_tenant(claim).ok()?.0)?;
        let authority = group
            .authorities
            .iter()
            .find(|authority| authority.generation == claim.generation)?;
        Some(authority.public_key.clone())
    }
}

impl LocalRecords {
    pub(crate) fn open(data_dir: &Path) -> io::Result<Self> {
        let path = data_dir.join(FILE);
        let mut catalog = Catalog::default();
        match checked_file::read(&path) {
            Ok(records) => drop(catalog.apply(records)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        Ok(Self {
            catalog: catalog.into(),
            path: path.into(),
            ..Self::default()
        })
    }

    /// Locks the records for reading. A thread that holds the lock may call this again.
    pub(crate) fn read(&self) -> RecursiveRwLockReadGuard<'_, Catalog> {
        self.catalog.read()
    }

    /// Returns the record of the cluster as a whole. Only the copy of an enrolled node has it.
    pub(crate) fn cluster(&self) -> Option<ClusterRecord> {
        self.read().cluster().copied()
    }

    /// Returns the id of the directory's own group.
    pub(crate) fn directory(&self) -> Option<GroupId> {
        Some(GroupId(self.read().directory()?.group_id))
    }

    pub(crate) fn is_enrolled(&self) -> bool {
        self.cluster().is_some()
    }

    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Returns the last contact with the directory's leader.
    pub(crate) fn contact(&self) -> Option<Contact> {
        *self.contact.lock()
    }

    /// Returns the last contact with the directory's leader, if it is so recent that the copy counts as current.
    pub(crate) fn recent_leader_contact(&self) -> Option<Contact> {
        self.contact().filter(|contact| contact.is_current(now()))
    }

    /// Notes that a peer's records contradict this copy. Returns whether this begins a new conflict.
    pub(crate) fn record_contradiction(&self) -> bool {
        let last = self.contradicted_at.lock().replace(Instant::now());
        last.is_none_or(|at| at.elapsed() >= CONFLICT_TIME)
    }

    /// Whether this copy is in conflict: within the last `CONFLICT_TIME`, a peer has contradicted it and no leader has confirmed it.
    pub(crate) fn is_in_conflict(&self) -> bool {
        let is_confirmed = |contact: Contact| now().saturating_sub(contact.at) < CONFLICT_TIME;
        let contradicted_at = *self.contradicted_at.lock();
        contradicted_at.is_some_and(|at| at.elapsed() < CONFLICT_TIME)
            && !self.contact().is_some_and(is_confirmed)
    }

    /// Stores a contact with the directory's leader, unless a later one is already stored.
    pub(crate) fn record_contact(&self, contact: Contact) {
        let mut last_contact = self.contact.lock();
        if last_contact.is_none_or(|last| last.at <= contact.at) {
            *last_contact = Some(contact);
        }
    }

    /// Applies records to the copy. Returns whether the copy has changed.
    pub(crate) fn apply(&self, records: Records) -> bool {
        let mut catalog = self.catalog.write();
        // A tenant's certificates lose their access when its group is deleted, or when the oldest accepted generation of its
        // credentials rises.
        let access_state = |group: &GroupRecord| {
            let policy = group.policy.unwrap_or_default();
            (is_live(group), policy.oldest_credential_generation)
        };
        let may_revoke = records.groups.iter().any(|new| {
            let old = catalog.group(new.group_id);
            old.is_some_and(|old| access_state(old) != access_state(new))
        });
        let has_changed = catalog.apply(records);
        drop(catalog);
        if has_changed {
            self.changes.send_replace(());
            self.revocations.send_if_modified(|()| may_revoke);
        }
        has_changed
    }

    /// Configures the transport of an enrolled node: it refuses peers that are not enrolled, and learns the
    /// addresses of the others.
    pub(crate) fn admit_peers(&self, transport: &multiraft_transport::TcpTransport) {
        let catalog = self.read(); // held, so that an older list of nodes cannot overwrite a newer one
        // The roster lists the enrolled nodes, for the peer handshake.
        if let Some(roster) = catalog.roster() {
            transport.set_roster(roster);
            // A node's "wish" is the state that the operator has requested for it.
            let nodes = catalog.nodes().filter(|node| node.wish() != Wish::Retired);
            let addresses =
                nodes.filter_map(|node| NodeId::new(node.node_id).zip(address(&node.raft_address)));
            transport.set_addresses(addresses.collect());
        }
    }

    /// Calls [`Self::keep_outcasts`] if this node is enrolled.
    pub(crate) fn keep_outcasts_if_enrolled(&self, supervision: &Arc<Supervision>) {
        if self.is_enrolled() {
            self.keep_outcasts(supervision);
        }
    }

    /// Makes the engine keep the data of an outcast replica: it stops the replica instead of deleting it. The directory then decides
    /// when the replica is deleted.
    pub(crate) fn keep_outcasts(&self, supervision: &Arc<Supervision>) {
        self.supervision.get_or_init(|| Arc::clone(supervision));
        // A "control group" is the engine's term for the directory, and `FIRST_DIRECTORY` is the lowest id that such a group can have.
        // The engine keeps outcasts as soon as this id is set.
        supervision.set_first_control_group(FIRST_DIRECTORY);
    }

    /// Writes these records to the file, or the current copy if `records` is `None`.
    pub(crate) async fn save(self: Arc<Self>, records: Option<Records>) -> io::Result<()> {
        let saved = tokio::task::spawn_blocking(move || {
            let path = self.path.lock();
            // The changes since revision 0 are all records.
            let records = records.unwrap_or_else(|| self.read().since(0));
            checked_file::write(&path, &records)
        });
        saved.await?
    }

    /// Keeps the file up to date, until the future is dropped. An older copy is valid too, so no change waits for a write.
    pub(crate) async fn keep_saved(self: Arc<Self>) {
        let mut changes = self.changes();
        // A write normally waits for a change. It does not wait at the start of an enrolled node, or after a failed write.
        let mut needs_write = self.is_enrolled();
        let mut has_warned = false;
        while needs_write || changes.changed().await.is_ok() {
            let started_at = Instant::now();
            let saved = Arc::clone(&self).save(None).await;
            // Only the first of several consecutive failures is logged.
            if !has_warned && let Err(error) = &saved {
                tracing::warn!(%error, "the copy of the directory's records is not saved");
            }
            needs_write = saved.is_err();
            has_warned = saved.is_err();
            tokio::time::sleep(SAVE_PAUSE.max(20 * started_at.elapsed())).await;
        }
    }

    /// Returns the group that has replaced the deleted `group`, and that now serves the same tenant.
    pub(crate) fn successor(&self, group: GroupId) -> Option<GroupId> {
        let catalog = self.read();
        let former = catalog.group(group.0).filter(|group| !is_live(group))?;
        // A tenant may have been restored from another cluster, so its identity includes the id of the directory that created it.
        let (directory_id, tenant) = tenant_of(former, catalog.cluster()?.directory_id);
        Some(GroupId(
            catalog.of_tenant_from(directory_id, tenant)?.group_id,
        ))
    }

    /// Returns a predicate for pending imports. A pending import is a group that was created from a snapshot, and has not taken over
    /// its tenant yet. Clients cannot reach such a group, so the state machine pauses its leases.
    pub(crate) fn pending_import_check(
        self: &Arc<Self>,
    ) -> Box<dyn Fn(GroupId) -> bool + Send + Sync> {
        let records = Arc::clone(self);
        Box::new(move |group| records.read().group(group.0).is_some_and(is_import))
    }

    /// Returns a group's recorded settings, such as its quota and its rate limit. A group without a record gets the defaults.
    pub(crate) fn policy(&self, group: GroupId) -> Policy {
        let catalog = self.read();
        let policy = catalog.group(group.0).and_then(|group| group.policy);
        policy.unwrap_or_default()
    }

    /// Whether the replica on `node` must never serve again: its group is deleted, or a quorum recovery has left it out.
    pub(crate) fn is_sealed(&self, group: GroupId, node: NodeId) -> bool {
        names::is_stopped(&self.read(), group, node)
            || self
                .supervision
                .get()
                .is_some_and(|supervision| supervision.is_outcast(group))
    }

    /// Returns each group's dedicated client port, for the groups whose port `node` serves.
    ///
    /// `local_ports` has the ports that are stored in the node's replicas. A group's record takes precedence over them.
    pub(crate) fn ports(
        &self,
        node: NodeId,
        mut local_ports: BTreeMap<GroupId, u16>,
    ) -> BTreeMap<GroupId, u16> {
        let catalog = self.read();
        // `record_of` returns the record that describes this node's replica. A group that was created without the directory may share
        // its id with an unrelated record, which does not count.
        local_ports.retain(|group, _| names::record_of(&catalog, *group, node).is_none());
        for (port, groups) in catalog.ports() {
            // Every node serves a port that belongs to one group. A port that several groups claim is served only for those groups
            // for which `record_of` finds a record on this node.
            let is_served = |group: &GroupId| {
                groups.len() == 1 || names::record_of(&catalog, *group, node).is_some()
            };
            for group in groups.iter().copied().map(GroupId).filter(is_served) {
                local_ports.entry(group).or_insert(*port);
            }
        }
        local_ports
    }

    /// Returns the group to which a tenant's certificate grants access.
    pub(crate) fn group_of_tenant(&self, claim: TenantClaim) -> Result<GroupId, Status> {
        let (catalog, tenant) = (self.read(), claim.tenant);
        let refuse = |why: String| {
            Err(Status::permission_denied(format!(
                "the client's certificate {why}"
            )))
        };
        let Some(cluster) = catalog.cluster() else {
            let why = "this node is not enrolled, and knows no tenants";
            return Err(BackendError::Unfit(why.to_owned()).into());
        };
        let record = catalog.of_tenant_from(claim.directory_id, tenant);
        if record.is_none() && claim.directory_id != cluster.directory_id {
            return refuse("is for a tenant of another cluster's directory".to_owned());
        }
        let Some(record) = record else {
            return Err(Status::not_found(format!(
                "the client's certificate is for tenant {tenant}, which does not exist or was deleted"
            )));
        };
        let policy = record.policy.unwrap_or_default();
        if claim.generation < policy.oldest_credential_generation {
            return refuse("is revoked: `multiraft group credentials` issues a new one".to_owned());
        }
        Ok(GroupId(record.group_id))
    }

    /// Waits until a tenant's certificate that was accepted has lost its access.
    pub(crate) async fn revoked(&self, claim: TenantClaim) {
        let mut revocations = self.revocations.subscribe();
        while revocations.changed().await.is_ok() {
            // The lookup also fails if this copy merely lacks the tenant's record, and that is no revocation. A failure is conclusive
            // in two cases:
            // - The tenant comes from another cluster's directory.
            // - This copy has the record of the tenant's first group.
            let is_of_other_directory = self
                .cluster()
                .is_some_and(|own| own.directory_id != claim.directory_id);
            let is_lookup_conclusive =
                is_of_other_directory || self.read().group(claim.tenant).is_some();
            if is_lookup_conclusive && self.group_of_tenant(claim).is_err() {
                return;
            }
        }
    }
}
