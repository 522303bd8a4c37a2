//! Admission control: all checks between a client's connection and a Raft group's log.
//!
//! The checks guard different resources at different moments. Three primitives implement them:
//!
//! - A **budget** (`budget`) divides bytes or slots among *holders*, such as client addresses or groups. It refuses further
//!   reservations when it is used up.
//! - A **rate limit** ([`RateLimit`]) is a token bucket of request units ([`Cost`]), where one unit is about one small put. It
//!   delays a holder that has exceeded its rate.
//! - A **concurrency limit** ([`ConcurrencyLimit`]) lets a fixed number of operations run for each key.
//!
//! A *pool* is one instance of a primitive. `Admission::new` builds all pools of a node, and `ConnectionSlots::new` those of a port.
//!
//! The table lists the checks in the order in which a request meets them. A check's *key* is the holder for which it counts. A few
//! checks use a mechanism other than the three primitives. A *tenant* is a group with its clients, and a *lane* is a class of work,
//! such as scans.
//!
//! | Stage | Check | Mechanism | Key | Pool or state | Applied in |
//! |---|---|---|---|---|---|
//! | Connection | Pending handshakes | evicting queue | address | `ConnectionSlots::handshakes` | `net::listener` |
//! | | New connections | rate | address | `address::ConnectionRate` | `net::listener` |
//! | | Connections without a certificate | budget | address | `ConnectionSlots::anonymous` | `net::listener` |
//! | | Open connections | budget | address | `ConnectionSlots::all` | `net::listener` |
//! | Before decoding | Frames, failed calls, decompression | rate | connection, address | `address::FrameLimiter` | `net::listener` |
//! | | Bursts of frames, stream resets | batch size | connection | `pacing` | `net::listener` |
//! | | Calls of one connection | HTTP/2 setting | connection | `Admission::limits` | `net::dispatch` |
//! | | Open calls | budget | address | `Admission::connections` | `request_body` |
//! | | Open long-lived streams | budget | connection, address | `Admission::connections` | `request_body` |
//! | | Request bytes | budget | connection, address | `Admission::connections` | `request_body` |
//! | | Arrival of a message | deadline | call | | `request_body` |
//! | Before the handler | Audited calls of a tenant | concurrency | group | `Admission::audited_calls` | `api::guard` |
//! | Before proposing or reading | Memory for a write's response | budget | group | `Admission::responses` | `api::etcd::kv` |
//! | | Request bytes, watches, renewals | budget | group | `Admission::tenants` | [`Tenants::admit`] |
//! | | Request units, fairness | rate | group | `Admission::tenants` | [`Tenants::admit`] |
//! | | Storage quota | stored bytes | group | the state machine | `groups::gate` |
//! | | Memory for indexes | estimated bytes | group | `Admission::growth` | `groups::gate` |
//! | | Identity lookups | concurrency | group | `Admission::identity_lookups` | `groups::gate` |
//! | | Expensive writes, and their cost | concurrency, rate | group | `Admission::expensive_writes` | `groups::gate::work` |
//! | | Store reads on a thread | concurrency, rate | group and lane | `Admission::store_reads` | `groups::gate` |
//! | | Password hashes | concurrency, rate | group, node | `Admission::password_hashes` | `api::etcd::auth` |
//! | | Exports and imports | concurrency | group, node | `Admission::backups` | `operations::backup` |
//! | Proposing | Free disk space | free bytes | node | the state machine | `groups::local` |
//! | | Queued proposals | the engine's budget | node | the host | `multiraft_engine::host` |
//! | Response | Response bytes | budget, fair queue | group | `Admission::responses` | [`responses`] |
//! | | Slow readers, idle connections | deadline | connection | `connection::ConnectionUsage` | `net::dispatch` |
//!
//! `docs/limits.md` describes the same limits for operators.
//!
//! To add a check, build its pool in `Admission::new`, and describe it in the table above and in `docs/limits.md`. Apply it at
//! the first stage that knows its key: `net` knows the address and the connection, and `groups::gate` knows the group.

pub(crate) mod address;
pub(crate) mod budget;
pub mod concurrency;
pub(crate) mod connection;
mod cost;
mod fairness;
pub(crate) mod frames;
pub(crate) mod growth;
pub(crate) mod pacing;
pub(crate) mod progress;
mod rate;
pub(crate) mod request_body;
pub mod responses;
mod tenant;
mod tenants;

use std::net::IpAddr;
use std::sync::Arc;
use std::thread::available_parallelism;

pub use cost::Cost;
use multiraft_engine::types::GroupId;
use multiraft_transport::pending::Pending;
pub use rate::{Lane, RateLimit};
pub use tenant::{PendingCost, Tenant, WatchCount};
pub use tenants::{Permit, Tenants};

use self::budget::{Budget, Reservation};
use self::concurrency::ConcurrencyLimit;
use self::connection::ConnectionBudgets;
use self::growth::Growth;
use self::responses::ResponseBudget;
use crate::config::memory::MemoryShares;
use crate::config::{ClientLimits, Config};
use crate::telemetry::cgroup::MemoryLimit;
use crate::telemetry::counts::CountsByGroup;

/// Upper bound for the concurrent handshakes of one port.
const MAX_HANDSHAKES: usize = 4096;
/// The default limit for long-lived streams is the node's memory divided by this amount, and at least the limit for calls. An idle
/// stream takes about 8 KiB, so that many idle streams use a sixteenth of the memory.
const MEMORY_PER_STREAM: u64 = 128 << 10;
/// Audit-logged calls that a group's clients may make in one `AUDIT_RATE_PERIOD` (see `api::guard`). A flood of such calls would push
/// other entries out of the audit log. Each call holds its permit for that whole period, so a concurrency limit bounds the rate.
const MAX_AUDITED_CALLS: usize = 30;
/// Concurrent identity lookups of one group. Each takes a thread to find the etcd user who sent a write.
const MAX_IDENTITY_LOOKUPS: usize = 2;
/// Expensive writes of one group that may be admitted and not yet applied.
pub(crate) const MAX_EXPENSIVE_WRITES: usize = 8;
/// Threads that may wait for the disk, for one class of work ([`Lane`]) of a group. The node has several hundred such threads.
pub(crate) const MAX_STORE_READS: usize = 4;
/// Concurrent exports and imports of one group. The limit leaves capacity for other groups.
pub(crate) const MAX_BACKUPS_PER_GROUP: usize = 2;
/// Concurrent exports and imports of the node. Each holds a blocking thread, which store reads need too.
pub(crate) const MAX_BACKUPS: usize = 16;

/// All budgets and limits of a node.
#[derive(Debug)]
pub(crate) struct Admission {
    pub limits: ClientLimits,
    pub config: Arc<Config>,
    /// The budgets for open calls and request bytes, by client address.
    pub connections: Arc<ConnectionBudgets>,
    /// The call counters of each group.
    pub counts: CountsByGroup,
    /// Limits the audit-logged calls of each group's clients.
    pub audited_calls: ConcurrencyLimit,
    /// The memory for responses that clients have not read.
    pub responses: ResponseBudget,
    /// The rate limits of groups and addresses, and each group's memory for requests.
    pub tenants: Arc<Tenants>,
    /// The groups that must refuse new data for lack of memory.
    pub growth: Growth,
    pub identity_lookups: ConcurrencyLimit,
    pub expensive_writes: ConcurrencyLimit,
    pub store_reads: ConcurrencyLimit<(GroupId, Lane)>,
    pub password_hashes: NestedLimit,
    pub backups: NestedLimit,
}

/// A concurrency limit for each group, together with a limit for the whole node. The group's permit is taken first.
#[derive(Debug)]
pub(crate) struct NestedLimit {
    pub group: ConcurrencyLimit,
    pub node: ConcurrencyLimit<()>,
}

impl Admission {
    pub fn new(limits: &ClientLimits, config: Arc<Config>) -> Arc<Self> {
        let cores = available_parallelism().map_or(1, usize::from);
        let system_memory = MemoryLimit::read(config.memory_limit).bytes;
        let max_streams = config.max_streams.unwrap_or_else(|| {
            let memory = config.memory.or(system_memory);
            let streams_by_memory = memory.unwrap_or(0) / MEMORY_PER_STREAM;
            limits
                .calls
                .max(usize::try_from(streams_by_memory).unwrap_or(usize::MAX))
        });
        // The division of the node's memory among its budgets.
        let shares = MemoryShares::of(&config, system_memory);
        let responses = ResponseBudget::new(limits.answer_bytes);
        // The shares are valid only for the client limits that were computed with them. A running node passes those limits, but a
        // `groups::Gate` that is built without a node may pass others.
        if shares.clients == *limits {
            // Large responses have a separate budget. Each large response also reserves `large_deposit` bytes in the main budget.
            responses.resize_large(shares.large_response, shares.large_deposit);
        }
        Arc::new(Self {
            limits: *limits,
            // `--request-memory` sizes two pools: bytes on the wire by address, and decoded requests by group.
            connections: ConnectionBudgets::new(
                limits.calls,
                max_streams,
                limits.request_bytes,
                config.message_bytes(),
            ),
            config,
            counts: CountsByGroup::default(),
            tenants: Arc::new(Tenants::new(limits.request_bytes)),
            audited_calls: ConcurrencyLimit::new(MAX_AUDITED_CALLS),
            responses,
            growth: Growth::default(),
            identity_lookups: ConcurrencyLimit::new(MAX_IDENTITY_LOOKUPS),
            expensive_writes: ConcurrencyLimit::new(MAX_EXPENSIVE_WRITES),
            store_reads: ConcurrencyLimit::new(MAX_STORE_READS),
            password_hashes: NestedLimit {
                group: ConcurrencyLimit::new(1),
                node: ConcurrencyLimit::new((cores / 2).max(1)), // half of the cores stay free, however many clients log in
            },
            backups: NestedLimit {
                group: ConcurrencyLimit::new(MAX_BACKUPS_PER_GROUP),
                node: ConcurrencyLimit::new(MAX_BACKUPS),
            },
        })
    }

    /// Changes the budgets for the bytes of requests and responses.
    pub fn resize(&self, shares: &MemoryShares) {
        let limits = &shares.clients;
        self.connections.resize(limits.request_bytes);
        self.tenants.resize(limits.request_bytes);
        self.responses.resize(limits.answer_bytes);
        self.responses
            .resize_large(shares.large_response, shares.large_deposit);
    }
}

/// The connection budgets of a port. Each connection uses one of the process's file descriptors.
pub(crate) struct ConnectionSlots {
    /// The connections whose handshake is in progress.
    pub handshakes: Arc<Pending>,
    all: Arc<Budget<IpAddr>>,
    /// The part of `all` for connections that were asked for a certificate and have none.
    anonymous: Arc<Budget<IpAddr>>,
}

/// A connection's reservations in the budgets `anonymous` and `all`. Dropping the slot frees them.
pub(crate) type ConnectionSlot = [Reservation<IpAddr>; 2];

impl ConnectionSlots {
    /// Creates the budgets for connections that may use `files` file descriptors in total.
    pub fn new(files: usize) -> Self {
        let handshakes = (files / 4).min(MAX_HANDSHAKES);
        Self {
            handshakes: Pending::new(handshakes),
            all: Budget::new(files - handshakes),
            anonymous: Budget::new(files / 8),
        }
    }

    /// Returns the budget of all connections. Each additional listener takes a slot from it, because it uses a file
    /// descriptor too.
    pub fn budget(&self) -> Arc<Budget<IpAddr>> {
        Arc::clone(&self.all)
    }

    /// Reserves a slot for a connection that has finished its handshake. Returns `None` if a budget has no slot for the address.
    pub fn take(&self, from: IpAddr, is_anonymous: bool) -> Option<ConnectionSlot> {
        Some([
            // A connection that is not anonymous reserves zero here.
            self.anonymous.take(from, is_anonymous.into())?,
            self.all.take(from, 1)?,
        ])
    }
}
