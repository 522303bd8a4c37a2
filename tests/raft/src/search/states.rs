//! Abstract states: what is left of a group without its node ids and its absolute terms and indexes.

use std::hash::{BuildHasher, Hash};

use multiraft_engine::types::{Index, Term};
use rustc_hash::FxBuildHasher;

use crate::model::World;

/// The set has 2 to this power bits.
const BITS: u32 = 26;

/// A set of abstract states, with one bit for each hash.
pub struct States(Vec<u64>);

impl Default for States {
    fn default() -> Self {
        Self(vec![0; 1 << (BITS - 6)])
    }
}

impl States {
    /// Returns whether the group's state is new.
    pub(super) fn insert(&mut self, world: &World) -> bool {
        let place = abstract_state(world) >> (64 - BITS);
        let (bits, bit) = (&mut self.0[(place >> 6) as usize], 1 << (place & 63));
        let is_new = *bits & bit == 0;
        *bits |= bit;
        is_new
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for (word, other) in self.0.iter_mut().zip(&other.0) {
            *word |= other;
        }
    }

    /// The number of states. Two states can share a bit, so it is a lower bound.
    pub fn count(&self) -> u64 {
        self.0.iter().map(|word| u64::from(word.count_ones())).sum()
    }
}

/// The hash of the replicas' roles, terms, logs, commit indexes and configurations, relative to the newest ones. The order
/// of the replicas has no part in it.
fn abstract_state(world: &World) -> u64 {
    let judge = &world.judge;
    let records = &judge.records[1..=world.setup.nodes];
    let (commit, configuration) = (judge.commit(), judge.configuration());
    let newest = records
        .iter()
        .map(|it| it.memory.term)
        .max()
        .unwrap_or(Term::ZERO);
    let side = |index: Index| index.cmp(&commit);
    let mut sum = mix((configuration.voters.len(), configuration.outgoing.len()));
    for (node, record) in (1..).zip(records) {
        let view = record.memory;
        if !configuration.voting().contains(node)
            && !judge
                .configuration_at(view.membership)
                .voting()
                .contains(node)
        {
            continue;
        }
        let longer = records.iter().filter(|other| other.memory.end > view.end);
        sum = sum.wrapping_add(mix((
            (view.role as u8, view.standing as u8),
            (view.term == newest, view.end.0 == view.term),
            (side(view.end.1), longer.count(), side(view.commit)),
            (
                view.membership == configuration.index,
                view.end == record.disk.end,
            ),
        )));
    }
    mix(sum)
}

fn mix(value: impl Hash) -> u64 {
    let hash = FxBuildHasher.hash_one(value);
    (hash ^ hash >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
