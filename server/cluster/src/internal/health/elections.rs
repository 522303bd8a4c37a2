//! The log line about new leaders. One line covers all groups whose leader has changed since the previous line.

use std::collections::BTreeMap;
use std::fmt;

use multiraft_engine::types::{GroupId, NodeId, Term};

use super::journal::named_groups;

/// The newest term and leader of each group that has had an election.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Elections(pub BTreeMap<GroupId, (Term, NodeId)>);

impl fmt::Display for Elections {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        if let (1, Some((group, (term, leader)))) = (self.0.len(), self.0.first_key_value()) {
            return write!(
                f,
                "node {leader} is the leader of group {group} in term {term}"
            );
        }
        let mut counts = BTreeMap::<NodeId, usize>::new();
        for (_, leader) in self.0.values() {
            *counts.entry(*leader).or_default() += 1;
        }
        let groups = named_groups(self.0.keys());
        write!(f, "groups with a new leader: {groups}")?;
        for (leader, count) in counts {
            write!(f, "; node {leader} leads {count}")?;
        }
        Ok(())
    }
}
