//! Admission control: all checks between a client's connection and a group's log.
//!
//! The checks guard different resources at different moments. Three primitives implement them:
//!
//! - A **budget** (`budget`) divides bytes or slots among holders, and refuses when it is used up.
//! - A **rate limit** ([`Bucket`]) counts request units ([`Cost`]), and delays a holder that is in debt.
//! - A **concurrency limit** ([`Turns`]) lets a fixed number of operations run for each key.
//!
//! `Admission::new` builds all pools of a node, and `ConnectionSlots::new` those of a port. A request meets the checks in this
//! order:
//!
//! | Stage | Check | Primitive | Key | Pool or state | Applied in |
//! |---|---|---|---|---|---|
//! | Connection | Pending handshakes | evicting queue | address | `ConnectionSlots::handshakes` | `net::listener` |
//! | | New connections | rate | address | `address::Toll` | `net::listener` |
//! | | Connections without a certificate | budget | address | `ConnectionSlots::anonymous` | `net::listener` |
//! | | Open connections | budget | address | `ConnectionSlots::all` | `net::listener` |
//! | Before decoding | Frames, failed calls, decompression | rate | connection, address | `address::Meter` | `net::listener` |
//! | | Bursts of frames, stream resets | batch size | connection | `pacing` | `net::listener` |
//! | | Streams | HTTP/2 setting | connection | `Admission::limits` | `net::dispatch` |
//! | | Open calls | budget | address | `Admission::connections` | `request_body` |
//! | | Request bytes | budget | connection, address | `Admission::connections` | `request_body` |
//! | | Arrival of a message | deadline | call | | `request_body` |
//! | Before the handler | Audited calls of a tenant | concurrency | group | `Admission::audited_calls` | `api::guard` |
//! | Before proposing or reading | Room for a write's response | budget | group | `Admission::responses` | `api::etcd::kv` |
//! | | Request bytes, watches, renewals | budget | group | `Admission::tenants` | [`Tenants::admit`] |
//! | | Request units, fairness | rate | group | `Admission::tenants` | [`Tenants::admit`] |
//! | | Storage quota | stored bytes | group | the state machine | `groups::gate` |
//! | | Identity lookups | concurrency | group | `Admission::identity_lookups` | `groups::gate` |
//! | | Expensive writes, and their cost | concurrency, rate | group | `Admission::expensive_writes` | `groups::gate::work` |
//! | | Store reads on a thread | concurrency, rate | group | `Admission::store_reads` | `groups::gate` |
//! | | Password hashes | concurrency, rate | group, node | `Admission::password_hashes` | `api::etcd::auth` |
//! | | Exports and imports | concurrency | group, node | `Admission::backups` | `api::admin::backup` |
//! | Proposing | Free disk space | free bytes | node | the state machine | `groups::local` |
//! | | Queued proposals | the engine's budget | node | the host | `multiraft_engine::host` |
//! | Response | Response bytes | budget | group | `Admission::responses` | [`responses`] |
//! | | Slow readers, idle connections | deadline | connection | `connection::Account` | `net::dispatch` |
//!
//! `docs/limits.md` describes the same limits for operators.

pub(crate) mod address;
pub(crate) mod budget;
pub mod concurrency;
pub(crate) mod connection;
mod cost;
mod fairness;
pub(crate) mod frames;
pub(crate) mod pacing;
mod rate;
pub(crate) mod request_body;
pub mod responses;
mod tenant;
mod tenants;

use std::net::IpAddr;
use std::sync::Arc;
use std::thread::available_parallelism;

pub use cost::Cost;
use multiraft_transport::pending::Pending;
pub use rate::{Bucket, Lane};
pub use tenant::{Tenant, Unpaid, WatchCount};
pub use tenants::{Tenants, Ticket};

use self::budget::{Share, Shares};
use self::concurrency::Turns;
use self::connection::Budgets;
use self::responses::Answers;
use crate::config::ClientLimits;

/// Connections of one port that may be in their handshake at a time.
const MOST_HANDSHAKES: usize = 4096;
/// Audited calls that a group's own clients may make in one period. A flood would push other entries out of the audit log.
const MOST_AUDITED_CALLS: usize = 30;
/// Threads that may look up the sender of a write, for one group.
const MOST_IDENTITY_LOOKUPS: usize = 2;
/// Expensive writes of one group between admission and the state machine.
pub(crate) const MOST_EXPENSIVE_WRITES: usize = 8;
/// Threads that may wait for the disk, for one group. The node has several hundred.
pub(crate) const MOST_STORE_READS: usize = 4;
/// Exports and imports of one group, so that a tenant leaves room for the others.
pub(crate) const MOST_BACKUPS_OF_GROUP: usize = 2;
/// Exports and imports of the node. Each holds a blocking thread, which store reads need too.
pub(crate) const MOST_BACKUPS: usize = 16;

/// The pools of a node.
#[derive(Debug)]
pub(crate) struct Admission {
    pub limits: ClientLimits,
    pub connections: Arc<Budgets>,
    pub audited_calls: Turns,
    pub responses: Answers,
    pub tenants: Arc<Tenants>,
    pub identity_lookups: Turns,
    pub expensive_writes: Turns,
    pub store_reads: Turns,
    pub password_hashes: NestedLimit,
    pub backups: NestedLimit,
}

/// A concurrency limit for each group, within one for the node. The group's permit is taken first.
#[derive(Debug)]
pub(crate) struct NestedLimit {
    pub group: Turns,
    pub node: Turns<()>,
}

impl Admission {
    pub fn new(limits: &ClientLimits) -> Arc<Self> {
        let cores = available_parallelism().map_or(1, usize::from);
        Arc::new(Self {
            limits: *limits,
            // `--request-memory` sizes two pools: bytes on the wire by address, and decoded requests by group.
            connections: Budgets::new(limits.calls, limits.request_bytes),
            tenants: Arc::new(Tenants::new(limits.request_bytes)),
            audited_calls: Turns::new(MOST_AUDITED_CALLS),
            responses: Answers::new(limits.answer_bytes),
            identity_lookups: Turns::new(MOST_IDENTITY_LOOKUPS),
            expensive_writes: Turns::new(MOST_EXPENSIVE_WRITES),
            store_reads: Turns::new(MOST_STORE_READS),
            password_hashes: NestedLimit {
                group: Turns::new(1),
                node: Turns::new((cores / 2).max(1)), // half of the cores stay free, however many clients log in
            },
            backups: NestedLimit {
                group: Turns::new(MOST_BACKUPS_OF_GROUP),
                node: Turns::new(MOST_BACKUPS),
            },
        })
    }
}

/// The pools of a port. Each connection takes one of the process's files.
pub(crate) struct ConnectionSlots {
    pub handshakes: Arc<Pending>,
    all: Arc<Shares<IpAddr>>,
    /// The part of `all` for connections that were asked for a certificate and have none.
    anonymous: Arc<Shares<IpAddr>>,
}

/// A connection's slot, which is freed when it is dropped.
pub(crate) type ConnectionSlot = [Share<IpAddr>; 2];

impl ConnectionSlots {
    /// For connections that may take so many files together.
    pub fn new(files: usize) -> Self {
        let handshakes = (files / 4).min(MOST_HANDSHAKES);
        Self {
            handshakes: Pending::new(handshakes),
            all: Shares::new(files - handshakes),
            anonymous: Shares::new(files / 8),
        }
    }

    /// A slot for a connection that has finished its handshake.
    pub fn take(&self, from: IpAddr, is_anonymous: bool) -> Option<ConnectionSlot> {
        Some([
            self.anonymous.take(from, is_anonymous.into())?,
            self.all.take(from, 1)?,
        ])
    }
}
