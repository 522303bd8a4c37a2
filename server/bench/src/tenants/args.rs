//! The flags of `multiraft bench tenants`.
//!
//! A tenant is one simulated Kubernetes control plane. A group is one Raft group of a multiraft cluster, which a client sees as an
//! etcd cluster of its own.

use std::path::PathBuf;

use clap::{Args, ValueEnum, value_parser};
use multiraft_server_client::Options;

use crate::Error;

/// The ways to isolate tenants from each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Isolation {
    /// Each tenant has a multiraft group.
    Group,
    /// All tenants share one etcd, each under its own prefix.
    Prefix,
    /// Each tenant has an etcd cluster. The endpoints are divided among the tenants, in their order.
    Cluster,
}

/// The flags of `multiraft bench tenants`.
#[derive(Debug, Clone, Args)]
pub struct TenantsArgs {
    /// The number of tenants.
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u32).range(1..=100_000))]
    pub(super) tenants: u32,
    /// The way in which tenants are isolated from each other.
    #[arg(long, value_enum, default_value_t = Isolation::Group)]
    pub(super) isolation: Isolation,
    /// The id of the first tenant's group. The other tenants have the next ids.
    ///
    /// These groups must exist. The default is 1, if the groups 1 to --tenants all exist. Otherwise the benchmark creates scratch
    /// groups, and deletes them afterwards.
    #[arg(long, value_name = "GROUP", value_parser = value_parser!(u32).range(1..=1 << 31))]
    pub(super) first_group: Option<u32>,
    /// The number of objects of each tenant.
    #[arg(long, default_value_t = 500, value_parser = value_parser!(u32).range(1..=1_000_000))]
    pub(super) keys: u32,
    /// The number of object kinds. Each kind has one watch.
    #[arg(long, default_value_t = 50, value_parser = value_parser!(u32).range(1..=1000))]
    pub(super) kinds: u32,
    /// The size of each object. Its bytes are random, so compression gains nothing.
    #[arg(long, value_name = "BYTES", default_value_t = 2048, value_parser = value_parser!(u32).range(8..=1 << 20))]
    pub(super) value_size: u32,
    /// Give each kind its own connection, as an API server does.
    #[arg(long)]
    pub(super) client_per_kind: bool,
    /// The number of compare-and-put transactions per tenant and second.
    #[arg(long, value_name = "RATE", default_value_t = 5.0, value_parser = parse_rate)]
    pub(super) writes: f64,
    /// The number of linearizable gets per tenant and second.
    #[arg(long, value_name = "RATE", default_value_t = 5.0, value_parser = parse_rate)]
    pub(super) reads: f64,
    /// The number of requests that list all objects, per tenant and second.
    #[arg(long, value_name = "RATE", default_value_t = 0.0, value_parser = parse_rate)]
    pub(super) lists: f64,
    /// The seconds between two compactions of a tenant's history. 0 means none.
    ///
    /// A compaction deletes the history of all keys in its group or etcd, up to the revision that was current at the previous
    /// compaction.
    #[arg(long, value_name = "SECONDS", default_value_t = 0, value_parser = value_parser!(u32))]
    pub(super) compact_every: u32,
    /// The seconds of load before the measurement.
    #[arg(long, value_name = "SECONDS", default_value_t = 5, value_parser = value_parser!(u64).range(..=1 << 24))]
    pub(super) warmup: u64,
    /// The duration of the measurement, in seconds.
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u64).range(1..=1 << 24))]
    pub(super) seconds: u64,
    /// The process ids of servers on this machine, whose CPU time, writes, anonymous memory and mapped files are reported.
    #[arg(long, value_name = "PID", value_delimiter = ',')]
    pub(super) pids: Vec<u32>,
    /// Find the largest number of tenants whose p99 write latency stays within this limit, with no failed call.
    ///
    /// The search takes up to about ten runs. --tenants is its upper limit.
    #[arg(long, value_name = "MILLISECONDS", conflicts_with = "html", value_parser = value_parser!(u64).range(1..))]
    pub(super) find_capacity: Option<u64>,
    /// Also write the report as a web page.
    #[arg(long, value_name = "FILE")]
    pub(super) html: Option<PathBuf>,
}

fn parse_rate(text: &str) -> Result<f64, &'static str> {
    let is_valid = |rate: &f64| *rate == 0.0 || (1e-6..=1e6).contains(rate);
    (text.parse().ok().filter(is_valid)).ok_or("write 0, or a number from 0.000001 to 1000000")
}

impl TenantsArgs {
    /// Rejects the flags that the chosen isolation cannot support.
    pub(super) fn check(&self, options: &Options) -> Result<(), Error> {
        let (endpoints, tenants) = (options.endpoints.len(), self.tenants as usize);
        let message = match self.isolation {
            Isolation::Cluster if endpoints % tenants != 0 => {
                format!(
                    "--isolation cluster cannot divide {endpoints} endpoints among {tenants} tenants"
                )
            }
            Isolation::Prefix if self.compact_every > 0 => {
                "--compact-every needs a history for each tenant: use --isolation group or cluster"
                    .to_owned()
            }
            _ => return Ok(()),
        };
        Err(Error::usage(message))
    }
}
