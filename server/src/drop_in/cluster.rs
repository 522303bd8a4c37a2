//! Determines the cluster id and node id of a member that `multiraft etcd` starts with a new data directory.
//!
//! `start_plan` is the entry point. It chooses one of three ways to start:
//! 1. The data directory holds the result of `etcdutl snapshot restore`: the member forms a new cluster from it (`restore_plan`).
//! 2. `--initial-cluster-state` is `existing`: the member asks its peers for the id that `MemberAdd` chose for it (`join_plan`).
//! 3. Otherwise, the members in `--initial-cluster` form a new cluster, which is empty unless `--import` names a snapshot.
//!
//! The initial members of a new cluster get the ids 1, 2, 3, … in the order of their sorted peer URLs.
//!
//! A group's membership records an *incarnation* for each member that has run: the random id of that member's data directory. A
//! member that has an incarnation must not start again with an empty data directory.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use multiraft_logdb::Identity;
use multiraft_server_service::node::member::{Entry, ask_for_members, restored_digest};
use multiraft_transport::socket::is_local;
use sha2::{Digest, Sha256};

use super::data_dir::Restored;
use super::flags::Flags;
use super::translate::{PEER_PORT, Setup};
use super::url::Url;
use super::{NAME, refused, with_data_dir_context};
use crate::cli::Failure;

/// How long a joining member waits until a peer lists it in the membership.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PERIOD: Duration = Duration::from_millis(200);

/// The cluster as etcd's `--initial-*` flags describe it.
#[derive(Debug, Clone)]
pub(super) struct InitialCluster {
    /// The peer URLs that identify this member in the initial membership. The list is never empty, and also appears in `members`.
    own_urls: Vec<Url>,
    /// The value of `--initial-advertise-peer-urls`, which may be empty. It differs from `own_urls` after `etcdctl member update`.
    pub advertised: Vec<Url>,
    /// The sorted peer URLs of each member. The Raft membership stores only a member's first URL.
    members: Vec<Vec<Url>>,
    /// The seed of the cluster id: the value of `--initial-cluster-token`, unless `restore_plan` has changed it.
    token: Vec<u8>,
    /// Whether `--initial-cluster-state` is `existing`, so that this member joins a running cluster.
    joins_existing: bool,
    /// The error in `--initial-cluster`, if any. It is reported only at the first start, because later starts ignore the flag.
    pub flag_error: Option<String>,
}

/// The identity of a new member, and how it starts.
#[derive(Debug)]
pub(super) struct StartPlan {
    pub identity: Identity,
    /// How the member enters its group: by founding (`Entry::Found`), joining, importing or restoring it.
    pub entry: Entry,
}

impl InitialCluster {
    /// Parses the flags of the member `name`, which listens for peers on `listeners`.
    pub(super) fn of(flags: &Flags, name: &str, listeners: &[Url]) -> Result<Self, String> {
        let mut advertised = Url::all_of(flags, "initial-advertise-peer-urls")?;
        // Port 0 asks for any free port, so no peer could dial such a URL.
        advertised.retain(|url| url.port != 0);
        let (mut urls_by_name, mut flag_error) = match named_members(flags) {
            Ok(urls_by_name) => (urls_by_name, None),
            Err(flag_error) => (BTreeMap::new(), Some(flag_error)),
        };
        if !urls_by_name.is_empty() && !urls_by_name.contains_key(name) {
            flag_error = Some(format!(
                "couldn't find local name {name:?} in the initial cluster configuration: check --name and --initial-cluster"
            ));
        }
        // This member's URLs come from the first usable source.
        let url_sources = [
            urls_by_name.remove(name).unwrap_or_default(),
            advertised.clone(),
            listeners.to_vec(),
        ];
        let is_usable = |urls: &Vec<Url>| !urls.is_empty() && urls.iter().all(|url| url.port != 0);
        let own_urls = url_sources
            .into_iter()
            .find(is_usable)
            .unwrap_or_else(|| vec![Url::local(PEER_PORT)]);
        let joins_existing = flags.read("initial-cluster-state", |state| match state {
            "new" => Ok(false),
            "existing" => Ok(true),
            _ => Err("write new or existing"),
        })?;
        let mut cluster = Self {
            own_urls: Vec::new(),
            advertised,
            members: Vec::new(),
            token: flags
                .text("initial-cluster-token")
                .unwrap_or("etcd-cluster")
                .into(),
            joins_existing: joins_existing.unwrap_or(false),
            flag_error,
        };
        cluster.set_members(own_urls, urls_by_name.into_values().collect());
        Ok(cluster)
    }

    /// Stores the members sorted, so that every member computes the same order. Among the URLs of one member, those that other
    /// hosts can reach come first.
    fn set_members(&mut self, own_urls: Vec<Url>, others: Vec<Vec<Url>>) {
        fn sorted(mut urls: Vec<Url>) -> Vec<Url> {
            urls.sort_by_cached_key(|url| (url.is_unix(), is_local(&url.host), url.clone()));
            urls
        }
        self.own_urls = sorted(own_urls);
        self.members = others
            .into_iter()
            .map(sorted)
            .chain([self.own_urls.clone()])
            .collect();
        self.members.sort();
    }

    /// Returns the one peer URL that this member gives the others as its Raft address.
    ///
    /// The URL is normally `own_urls[0]`. A non-empty `advertised` without that URL means that the member's address has changed.
    /// The result is then `advertised[0]`.
    pub(super) fn raft_url(&self) -> &Url {
        let updated_url = self
            .advertised
            .first()
            .filter(|_| !self.advertised.contains(&self.own_urls[0]));
        updated_url.unwrap_or(&self.own_urls[0])
    }

    /// Returns all peer addresses of each member. The Raft membership has only the first one.
    pub(super) fn aliases(&self) -> Vec<Vec<PeerAddress>> {
        self.members
            .iter()
            .map(|urls| urls.iter().map(Url::address).collect())
            .collect()
    }

    /// Whether one of this member's peer URLs resolves to the address.
    async fn is_own(&self, address: &PeerAddress) -> bool {
        let comparisons = futures_util::future::join_all(
            self.own_urls.iter().map(|url| url.resolves_to(address)),
        );
        comparisons.await.contains(&true)
    }

    /// Rejects flags that contradict each other. A later start skips this check, because its data directory has the membership.
    async fn check(&self) -> Result<(), Failure> {
        if let Some(flag_error) = &self.flag_error {
            return Err(refused(flag_error.clone()));
        }
        let (own, advertised) = (&self.own_urls[0], self.raft_url());
        if !self.is_own(&advertised.address()).await {
            return Err(refused(format!(
                "--initial-cluster has {own} for this member, but --initial-advertise-peer-urls has {advertised}"
            )));
        }
        Ok(())
    }

    /// Returns the id of the new cluster: a hash of the token and the initial members' addresses, which each member can compute.
    fn derived_cluster_id(&self) -> u64 {
        let mut hash = Sha256::new_with_prefix(&self.token);
        self.initial_members()
            .for_each(|(_, url)| hash.update(format!("\0{}", url.address())));
        let first_bytes = hash.finalize()[..8]
            .try_into()
            .expect("a hash has 32 bytes");
        u64::from_be_bytes(first_bytes).max(1)
    }

    /// Returns the node id and the first peer URL of each initial member. The ids count from 1.
    fn initial_members(&self) -> impl Iterator<Item = (NodeId, &Url)> {
        (1..)
            .filter_map(NodeId::new)
            .zip(self.members.iter().map(|urls| &urls[0]))
    }
}

/// Parses `--initial-cluster` into the peer URLs of each member name.
fn named_members(flags: &Flags) -> Result<BTreeMap<String, Vec<Url>>, String> {
    let mut urls_by_name = BTreeMap::<String, Vec<Url>>::new();
    for item in flags.list("initial-cluster") {
        let item_error = |error: &str| format!("--initial-cluster {item}: {error}");
        let (member, url) = item
            .split_once('=')
            .ok_or_else(|| item_error("write NAME=URL"))?;
        let url: Url = url.parse().map_err(|error: String| item_error(&error))?;
        if urls_by_name
            .iter()
            .any(|(other, urls)| other != member.trim() && urls.contains(&url))
        {
            return Err(format!("--initial-cluster has {url} for two members"));
        }
        urls_by_name
            .entry(member.trim().to_owned())
            .or_default()
            .push(url);
    }
    Ok(urls_by_name)
}

/// Decides how a member starts if its data directory has no Raft group yet.
///
/// `stored_cluster_id` is the cluster id that an interrupted first start has stored.
pub(super) async fn start_plan(
    setup: &Setup,
    stored_cluster_id: Option<u64>,
) -> Result<StartPlan, Failure> {
    if let Some(restored) = with_data_dir_context(setup, setup.data_dir.restored())? {
        // With `--initial-cluster-state existing`, a restored database without a member list is ignored, and the member joins.
        // `--force-new-cluster` makes the member use the database anyway.
        let joins_instead =
            setup.cluster.joins_existing && restored.members.is_none() && !setup.forces_new_cluster;
        if !joins_instead {
            return restore_plan(setup, restored, stored_cluster_id).await;
        }
        // A member that joins gets its data from the cluster, so the restored files are only moved aside.
        with_data_dir_context(setup, setup.data_dir.move_restored_files())?;
    }
    let cluster = &setup.cluster;
    cluster.check().await?;
    if setup.import.is_some() && (cluster.joins_existing || cluster.members.len() > 1) {
        return Err(refused(
"--import begins a new cluster of one member: give --initial-cluster this member alone, then add the others with \
            `etcdctl member add`".to_owned(),
        ));
    }
    if cluster.joins_existing {
        return join_plan(setup, JOIN_TIMEOUT).await;
    }
    let (identity, members) =
        initial_identity_and_members(setup, cluster, stored_cluster_id).await?;
    let entry = match setup.import.clone() {
        Some(file) => Entry::Import(members, file),
        None => Entry::Found(members),
    };
    Ok(StartPlan { identity, entry })
}

/// Plans the start from a restored snapshot. As in etcd, the members that the restore recorded take precedence over the flags.
///
/// The cluster id includes a digest of the restored state. Without the digest, members that were restored from different snapshots
/// would form one cluster. Their logs would match, so Raft would not notice, and they would serve different data for ever.
async fn restore_plan(
    setup: &Setup,
    Restored { database, members }: Restored,
    stored_cluster_id: Option<u64>,
) -> Result<StartPlan, Failure> {
    if setup.import.is_some() {
        return Err(refused(
            "the data directory is restored already: leave --import out".to_owned(),
        ));
    }
    let mut cluster = setup.cluster.clone();
    if let Some(members) = members {
        // The restore derives etcd's member ids from its own `--initial-cluster-token`. Their sum is the same on all members, so it
        // stands in for that token.
        cluster.token = members.sum_of_ids.to_be_bytes().into();
        cluster.set_members(members.own, members.others);
    } else {
        cluster.check().await?;
    }
    if setup.forces_new_cluster {
        cluster.members = vec![cluster.own_urls.clone()];
    }
    let digest = tokio::task::spawn_blocking(move || restored_digest(&database)).await;
    let digest = digest.unwrap_or_else(|error| Err(error.into()));
    // The cluster id is derived from the token, so the digest is appended to the token.
    cluster.token.extend(with_data_dir_context(setup, digest)?);
    let (identity, members) =
        initial_identity_and_members(setup, &cluster, stored_cluster_id).await?;
    let database = with_data_dir_context(setup, setup.data_dir.move_restored_files())?;
    tracing::info!(database = %database.display(), "importing the restored database");
    Ok(StartPlan {
        identity,
        entry: Entry::Restore(members, database),
    })
}

/// Returns this member's identity and the membership of a new cluster.
///
/// Fails if a peer's membership shows that this member has run before, or must join instead.
async fn initial_identity_and_members(
    setup: &Setup,
    cluster: &InitialCluster,
    stored_cluster_id: Option<u64>,
) -> Result<(Identity, Membership), Failure> {
    let own = &cluster.own_urls[0];
    let (own_id, _) = cluster
        .initial_members()
        .find(|(_, url)| *url == own)
        .expect("`set_members` lists this member");
    if cluster
        .initial_members()
        .any(|(_, url)| url.has_tls != own.has_tls)
    {
        tracing::warn!("the peers have different schemes: each of them needs a peer certificate");
    }
    // A cluster with one initial member gets a random id. The same flags may have started an earlier cluster, which has since gained
    // members. With a derived id, both clusters would have the same id, and those members would mistake this node for their peer.
    // The range excludes 1, which is the default cluster id of `multiraft serve`.
    let cluster_id = match cluster.members[..] {
        [_] => stored_cluster_id.unwrap_or_else(|| rand::random_range(2..u64::MAX)),
        _ => cluster.derived_cluster_id(),
    };
    for (url, response) in ask_peers(setup, cluster).await? {
        match response {
            Ok((peer_cluster_id, membership)) if peer_cluster_id != cluster_id => {
                // The peer is in another cluster. If that cluster has a member at this address that has never run, it waits for this
                // member to join, and the start fails. Otherwise the new cluster may be replacing it, so a warning is enough.
                let is_unstarted_at_own_address = |(id, member): (_, &Member)| {
                    member.address == own.address() && !membership.incarnations.contains_key(id)
                };
                if membership.members.iter().any(is_unstarted_at_own_address) {
                    return Err(refused(format!(
                        "{url} is in another cluster that waits for this member: to join it, give --initial-cluster-state existing; to \
                        found one together, give all members the same --initial-cluster and --initial-cluster-token, or the same restore"
                    )));
                }
                tracing::warn!(peer = %url, "the peer is of another cluster: its --initial-cluster or --initial-cluster-token differs");
            }
            // The peer is in this cluster, but this member has run before or was removed.
            Ok((_, membership))
                if membership.incarnations.contains_key(&own_id)
                    || !membership.members.contains_key(&own_id) =>
            {
                return Err(already_bootstrapped(setup));
            }
            // The peer expects this member, or it is not running yet.
            Ok(_) | Err(_) => {}
        }
    }
    let voter = |url: &Url| Member {
        role: MemberRole::Voter,
        address: url.address(),
    };
    let members = Membership::new(
        cluster
            .initial_members()
            .map(|(id, url)| (id, voter(url)))
            .collect(),
    );
    Ok((
        Identity {
            cluster_id,
            node: own_id,
        },
        members,
    ))
}

/// Returns the plan for a member that was removed from its cluster, if it was added again at the same peer URL with a new id.
///
/// `former` is the member's identity before the removal.
pub(super) async fn rejoin_plan(setup: &Setup, former: Identity) -> Option<StartPlan> {
    // With a timeout of zero, the peers are asked only once.
    let attempt = join_plan(setup, Duration::ZERO).await;
    let start_plan = attempt
        .inspect_err(|cause| tracing::debug!(%cause, "the member was not added again"))
        .ok()?;
    let Identity { cluster_id, node } = start_plan.identity;
    (cluster_id == former.cluster_id && node != former.node).then_some(start_plan)
}

/// Plans the start of a member that joins a running cluster. Asks the peers until one lists this member, or until the timeout.
async fn join_plan(setup: &Setup, timeout: Duration) -> Result<StartPlan, Failure> {
    let (own, started_at) = (&setup.cluster.own_urls[0], Instant::now());
    loop {
        let (mut memberships, mut causes) = (Vec::new(), Vec::new());
        for (url, response) in ask_peers(setup, &setup.cluster).await? {
            match response {
                Ok(response) => memberships.push(response),
                Err(cause) => causes.push(format!("{url}: {cause}")),
            }
        }
        // `index` is the log index of a membership, so the highest one is the most recent.
        let newest = memberships
            .into_iter()
            .max_by_key(|(_, membership)| membership.index);
        let failure = if let Some((cluster_id, membership)) = newest {
            match find_own_id(&setup.cluster, &membership).await {
                // A recorded incarnation means that this member has run before, with another data directory.
                Some(node) if membership.incarnations.contains_key(&node) => {
                    already_bootstrapped(setup)
                }
                Some(node) => {
                    return Ok(StartPlan {
                        identity: Identity { cluster_id, node },
                        entry: Entry::Join(membership),
                    });
                }
                None => refused(format!(
                    "the cluster has no member at {own}: run `etcdctl member add NAME --peer-urls {own}` first"
                )),
            }
        } else if causes.is_empty() {
            return Err(refused(
                "--initial-cluster-state existing needs the other members in --initial-cluster"
                    .to_owned(),
            ));
        } else {
            refused(format!(
                "cannot fetch cluster info from peer urls: no member of the existing cluster answers: {}",
                causes.join("; ")
            ))
        };
        // The attempt is repeated, because a peer may not have applied the latest membership change yet.
        if started_at.elapsed() >= timeout {
            return Err(failure);
        }
        tokio::time::sleep(RETRY_PERIOD).await;
    }
}

/// Finds this member's id in a membership. Literal matches of its addresses are tried first, to avoid resolving host names.
async fn find_own_id(cluster: &InitialCluster, membership: &Membership) -> Option<NodeId> {
    let mut members: Vec<_> = membership.members.iter().collect();
    // `false` sorts first, so the literal matches lead.
    members.sort_by_key(|(_, member)| {
        !cluster
            .own_urls
            .iter()
            .any(|url| url.address() == member.address)
    });
    for (node, member) in members {
        if cluster.is_own(&member.address).await {
            return Some(*node);
        }
    }
    None
}

/// Returns the failure for a member that has run before, but whose data directory is empty.
///
/// Such a member has lost its log and its votes, and could help to elect a leader that lacks committed writes.
fn already_bootstrapped(setup: &Setup) -> Failure {
    refused(format!(
        "the member at {} has already been bootstrapped, but {} does not have its data: run `etcdctl member remove` if it is still \
        listed, then `etcdctl member add`, and start it with --initial-cluster-state existing; a restore needs all members stopped first",
        setup.cluster.own_urls[0],
        setup.config.data_dir.display()
    ))
}

/// A peer's cluster id and membership, or the reason why it has not sent them.
type PeerResponse = Result<(u64, Membership), String>;

/// Requests the membership from all URLs of the other members, concurrently.
async fn ask_peers<'a>(
    setup: &Setup,
    cluster: &'a InitialCluster,
) -> Result<Vec<(&'a Url, PeerResponse)>, Failure> {
    let peers = cluster
        .initial_members()
        .zip(&cluster.members)
        .filter(|(_, urls)| **urls != cluster.own_urls);
    let peers = peers.flat_map(|((node, _), urls)| urls.iter().map(move |url| (node, url)));
    let requests = peers.map(async |(node, url)| {
        let response = ask_for_members(
            &setup.config.peers,
            setup.member(),
            // The expected ids of the peer's cluster and of the peer. They are only a guess, which the handshake corrects.
            (cluster.derived_cluster_id(), node),
            &url.address(),
        )
        .await;
        Ok((url, response.map_err(|error| Failure::node(NAME, error))?))
    });
    futures_util::future::try_join_all(requests).await
}
