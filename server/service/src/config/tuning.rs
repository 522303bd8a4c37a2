//! The settings that were added after [`Config`] was released. A new field in that public struct would break its users.
//!
//! `NodeSettings::new` merges a [`Config`] and a [`Tuning`]. A running node reads only the resulting [`NodeSettings`].

use std::time::Duration;

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::NodeId;
use multiraft_kv::check::{MAX_REQUEST_BYTES, MAX_TXN_OPS};
use multiraft_server_client::GroupRef;

use super::args::ServeArgs;
use super::cluster_args::ClusterArgs;
use super::{BackupSettings, Config, EtcdMember, Identity, Mode, NodeSettings};

/// The minimum interval between a watcher's progress notifications. A shorter setting is raised to this value, as in etcd.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// The settings of a node that are not part of its [`Config`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tuning {
    /// The maximum number of open streams of all clients. `None`: it is derived from the machine's memory.
    pub max_streams: Option<usize>,
    /// Bytes for indexes, caches and buffers together. `None`: half of the machine's or cgroup's memory.
    pub memory: Option<u64>,
    /// A memory limit in bytes that the node cannot read from its cgroups.
    pub(crate) memory_limit: Option<u64>,
    /// The time without events after which a watcher gets a progress notification, if it asked for them.
    pub watch_progress_interval: Duration,
    /// The minimum time between the starts of two scrubs (checksum checks) of the store. Zero disables scrubbing.
    pub scrub_interval: Duration,
    /// The settings of the continuous backup. `None`: the node has no backup destination.
    #[doc(hidden)]
    pub backup: Option<BackupSettings>,
    /// The maximum number of comparisons, and of operations in each branch, of a transaction.
    pub max_txn_ops: usize,
    /// The largest write, in bytes.
    pub max_request_bytes: usize,
    /// Overrides [`Config::default_group`], which can hold only an id. `None` leaves that id in force, whereas
    /// `Some(DefaultGroup::None)` means that the node has no default group.
    pub default_group: Option<DefaultGroup>,
    /// The number that this node adds to the port of each group that has a dedicated client port.
    pub group_port_offset: u16,
    /// The settings of a node that acts as one etcd member. `None` for an ordinary node.
    pub etcd: Option<EtcdMember>,
    /// The node's failure domain, such as a rack. It is empty if none was given.
    pub zone: String,
    /// The Raft addresses of the nodes through which this node joins the cluster.
    pub join: Vec<PeerAddress>,
    /// Whether [`Config::node`] is a *seat*: a fixed number that identifies a machine, whose node id changes with each new disk.
    pub is_seat: bool,
    /// A host name that resolves to further nodes to join through.
    #[doc(hidden)]
    pub join_any: Option<PeerAddress>,
    /// Whether a node with a seat and an empty disk waits without a time limit for the cluster to assign its id.
    #[doc(hidden)]
    pub waits_for_cluster: bool,
    /// The memory budget flags that the operator has set explicitly, even to their default values.
    pub(crate) given_budgets: Vec<&'static str>,
}

/// A value of `--default-group` that is not an id.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum DefaultGroup {
    /// The group that has this name at the time of a request.
    Name(String),
    /// There is no default group, so a request that selects no group is refused.
    None,
}

impl DefaultGroup {
    /// Parses a group's name, or the word `none`. Returns `Ok(None)` for an id, which this type does not represent.
    fn parse_unless_id(text: &str) -> Result<Option<Self>, String> {
        if text.eq_ignore_ascii_case("none") {
            return Ok(Some(Self::None));
        }
        if text.parse::<u32>().is_ok() {
            return Ok(None);
        }
        Ok(match super::values::parse_group(text)? {
            GroupRef::Name(name) => Some(Self::Name(name)),
            GroupRef::Id(_) => None,
        })
    }

    /// Parses `--default-group` for `Config::default_group`, which can hold only an id.
    ///
    /// A name or `none` gives the placeholder `NO_GROUP`. `Tuning::of` parses the flag again to keep the name or `none`.
    pub(super) fn parse_id(text: &str) -> Result<u32, String> {
        match Self::parse_unless_id(text.trim())? {
            Some(_) => Ok(super::NO_GROUP.0),
            None => text
                .trim()
                .parse()
                .map_err(|_| "write an id, a name or none".to_owned()),
        }
    }
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            max_streams: None,
            memory: None,
            memory_limit: None,
            watch_progress_interval: Duration::from_secs(60),
            scrub_interval: Duration::from_hours(6),
            backup: None,
            given_budgets: Vec::new(),
            max_txn_ops: MAX_TXN_OPS,
            max_request_bytes: MAX_REQUEST_BYTES,
            default_group: None,
            group_port_offset: 0,
            etcd: None,
            zone: String::new(),
            waits_for_cluster: false,
            join: Vec::new(),
            join_any: None,
            is_seat: false,
        }
    }
}

impl Tuning {
    /// Builds the settings from the flags. `default_group` is the text of `--default-group`.
    pub(super) fn of(args: &ServeArgs, cluster: ClusterArgs, default_group: &str) -> Self {
        Self {
            max_streams: args.limits.max_streams.map(Into::into),
            memory: args.limits.memory.map(|size| size.as_u64()),
            memory_limit: (cluster.memory_limit.map(|size| size.as_u64()))
                .filter(|bytes| *bytes > 0),
            watch_progress_interval: args.limits.watch_progress_notify_interval,
            scrub_interval: cluster.scrub_interval,
            backup: None,
            given_budgets: Vec::new(),
            max_txn_ops: args.limits.max_txn_ops.into(),
            max_request_bytes: args.limits.max_request_bytes,
            default_group: DefaultGroup::parse_unless_id(default_group.trim())
                .ok()
                .flatten(),
            group_port_offset: args.limits.group_port_offset,
            etcd: None,
            zone: cluster.zone.unwrap_or_default(),
            waits_for_cluster: cluster.wait_for_cluster,
            join: cluster.join,
            join_any: cluster.join_any,
            is_seat: cluster.seat.is_some(),
        }
    }
}

impl NodeSettings {
    pub fn new(config: &Config, tuning: Tuning) -> Self {
        Self {
            config: config.clone(),
            identity: if tuning.is_seat {
                Identity::Seat(config.node)
            } else {
                Identity::Node(config.node)
            },
            zone: tuning.zone,
            join: tuning.join,
            join_any: tuning.join_any,
            waits_for_cluster: tuning.waits_for_cluster,
            mode: tuning
                .etcd
                .map(Box::new)
                .map_or(Mode::Groups, Mode::EtcdMember),
            default_group: match tuning.default_group {
                None => Some(GroupRef::Id(config.default_group)),
                Some(DefaultGroup::Name(name)) => Some(GroupRef::Name(name)),
                Some(DefaultGroup::None) => None,
            },
            group_port_offset: tuning.group_port_offset,
            memory: tuning.memory,
            memory_limit: tuning.memory_limit,
            given_budgets: tuning.given_budgets,
            max_streams: tuning.max_streams,
            max_txn_ops: tuning.max_txn_ops,
            max_request_bytes: tuning.max_request_bytes,
            watch_progress_interval: tuning.watch_progress_interval.max(MIN_PROGRESS_INTERVAL),
            scrub_interval: tuning.scrub_interval,
            backup: tuning.backup,
        }
    }
}

impl From<&Config> for NodeSettings {
    fn from(config: &Config) -> Self {
        Self::new(config, Tuning::default())
    }
}

/// The settings for services that run without a node.
impl Default for NodeSettings {
    fn default() -> Self {
        Self::from(&Config::new(NodeId::new(1).expect("1 is an id")))
    }
}
