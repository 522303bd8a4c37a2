//! Replicas that stop serving by their own decision. Each such decision needs the fault that it names.

use multiraft_engine::state_machine::{GroupError, Withdrawal};
use multiraft_engine::types::{GroupId, NodeId};

use super::World;
use crate::sim::trace::Kind;

impl World {
    pub(super) fn on_halted(&mut self, id: NodeId, group: GroupId, error: &GroupError) {
        self.note(Some(id), Kind::Election, || {
            format!("g{group} stops: {error}")
        });
        let wipes = self.invariants.wipes(id);
        if *error == Withdrawal::Uncounted.into() {
            self.uncounted.insert((group, id, wipes));
            assert!(
                wipes > 0 || self.volumes.is_some(),
                "node {id} gives up group {group}, and has lost no disk"
            );
        } else if *error == Withdrawal::InDoubt.into() {
            let went_back = (self.volumes.as_ref()).is_some_and(|it| it.rolled_back.contains(&id));
            assert!(
                went_back
                    || self.cut.contains(&(group, id))
                    || self.invariants.has_lost_log(id, group),
                "node {id} is in doubt in group {group}, but its disk never went back and its log was never cut or repaired"
            );
        } else if *error == Withdrawal::Conflict.into() {
            assert!(
                self.volumes.is_some(),
                "node {id} has met a second history of group {group}"
            );
        } else if *error == Withdrawal::Kept.into() {
            match &mut self.volumes {
                Some(volumes) => {
                    volumes.unexported.insert((id.get() as usize - 1, group));
                }
                None => self.node(id).discard_exported(group),
            }
        }
    }
}
