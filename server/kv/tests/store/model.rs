//! The logs of a seed, and what each group must hold after each entry.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use multiraft_engine::block::{Entry, EntryKind};
use multiraft_engine::types::{GroupId, Index, Term};
use multiraft_kv::command::{Request, encode_command};
use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::{
    AuthRoleAddRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest,
    LeaseRevokeRequest, PutRequest, RequestOp, TxnRequest,
};
use multiraft_proto::kv_command::{AuthChange, GroupName, auth_change};
use multiraft_proto::mvccpb::KeyValue;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

/// Entries of all groups together.
pub const ENTRIES: usize = 1200;
pub const TERM: Term = Term(1);
const KEY_PREFIX: &str = "key/";
/// Rewrites many keys, deletes them and compacts: its sweeps make large batches of deletions.
pub const CHURN: GroupId = GroupId(5);
/// Has large values: they cause the flushes, merges and new journals.
const BULK: GroupId = GroupId(2);
/// Have a few keys, leases, roles and a name.
const SMALL: [GroupId; 2] = [GroupId(3), GroupId(4)];
/// Entries of [`CHURN`] from one compaction to the next.
const CHURN_ROUND: usize = 120;
/// Entries of [`BULK`] that follow such a compaction: the store writes a table while it deletes the dropped rows.
const BURST: usize = 20;
/// Operations of a transaction at most.
const TXN_KEYS: usize = 128;

/// A group after one entry.
#[derive(Debug, Clone, Default)]
pub struct Point {
    pub revision: i64,
    pub compacted: i64,
    pub leases: BTreeSet<i64>,
    pub roles: BTreeSet<String>,
    pub name: String,
}

pub struct Group {
    /// Each request with its position among those of all groups.
    log: Vec<(usize, Request)>,
    /// By index, from zero.
    pub points: Vec<Point>,
    /// All changes in their order; a deletion has version zero.
    pub history: Vec<KeyValue>,
    /// Positions in `history`.
    keys: BTreeMap<Bytes, Vec<usize>>,
}

pub fn generate(seed: u64) -> BTreeMap<GroupId, Group> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut noise = vec![0; 1 << 20]; // cannot be compressed
    random.fill_bytes(&mut noise);
    let noise = Bytes::from(noise);
    let value = |random: &mut StdRng, bytes: usize| {
        let at = random.random_range(0..noise.len() - bytes);
        noise.slice(at..at + bytes)
    };
    let mut groups = BTreeMap::<GroupId, Group>::new();
    let mut burst_end = 0;
    for position in 0..ENTRIES {
        let id = if position < burst_end {
            BULK
        } else {
            [CHURN, CHURN, CHURN, BULK, BULK, SMALL[0], SMALL[1]][random.random_range(0..7)]
        };
        let group = groups.entry(id).or_insert_with(Group::new);
        let (count, now) = (group.log.len(), group.now());
        let request = match id {
            CHURN => match count % CHURN_ROUND {
                // A deletion at the compacted revision itself is kept, so one more write follows.
                step if step == CHURN_ROUND - 2 => delete(KEY_PREFIX.into(), "l".into()),
                0 if count > 0 => {
                    burst_end = position + BURST;
                    compact(now.revision)
                }
                step => {
                    let bytes = if step % 16 == 5 { 1100 } else { 20 };
                    let keys = (0..TXN_KEYS).map(|key| key + step % 8 * TXN_KEYS);
                    txn(keys.map(|key| put(key, value(&mut random, bytes))))
                }
            },
            BULK if count % 16 == 15 => compact(now.revision - 1),
            BULK => Request::Put(put(count % 4, value(&mut random, 380_000))),
            _ => {
                let bytes = random.random_range(0..1500);
                let value = value(&mut random, bytes);
                small_request(&mut random, now, count, value)
            }
        };
        group.apply(&request);
        group.log.push((position, request));
    }
    groups
}

fn small_request(random: &mut StdRng, now: &Point, count: usize, value: Bytes) -> Request {
    let key = random.random_range(0..30);
    let id = random.random_range(1..6);
    match random.random_range(0..20) {
        0..3 if now.leases.contains(&id) => Request::LeaseRevoke(LeaseRevokeRequest { id }),
        0..3 => Request::LeaseGrant(LeaseGrantRequest { id, ttl: 3600 }),
        3 => Request::Name(GroupName {
            name: format!("name-{count}"),
            replaces: now.name.clone(),
        }),
        4 => Request::Auth(AuthChange {
            change: Some(auth_change::Change::RoleAdd(AuthRoleAddRequest {
                name: format!("role-{count}"),
            })),
        }),
        5 if now.revision - 40 > now.compacted => compact(now.revision - 40),
        6..9 => delete(name(key), Bytes::new()),
        _ => Request::Put(PutRequest {
            lease: if now.leases.contains(&id) { id } else { 0 },
            ..put(key, value)
        }),
    }
}

fn name(key: usize) -> Bytes {
    format!("{KEY_PREFIX}{key}").into()
}

fn put(key: usize, value: Bytes) -> PutRequest {
    PutRequest {
        key: name(key),
        value,
        ..PutRequest::default()
    }
}

fn txn(puts: impl Iterator<Item = PutRequest>) -> Request {
    let op = |put| RequestOp {
        request: Some(Op::RequestPut(put)),
    };
    Request::Txn(TxnRequest {
        success: puts.map(op).collect(),
        ..TxnRequest::default()
    })
}

fn delete(key: Bytes, range_end: Bytes) -> Request {
    Request::DeleteRange(DeleteRangeRequest {
        key,
        range_end,
        prev_kv: false,
    })
}

fn compact(revision: i64) -> Request {
    Request::Compact(CompactionRequest {
        revision,
        physical: false,
    })
}

impl Group {
    fn new() -> Self {
        let empty = Point {
            revision: 1,
            ..Point::default()
        };
        Self {
            log: Vec::new(),
            points: vec![empty],
            history: Vec::new(),
            keys: BTreeMap::new(),
        }
    }

    /// The group after its last entry.
    pub fn now(&self) -> &Point {
        self.points.last().unwrap()
    }

    /// The position of the entry after `applied` among those of all groups.
    pub fn next_position(&self, applied: Index) -> Option<usize> {
        Some(self.log.get(usize::try_from(applied.0).unwrap())?.0)
    }

    pub fn entry(&self, index: Index) -> Entry {
        let (_, request) = &self.log[usize::try_from(index.0).unwrap() - 1];
        Entry {
            index,
            term: TERM,
            kind: EntryKind::Normal,
            payload: encode_command(request.clone()).unwrap(),
        }
    }

    /// The live keys at a revision, in key order.
    pub fn keys_at(&self, revision: i64) -> Vec<KeyValue> {
        let newest = |changes: &Vec<usize>| {
            let end = changes.partition_point(|&at| self.history[at].mod_revision <= revision);
            Some(self.history[*changes[..end].last()?].clone())
        };
        let keys = self.keys.values().filter_map(newest);
        keys.filter(|kv| kv.version > 0).collect()
    }

    /// The changes of these revisions.
    pub fn changes(&self, revisions: std::ops::Range<i64>) -> &[KeyValue] {
        let at = |revision| {
            self.history
                .partition_point(|kv| kv.mod_revision < revision)
        };
        &self.history[at(revisions.start)..at(revisions.end.max(revisions.start))]
    }

    fn apply(&mut self, request: &Request) {
        let (mut point, changes) = (self.now().clone(), self.history.len());
        let revision = point.revision + 1;
        match request {
            Request::Put(put) => self.put(revision, put),
            Request::Txn(txn) => {
                for op in &txn.success {
                    let Some(Op::RequestPut(put)) = &op.request else {
                        unreachable!("transactions have only puts");
                    };
                    self.put(revision, put);
                }
            }
            Request::DeleteRange(DeleteRangeRequest { key, range_end, .. }) => {
                self.delete(revision, |kv| {
                    kv.key == key || (key..range_end).contains(&&kv.key)
                });
            }
            Request::Compact(request) => point.compacted = request.revision,
            Request::LeaseGrant(request) => assert!(point.leases.insert(request.id)),
            Request::LeaseRevoke(request) => {
                point.leases.remove(&request.id);
                self.delete(revision, |kv| kv.lease == request.id);
            }
            Request::Name(request) => point.name.clone_from(&request.name),
            Request::Auth(AuthChange {
                change: Some(auth_change::Change::RoleAdd(request)),
            }) => assert!(point.roles.insert(request.name.clone())),
            other => unreachable!("{other:?}"),
        }
        point.revision += i64::from(self.history.len() > changes);
        self.points.push(point);
    }

    fn put(&mut self, revision: i64, put: &PutRequest) {
        let before = self.keys.get(&put.key).and_then(|changes| changes.last());
        let before = before
            .map(|&at| &self.history[at])
            .filter(|kv| kv.version > 0);
        self.record(KeyValue {
            key: put.key.clone(),
            value: put.value.clone(),
            create_revision: before.map_or(revision, |kv| kv.create_revision),
            mod_revision: revision,
            version: before.map_or(1, |kv| kv.version + 1),
            lease: put.lease,
        });
    }

    fn delete(&mut self, revision: i64, is_deleted: impl Fn(&KeyValue) -> bool) {
        for kv in self.keys_at(revision).into_iter().filter(is_deleted) {
            self.record(KeyValue {
                key: kv.key,
                mod_revision: revision,
                ..KeyValue::default()
            });
        }
    }

    fn record(&mut self, kv: KeyValue) {
        let changes = self.keys.entry(kv.key.clone()).or_default();
        changes.push(self.history.len());
        self.history.push(kv);
    }
}
