//! The arguments of `serve` about what clients and groups may take.

use std::time::Duration;

use bytesize::ByteSize;
use clap::Args;
use multiraft_server_client::GroupRef;

use super::values::{parse_duration, parse_of_group};
use crate::config::{ClientLimits, Quota, Quotas};

/// What clients and groups may take.
#[derive(Debug, Clone, Args)]
pub struct LimitArgs {
    /// Take no new data for a group whose keys, with their history, take so much; 0: no limit. Deletions and compactions
    /// go on, and make room; so do small requests, a little beyond it.
    #[arg(
        long,
        env = "MULTIRAFT_GROUP_QUOTA",
        value_name = "SIZE",
        default_value = "2GiB"
    )]
    pub group_quota: ByteSize,
    /// The same for single groups, as in orders=8GiB,7=0.
    #[arg(long, env = "MULTIRAFT_GROUP_QUOTA_OF", value_name = "GROUP=SIZE", value_delimiter = ',', value_parser = parse_of_group::<ByteSize>)]
    pub group_quota_of: Vec<(GroupRef, ByteSize)>,
    /// Have a group's requests to this node wait beyond so many units a second; 0: no limit. A request costs one unit, one more
    /// for each KiB that it brings, and one for each 8 KiB of its answer.
    #[arg(
        long,
        env = "MULTIRAFT_GROUP_RATE",
        value_name = "UNITS",
        default_value_t = 0
    )]
    pub group_rate: u32,
    /// The same for single groups, as in orders=500.
    #[arg(long, env = "MULTIRAFT_GROUP_RATE_OF", value_name = "GROUP=UNITS", value_delimiter = ',', value_parser = parse_of_group::<u32>)]
    pub group_rate_of: Vec<(GroupRef, u32)>,
    /// While busy groups raise the latency of quiet ones they are slowed, but never below so many units a second; 0: they are
    /// not slowed.
    #[arg(long, env = "MULTIRAFT_GROUP_GUARANTEED_RATE", value_name = "UNITS", default_value_t = Quotas::default().guaranteed_rate)]
    pub group_guaranteed_rate: u32,
    /// The calls that a client may have open on one connection, as in etcd; each watch and each wait for a lock is one.
    #[arg(
        long,
        env = "MULTIRAFT_MAX_CONCURRENT_STREAMS",
        value_name = "CALLS",
        default_value_t = u32::MAX
    )]
    pub max_concurrent_streams: u32,
    /// The calls that all clients together may have open. One address gets three quarters of them at most.
    #[arg(long, env = "MULTIRAFT_MAX_CALLS", value_name = "CALLS", default_value_t = ClientLimits::default().calls)]
    pub max_calls: usize,
    /// Memory for requests that are arriving or under way, and for watches. One address or group gets three quarters at most.
    #[arg(
        long,
        env = "MULTIRAFT_REQUEST_MEMORY",
        value_name = "SIZE",
        default_value = "256MiB"
    )]
    pub request_memory: ByteSize,
    /// Memory for answers that clients have not read yet. One group, and so one answer, gets three quarters at most.
    #[arg(
        long,
        env = "MULTIRAFT_ANSWER_MEMORY",
        value_name = "SIZE",
        default_value = "256MiB"
    )]
    pub answer_memory: ByteSize,
    /// End a connection whose client leaves an answer unread for so long, and one without calls after 30 times as long.
    #[arg(long, env = "MULTIRAFT_CLIENT_TIMEOUT", value_name = "TIME", value_parser = parse_duration, default_value = "60s")]
    pub client_timeout: Duration,
}

impl LimitArgs {
    /// Those of groups.
    pub fn quotas(&self) -> Quotas {
        let own = self
            .group_quota_of
            .iter()
            .map(|(group, size)| (group.clone(), size.as_u64()))
            .collect();
        Quotas {
            bytes: Quota {
                all: self.group_quota.as_u64(),
                own,
            },
            rate: Quota {
                all: self.group_rate,
                own: self.group_rate_of.clone(),
            },
            guaranteed_rate: self.group_guaranteed_rate,
        }
    }

    /// Those of clients.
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
