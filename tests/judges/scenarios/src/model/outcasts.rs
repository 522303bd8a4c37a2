//! The replicas that a recovery has left out. They take no further step, but a second core on each disk shows what would
//! become of their data.

use std::sync::Arc;

use multiraft_engine::raft::Group;
use multiraft_engine::raft::effects::Input;
use multiraft_engine::raft::message::{Envelope, Message};

use super::World;
use crate::judge::{Node, Rule, Verdict, epoch};

impl World {
    fn outcast(&mut self, node: Node) -> Group {
        let replica = &mut self.replicas[node];
        replica.boot(&self.setup);
        replica.raft.take().expect("it has just started")
    }

    /// The export has each committed entry of this disk.
    pub(super) fn check_export(&mut self, node: Node) -> Verdict {
        let mut outcast = self.outcast(node);
        outcast.stop_as_outcast();
        self.judge.check_export(node, outcast.log().commit())
    }

    /// The survivors tell each outcast with lost entries of its removal. It must then ask for an export.
    pub(super) fn dismiss_outcasts(&mut self) -> Verdict {
        for node in self.judge.holders_of_lost_entries().iter() {
            let mut outcast = self.outcast(node);
            let survivors = self.replicas.iter().filter_map(|it| it.raft.as_ref());
            for survivor in survivors.filter(|it| epoch(it.log().last_term()) > 0) {
                outcast.step(Input::Message(Envelope {
                    group: self.replicas[node].disk.log.stored().group,
                    from: survivor.node(),
                    to: outcast.node(),
                    term: survivor.term(),
                    incarnation: 0,
                    message: Message::Removed {
                        membership: Arc::new(survivor.membership().clone()),
                        applied: survivor.log().applied(),
                    },
                }));
            }
            if outcast.believed_removal().is_some() && !outcast.needs_export() {
                return Rule::Export.broken(format!(
                    "n{node} would be deleted without an export, but has committed entries that the recovery has lost"
                ));
            }
        }
        Ok(())
    }
}
