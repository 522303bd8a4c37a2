//! Random requests about the few keys of a range.

use std::ops::RangeInclusive;

use bytes::Bytes;
use multiraft_kv::model::Keys;
use multiraft_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;

use crate::history::Serial;

/// The range begins here.
pub const RANGE: &str = "mix-";
/// The range ends before this.
pub const RANGE_END: &str = "mix.";
/// The keys that everybody changes.
const COMMON: RangeInclusive<u32> = 1..=6;
/// The keys that live as long as a lease, most of the time.
pub const LEASED: RangeInclusive<u32> = 7..=9;
/// How far back old revisions are read.
const PAST: i64 = 300;

/// A key of the range.
pub fn key(number: u32) -> Bytes {
    format!("{RANGE}{number}").into()
}

/// All keys, as a linearizable read.
pub fn whole() -> RangeRequest {
    RangeRequest {
        key: RANGE.into(),
        range_end: RANGE_END.into(),
        ..RangeRequest::default()
    }
}

/// What a client knows when it asks.
pub struct Draw<'a> {
    /// Its dice.
    pub rng: &'a mut SmallRng,
    /// The keys as it has read them, some time ago.
    pub known: &'a Keys,
    /// The newest revision that anybody was told of.
    pub newest: i64,
}

impl Draw<'_> {
    fn key(&mut self) -> u32 {
        let is_leased = self.rng.random_ratio(1, 40);
        self.rng
            .random_range(if is_leased { LEASED } else { COMMON })
    }

    fn old_revision(&mut self) -> i64 {
        let oldest = (self.newest - PAST).max(1);
        self.rng.random_range(oldest..=self.newest.max(1))
    }

    /// A read, of all keys more often than not.
    pub fn range(&mut self) -> RangeRequest {
        let mut range = whole();
        if self.rng.random_ratio(1, 3) {
            range.key = key(self.key());
        }
        if self.rng.random_ratio(1, 8) {
            range.range_end = Bytes::new();
        }
        if self.rng.random_ratio(1, 3) {
            range.revision = self.old_revision();
        }
        if self.rng.random_ratio(1, 6) {
            range.limit = self.rng.random_range(1..4);
        }
        if self.rng.random_ratio(1, 8) {
            range.min_mod_revision = self.old_revision();
        }
        range.count_only = self.rng.random_ratio(1, 10);
        range
    }

    /// A transaction whose puts write `serial`, and nobody else's do.
    pub fn txn(&mut self, serial: Serial) -> TxnRequest {
        let compares = self.rng.random_range(0..=2);
        TxnRequest {
            compare: (0..compares).map(|_| self.compare()).collect(),
            success: self.changes(serial),
            failure: if self.rng.random() {
                self.changes(serial)
            } else {
                vec![op(Op::RequestRange(whole()))]
            },
        }
    }

    /// Holds if nothing has changed since the client has read the key, in most cases.
    fn compare(&mut self) -> Compare {
        let key = key(self.key());
        let kv = self.known.get(&key).cloned().unwrap_or_default();
        let (target, wanted) = match self.rng.random_range(0..5) {
            0 => (CompareTarget::Version, TargetUnion::Version(kv.version)),
            1 => (
                CompareTarget::Create,
                TargetUnion::CreateRevision(kv.create_revision),
            ),
            2 => (
                CompareTarget::Mod,
                TargetUnion::ModRevision(kv.mod_revision),
            ),
            3 => (CompareTarget::Value, TargetUnion::Value(kv.value)),
            _ => (CompareTarget::Lease, TargetUnion::Lease(kv.lease)),
        };
        let result = match self.rng.random_range(0..8) {
            0 => CompareResult::NotEqual,
            1 => CompareResult::Greater,
            2 => CompareResult::Less,
            _ => CompareResult::Equal,
        };
        let range_end = if self.rng.random_ratio(1, 10) {
            RANGE_END.into()
        } else {
            Bytes::new()
        };
        Compare {
            result: result.into(),
            target: target.into(),
            key,
            target_union: Some(wanted),
            range_end,
        }
    }

    /// At least one put, so that the history shows whose changes they are; deletions and reads between.
    fn changes(&mut self, serial: Serial) -> Vec<RequestOp> {
        let mut keys: Vec<u32> = COMMON.collect();
        if self.rng.random_ratio(1, 20) {
            keys.extend(LEASED);
        }
        keys.shuffle(self.rng);
        let (puts, deletions) = (self.rng.random_range(1..=3), self.rng.random_range(0..=2));
        let mut ops = Vec::new();
        for &number in &keys[..puts] {
            ops.push(op(Op::RequestPut(put(number, serial, 0))));
        }
        for &number in &keys[puts..puts + deletions] {
            ops.push(op(Op::RequestDeleteRange(DeleteRangeRequest {
                key: key(number),
                range_end: Bytes::new(),
                prev_kv: true,
            })));
        }
        let last = keys[..puts].iter().max().copied().unwrap_or_default();
        if last < *COMMON.end() && self.rng.random_ratio(1, 6) {
            ops.push(op(Op::RequestDeleteRange(DeleteRangeRequest {
                key: key(last + 1),
                range_end: key(*LEASED.start()),
                prev_kv: true,
            })));
        }
        if self.rng.random() {
            ops.push(op(Op::RequestRange(self.range())));
        }
        ops.shuffle(self.rng);
        ops
    }
}

/// A request of a transaction.
pub fn op(request: Op) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

/// A put that tells what was there before. Lease 0 is none.
pub fn put(number: u32, serial: Serial, lease: i64) -> PutRequest {
    PutRequest {
        key: key(number),
        value: serial.to_string().into(),
        lease,
        prev_kv: true,
        ..PutRequest::default()
    }
}
