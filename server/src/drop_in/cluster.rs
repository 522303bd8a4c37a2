//! The identity of a member with a new data directory, from `--initial-cluster` and from its peers.
//!
//! Founders number themselves in the order of their peer URLs. A later member has the id that `MemberAdd` has drawn.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::types::NodeId;
use multiraft_logdb::Identity;
use multiraft_server_service::config::PeerIdentity;
use multiraft_server_service::node::member::{Entry, ask_for_members};
use sha2::{Digest, Sha256};

use super::flags::Flags;
use super::translate::Setup;
use super::url::Url;
use super::{NAME, refused};
use crate::cli::Failure;

/// How long a joining member waits for a peer that knows it.
const JOIN_PATIENCE: Duration = Duration::from_secs(10);
const ASK_PERIOD: Duration = Duration::from_millis(200);

/// What the flags say of the cluster.
#[derive(Debug)]
pub(super) struct InitialCluster {
    /// This member's peer URL in `members`.
    own: Url,
    /// Its peer URL now. It differs after `etcdctl member update`.
    pub advertised: Url,
    /// One peer URL of each member, sorted. Empty: the flag lacks this member, which matters at the first start alone.
    members: Vec<Url>,
    token: String,
    exists: bool,
}

/// Who a member is, and how it gets its group.
#[derive(Debug)]
pub(super) struct Admission {
    pub identity: Identity,
    pub entry: Entry,
}

impl InitialCluster {
    pub(super) fn of(flags: &Flags, name: &str, listener: &Url) -> Result<Self, String> {
        let mut named = BTreeMap::new();
        for item in flags.list("initial-cluster") {
            let wrong = |error: &str| format!("--initial-cluster {item}: {error}");
            let (member, url) = item
                .split_once('=')
                .ok_or_else(|| wrong("write NAME=URL"))?;
            let url: Url = url.parse().map_err(|error: String| wrong(&error))?;
            named.entry(member.trim().to_owned()).or_insert(url);
        }
        let advertised = Url::all_of(flags, "initial-advertise-peer-urls")?;
        let own = named
            .get(name)
            .or(advertised.first())
            .unwrap_or(listener)
            .clone();
        if named.is_empty() {
            named.insert(name.to_owned(), own.clone());
        }
        let is_own = advertised.is_empty() || advertised.contains(&own);
        let advertised = if is_own { &own } else { &advertised[0] }.clone();
        let is_listed = named.contains_key(name);
        let mut members: Vec<_> = named.into_values().filter(|_| is_listed).collect();
        members.sort();
        if let Some([twice, _]) = members.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(format!("--initial-cluster has {twice} for two members"));
        }
        let exists = flags.read("initial-cluster-state", |state| match state {
            "new" => Ok(false),
            "existing" => Ok(true),
            _ => Err("write new or existing"),
        })?;
        Ok(Self {
            own,
            advertised,
            members,
            token: flags
                .text("initial-cluster-token")
                .unwrap_or("etcd-cluster")
                .to_owned(),
            exists: exists.unwrap_or(false),
        })
    }

    /// Refuses flags that contradict each other. A later start does not, because its data directory has the members.
    async fn check(&self, has_tls: bool) -> Result<(), String> {
        if let Some(other) = self.members.iter().find(|url| url.has_tls != has_tls) {
            return Err(format!(
                "--initial-cluster has {other}, and --listen-peer-urls the other scheme: all peers need the same one"
            ));
        }
        let resolve = async |url: &Url| -> Vec<_> {
            let found = tokio::net::lookup_host((url.host.as_str(), url.port)).await;
            found.into_iter().flatten().collect()
        };
        let (own, advertised) = (&self.own, &self.advertised);
        if own != advertised {
            let (listed, given) = (resolve(own).await, resolve(advertised).await);
            if !listed.iter().any(|address| given.contains(address)) {
                return Err(format!(
                    "--initial-cluster has {own} for this member, but --initial-advertise-peer-urls has {advertised}"
                ));
            }
        }
        Ok(())
    }

    /// The id of the cluster that these members found.
    fn id(&self) -> u64 {
        let mut hash = Sha256::new_with_prefix(&self.token);
        self.members
            .iter()
            .for_each(|url| hash.update(format!("\0{}", url.address())));
        let first = hash.finalize()[..8]
            .try_into()
            .expect("a hash has 32 bytes");
        u64::from_be_bytes(first).max(1)
    }

    fn founders(&self) -> impl Iterator<Item = (NodeId, &Url)> {
        (1..).filter_map(NodeId::new).zip(&self.members)
    }
}

/// `begun` is the cluster id of a first start that was interrupted.
pub(super) async fn admission(setup: &Setup, begun: Option<u64>) -> Result<Admission, Failure> {
    let cluster = &setup.cluster;
    let Some((node, _)) = cluster.founders().find(|(_, url)| **url == cluster.own) else {
        return Err(super::usage(format!(
            "--initial-cluster has no member named {:?}, which is --name",
            setup.member().name
        )));
    };
    cluster
        .check(setup.config.peers != PeerIdentity::None)
        .await
        .map_err(super::usage)?;
    if setup.import.is_some() && (cluster.exists || cluster.members.len() > 1) {
        return Err(super::usage(
            "--import begins a new cluster of one member: give --initial-cluster this member alone, then add the others with \
            `etcdctl member add`".to_owned(),
        ));
    }
    if cluster.exists {
        return joining(setup).await;
    }
    // A sole founder may have run before, and what is left of that cluster must not take it for its member.
    let cluster_id = match cluster.members[..] {
        [_] => begun.unwrap_or_else(|| rand::random_range(2..u64::MAX)),
        _ => cluster.id(),
    };
    for (url, answer) in ask_peers(setup).await? {
        match answer {
            Ok((theirs, members)) if theirs != cluster_id => {
                // A member that has run there is of an old cluster, which this one may be replacing.
                let is_awaited = |(id, member): (_, &Member)| {
                    member.address == cluster.own.address()
                        && !members.incarnations.contains_key(id)
                };
                if members.members.iter().any(is_awaited) {
                    return Err(refused(format!(
                        "{url} is in another cluster that waits for this member: to join it, give --initial-cluster-state existing; to \
                        found one together, give all members the same --initial-cluster and --initial-cluster-token"
                    )));
                }
                tracing::warn!(peer = %url, "the peer is of another cluster: its --initial-cluster or --initial-cluster-token differs");
            }
            Ok((_, members))
                if members.incarnations.contains_key(&node)
                    || !members.members.contains_key(&node) =>
            {
                return Err(has_run(setup));
            }
            Ok(_) | Err(_) => {}
        }
    }
    let voter = |url: &Url| Member {
        role: MemberRole::Voter,
        address: url.address(),
    };
    let members = Membership::new(
        cluster
            .founders()
            .map(|(id, url)| (id, voter(url)))
            .collect(),
    );
    let entry = match setup.import.clone() {
        Some(file) => Entry::Import(members, file),
        None => Entry::Found(members),
    };
    Ok(Admission {
        identity: Identity { cluster_id, node },
        entry,
    })
}

async fn joining(setup: &Setup) -> Result<Admission, Failure> {
    let (own, began) = (&setup.cluster.own, Instant::now());
    loop {
        let (mut known, mut causes) = (Vec::new(), Vec::new());
        for (url, answer) in ask_peers(setup).await? {
            match answer {
                Ok(answer) => known.push(answer),
                Err(cause) => causes.push(format!("{url}: {cause}")),
            }
        }
        let newest = known.into_iter().max_by_key(|(_, members)| members.index);
        let failure = if let Some((cluster_id, members)) = newest {
            match members
                .members
                .iter()
                .find(|(_, member)| member.address == own.address())
            {
                Some((node, _)) if members.incarnations.contains_key(node) => has_run(setup),
                Some((&node, _)) => {
                    return Ok(Admission {
                        identity: Identity { cluster_id, node },
                        entry: Entry::Join(members),
                    });
                }
                None => refused(format!(
                    "the cluster has no member at {own}: run `etcdctl member add NAME --peer-urls {own}` first"
                )),
            }
        } else if causes.is_empty() {
            return Err(super::usage(
                "--initial-cluster-state existing needs the other members in --initial-cluster"
                    .to_owned(),
            ));
        } else {
            refused(format!(
                "no member of the existing cluster answers: {}",
                causes.join("; ")
            ))
        };
        // A peer may not have applied the last change yet.
        if began.elapsed() > JOIN_PATIENCE {
            return Err(failure);
        }
        tokio::time::sleep(ASK_PERIOD).await;
    }
}

/// A member that has lost its data has lost its votes too, and could elect a leader that lacks committed writes.
fn has_run(setup: &Setup) -> Failure {
    refused(format!(
        "the member at {} has already been bootstrapped, but {} does not have its data: run `etcdctl member remove` if it is still \
        listed, then `etcdctl member add`, and start it with --initial-cluster-state existing",
        setup.cluster.own,
        setup.config.data_dir.display()
    ))
}

type Answer = Result<(u64, Membership), String>;

async fn ask_peers(setup: &Setup) -> Result<Vec<(&Url, Answer)>, Failure> {
    let cluster = &setup.cluster;
    let peers = cluster.founders().filter(|(_, url)| **url != cluster.own);
    let asked = peers.map(async |(node, url)| {
        let answer = ask_for_members(
            &setup.config.peers,
            setup.member(),
            (cluster.id(), node),
            &url.address(),
        )
        .await;
        Ok((url, answer.map_err(|error| Failure::node(NAME, error))?))
    });
    futures_util::future::try_join_all(asked).await
}
