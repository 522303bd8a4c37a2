//! The rules that hold whatever happens to the volumes.
//!
//! - No node removes the last copy of an acknowledged write. Only mounted volumes count, because a node cannot tell an
//!   unmounted volume from a destroyed one.
//! - No replica mixes two histories: it has the predecessor of each of its writes.

use std::collections::{BTreeMap, BTreeSet};

use super::contents::Contents;
use super::writes::Write;
use crate::controller::placement::Placement;

/// The contents of the mounted volumes, by node.
type Census = BTreeMap<u32, Contents>;

#[derive(Default)]
pub struct Ledger {
    /// Each acknowledged write, with its predecessor in its history.
    acknowledged: BTreeMap<Write, Option<Write>>,
    /// The writes that were acknowledged since the last census.
    recent: BTreeSet<Write>,
    /// The last census, with the volumes that were mounted since.
    before: Census,
    /// The writes that were ever seen in the replicas of each lineage of volumes.
    seen: BTreeMap<u32, BTreeSet<Write>>,
    /// The writes that a node has lost by a rollback. An empty volume is no rollback, because its incarnation is new.
    rolled_back: BTreeSet<Write>,
}

/// The acknowledged writes of one census.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub found: usize,
    /// Those that were found on one volume only.
    pub last_copies: usize,
    pub undetectable: usize,
}

impl Ledger {
    pub fn on_acknowledged(&mut self, write: Write, predecessor: Option<Write>) {
        self.acknowledged.insert(write, predecessor);
        self.recent.insert(write);
    }

    pub fn on_mount(&mut self, node: u32, contents: Contents) {
        if let Some(seen) = self.seen.get(&contents.lineage) {
            self.rolled_back.extend(seen - &contents.in_replicas());
        }
        self.before.insert(node, contents);
    }

    pub fn judge(
        &mut self,
        census: Census,
        groups: &BTreeMap<u32, Placement>,
    ) -> Result<Tally, String> {
        let mut tally = Tally::default();
        for &write in self.acknowledged.keys() {
            let (former, present) = (holders(&self.before, write), holders(&census, write));
            if !present.is_empty() {
                tally.found += 1;
                tally.last_copies += usize::from(present.len() == 1);
            } else if self.recent.contains(&write) {
                return Err(format!("no volume has the acknowledged write {write}"));
            } else if !former.is_empty() {
                if !self.is_undetectable(write, &groups[&write.group]) {
                    return Err(format!(
                        "the nodes {former:?} removed the last copy of the acknowledged write {write}"
                    ));
                }
                tally.undetectable += 1;
            }
        }
        for (&node, contents) in &census {
            let writes = contents.in_replicas();
            self.check_one_history(node, &writes)?;
            self.seen
                .entry(contents.lineage)
                .or_default()
                .extend(writes);
        }
        self.recent.clear();
        self.before = census;
        Ok(tally)
    }

    /// A rollback has left a majority without the write, and no holder has stored that it is committed.
    /// The entry then looks like any uncommitted one, and the next leader replaces it (Raft §5.3).
    fn is_undetectable(&self, write: Write, placement: &Placement) -> bool {
        self.rolled_back.contains(&write)
            && placement.has_majority(|node| !self.before[&node].has(write))
            && !self.before.values().any(|it| it.has_for_good(write))
    }

    fn check_one_history(&self, node: u32, writes: &BTreeSet<Write>) -> Result<(), String> {
        for write in writes {
            if let Some(Some(predecessor)) = self.acknowledged.get(write)
                && !writes.contains(predecessor)
            {
                return Err(format!(
                    "node {node} mixes two histories: it has {write} without its predecessor {predecessor}"
                ));
            }
        }
        Ok(())
    }
}

fn holders(census: &Census, write: Write) -> Vec<u32> {
    let holding = census.iter().filter(|(_, it)| it.has(write));
    holding.map(|(&node, _)| node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITE: Write = Write {
        group: 1,
        serial: 2,
    };

    /// One letter for each node: the write is committed, appended, exported or missing, or the volume is new.
    fn census(letters: &str) -> Census {
        let volume = |(node, letter)| {
            let writes = |wanted| (letter == wanted).then_some(WRITE).into_iter().collect();
            let contents = Contents {
                lineage: if letter == 'n' { 10 + node } else { node },
                committed: writes('c'),
                appended: writes('a'),
                exported: writes('e'),
            };
            (node, contents)
        };
        (1..).zip(letters.chars()).map(volume).collect()
    }

    fn judge(ledger: &mut Ledger, letters: &str) -> Result<usize, String> {
        let groups = [(1, Placement::round_robin(1, 3))].into();
        Ok(ledger.judge(census(letters), &groups)?.undetectable)
    }

    #[test]
    fn only_an_undetectable_rollback_excuses_the_removal_of_a_last_copy() {
        for (mounted, after, undetectable) in [
            ("c--", "c--", Some(0)),
            ("c--", "e--", Some(0)),
            ("cc-", "-c-", Some(0)),
            ("nnn", "nnn", Some(0)),
            ("a--", "---", Some(1)),
            ("c--", "---", None),
            ("e--", "---", None),
            ("aa-", "---", None),
            ("ann", "-nn", None),
        ] {
            let mut ledger = Ledger::default();
            ledger.on_acknowledged(WRITE, None);
            assert_eq!(judge(&mut ledger, "aaa"), Ok(0));
            for (node, contents) in census(mounted) {
                ledger.on_mount(node, contents);
            }
            assert_eq!(
                judge(&mut ledger, after).ok(),
                undetectable,
                "{mounted} to {after}"
            );
        }
    }

    #[test]
    fn an_unstored_write_and_a_mix_of_histories_are_found() {
        for (letters, cause) in [("---", "no volume has"), ("-a-", "node 2 mixes")] {
            let mut ledger = Ledger::default();
            ledger.on_acknowledged(WRITE, Some(Write { serial: 1, ..WRITE }));
            assert!(judge(&mut ledger, letters).is_err_and(|it| it.contains(cause)));
        }
    }
}
