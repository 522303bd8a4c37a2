//! The flags of `serve` that limit the resources of clients and groups.
//!
//! A *request unit* is about the work of one small put. A *shard* is one of the threads that run the groups. `answer` in a flag or
//! field name means a response.

use std::num::NonZeroUsize;
use std::time::Duration;

use bytesize::ByteSize;
use clap::Args;
use multiraft_kv::check::MAX_LARGE_REQUEST_BYTES;
use multiraft_server_client::GroupRef;

use super::args::heading;
use super::values::{parse_duration, parse_of_group};
use crate::config::{ClientLimits, Quota, Quotas};

/// Limits of clients and groups.
#[derive(Debug, Clone, Args)]
pub(super) struct LimitArgs {
    /// The storage quota for each group's keys and history.
    ///
    /// A group at its quota rejects new data. It still accepts deletions and compactions, which free space. It also
    /// accepts small requests until it is slightly over the quota. 0 means no limit.
    #[arg(
        long,
        env = "MULTIRAFT_GROUP_QUOTA",
        value_name = "SIZE",
        default_value = "2GiB",
        help_heading = heading::QUOTAS
    )]
    pub group_quota: ByteSize,
    /// Storage quotas for individual groups, as in orders=8GiB,7=0.
    ///
    /// Each value overrides --group-quota for its group. 0 means no limit.
    #[arg(long, env = "MULTIRAFT_GROUP_QUOTA_OF", value_name = "GROUP=SIZE", value_delimiter = ',', value_parser = parse_of_group::<ByteSize>,
        help_heading = heading::QUOTAS)]
    pub group_quota_of: Vec<(GroupRef, ByteSize)>,
    /// The rate limit for each group at this node, in request units per second.
    ///
    /// Requests over the limit wait. A request costs one unit, plus one for each KiB of the request and one for
    /// each 8 KiB of its response. 0 means no limit.
    #[arg(
        long,
        env = "MULTIRAFT_GROUP_RATE",
        value_name = "UNITS",
        default_value_t = 0,
        help_heading = heading::QUOTAS
    )]
    pub group_rate: u32,
    /// Rate limits for individual groups, as in orders=500.
    ///
    /// Each value is in request units per second, and overrides --group-rate for its group. 0 means no limit.
    #[arg(long, env = "MULTIRAFT_GROUP_RATE_OF", value_name = "GROUP=UNITS", value_delimiter = ',', value_parser = parse_of_group::<u32>,
        help_heading = heading::QUOTAS)]
    pub group_rate_of: Vec<(GroupRef, u32)>,
    /// The lowest rate to which a busy group is throttled, in request units per second.
    ///
    /// The node throttles busy groups only while its processors, a shard or its disk is saturated. 0 disables this throttling.
    #[arg(long, env = "MULTIRAFT_GROUP_GUARANTEED_RATE", value_name = "UNITS", default_value_t = Quotas::default().guaranteed_rate,
        help_heading = heading::QUOTAS)]
    pub group_guaranteed_rate: u32,
    /// The number that this node adds to each group's own port.
    ///
    /// Nodes that share an address, such as those of `dev`, need different offsets.
    #[arg(long, env = "MULTIRAFT_GROUP_PORT_OFFSET", value_name = "NUMBER", default_value_t = 0, help_heading = heading::ROUTING)]
    pub group_port_offset: u16,
    /// The maximum number of comparisons, and of operations in each branch, of a transaction, as in etcd.
    ///
    /// The node that receives a request applies the limit. A transaction can never have more than 8,000 of them together.
    #[arg(long, env = "MULTIRAFT_MAX_TXN_OPS", value_name = "OPERATIONS", default_value = "128", help_heading = heading::LIMITS)]
    pub max_txn_ops: NonZeroUsize,
    /// The maximum size of a write, as in etcd, up to 6MiB.
    ///
    /// The node that receives a request applies the limit.
    #[arg(long, env = "MULTIRAFT_MAX_REQUEST_BYTES", value_name = "SIZE", default_value = "1536KiB", value_parser = parse_request_size,
        help_heading = heading::LIMITS)]
    pub max_request_bytes: usize,
    /// The maximum number of open calls on one connection, as in etcd.
    ///
    /// Each watch stream and each wait for a lock counts as one call.
    #[arg(
        long,
        env = "MULTIRAFT_MAX_CONCURRENT_STREAMS",
        value_name = "CALLS",
        default_value_t = u32::MAX,
        help_heading = heading::LIMITS
    )]
    pub max_concurrent_streams: u32,
    /// The maximum number of open calls of all clients together, apart from those of --max-streams.
    ///
    /// One client address can take at most three quarters of them. One connection can also have up to --max-calls
    /// open streams. The default shrinks in proportion on a machine or in a cgroup with less than 1 GiB.
    #[arg(long, env = "MULTIRAFT_MAX_CALLS", value_name = "CALLS", default_value_t = ClientLimits::default().calls,
        help_heading = heading::LIMITS)]
    pub max_calls: usize,
    /// The maximum number of open streams of all clients together: watches, lease keep-alives and election observers.
    ///
    /// One client address can take at most three quarters of them. The default is one stream for each 128 KiB of
    /// an explicit --memory, or else of the node's memory limit, and at least --max-calls.
    #[arg(long, env = "MULTIRAFT_MAX_STREAMS", value_name = "STREAMS", help_heading = heading::LIMITS)]
    pub max_streams: Option<NonZeroUsize>,
    /// The time without events after which a watcher gets a progress notification, if it asked for them.
    ///
    /// A value below 100ms counts as 100ms.
    #[arg(long, env = "MULTIRAFT_WATCH_PROGRESS_NOTIFY_INTERVAL", value_name = "TIME", value_parser = parse_duration,
        default_value = "60s", help_heading = heading::LIMITS)]
    pub watch_progress_notify_interval: Duration,
    /// The memory for indexes, caches and buffers together, at least 128MiB.
    ///
    /// The default is half of the node's memory limit. Idle groups are unloaded to stay within it. The defaults of
    /// --queue-size, --request-memory and --answer-memory shrink to fit an explicit value, or else that limit.
    #[arg(long, env = "MULTIRAFT_MEMORY", value_name = "SIZE", value_parser = parse_memory, help_heading = heading::LIMITS)]
    pub memory: Option<ByteSize>,
    /// The memory budget for requests and watches. The default is lower on a node with little memory.
    ///
    /// A request counts while it is received and processed. One client address or group can take at most three
    /// quarters of the budget.
    #[arg(
        long,
        env = "MULTIRAFT_REQUEST_MEMORY",
        value_name = "SIZE",
        default_value = "256MiB",
        help_heading = heading::LIMITS
    )]
    pub request_memory: ByteSize,
    /// The memory budget for responses that clients have not read yet. The default is lower on a node with little memory.
    ///
    /// One group, and therefore one response, can take at most three quarters of the budget. With the default, one larger
    /// range can take an eighth of --memory.
    #[arg(
        long,
        env = "MULTIRAFT_ANSWER_MEMORY",
        value_name = "SIZE",
        default_value = "256MiB",
        help_heading = heading::LIMITS
    )]
    pub answer_memory: ByteSize,
    /// The time that a client may leave a response unread.
    ///
    /// The node then closes the connection. A connection without calls is closed after 30 times this timeout.
    #[arg(long, env = "MULTIRAFT_CLIENT_TIMEOUT", value_name = "TIME", value_parser = parse_duration, default_value = "60s",
        help_heading = heading::LIMITS)]
    pub client_timeout: Duration,
}

fn parse_memory(text: &str) -> Result<ByteSize, String> {
    let size: ByteSize = text.parse().map_err(|_| "give a size, such as 4GiB")?;
    let minimum = ByteSize(super::memory::MIN_BYTES);
    if size < minimum {
        return Err(format!("a node needs at least {minimum}"));
    }
    Ok(size)
}

fn parse_request_size(text: &str) -> Result<usize, String> {
    let size: ByteSize = text
        .trim()
        .parse()
        .map_err(|_| "give a size, such as 4MiB")?;
    let bytes = usize::try_from(size.as_u64()).ok();
    let bytes = bytes.filter(|bytes| (1..=MAX_LARGE_REQUEST_BYTES).contains(bytes));
    bytes.ok_or_else(|| {
        format!(
            "give a size from 1 to {}",
            ByteSize(MAX_LARGE_REQUEST_BYTES as u64)
        )
    })
}

impl LimitArgs {
    /// Returns the limits for groups.
    pub fn quotas(&self) -> Quotas {
        let overrides = self
            .group_quota_of
            .iter()
            .map(|(group, size)| (group.clone(), size.as_u64()))
            .collect();
        Quotas {
            bytes: Quota {
                all: self.group_quota.as_u64(),
                own: overrides,
            },
            rate: Quota {
                all: self.group_rate,
                own: self.group_rate_of.clone(),
            },
            guaranteed_rate: self.group_guaranteed_rate,
        }
    }

    /// Returns the limits for clients.
    pub fn clients(&self) -> ClientLimits {
        let bytes = |size: ByteSize| usize::try_from(size.as_u64()).unwrap_or(usize::MAX);
        ClientLimits {
            concurrent_streams: self.max_concurrent_streams,
            calls: self.max_calls,
            request_bytes: bytes(self.request_memory),
            answer_bytes: bytes(self.answer_memory),
            timeout: self.client_timeout,
        }
    }
}
