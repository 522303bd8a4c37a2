//! The replicas that a recovery has left out. They take no further step, but a process on a copy of each one's storage shows
//! what would become of their data.

use std::sync::Arc;

use multiraft_engine::raft::message::{Envelope, Message, Report};
use multiraft_engine::shard::ShardInput;

use super::process::Process;
use super::work::MOST_WORK;
use super::{Job, Replica, World};
use crate::judge::{Node, Rule, Verdict, epoch, id_of};

impl World {
    /// A copy of a node that is down, and its process. No judge watches it.
    fn copy_of(&self, node: Node) -> Verdict<(Replica, Process)> {
        let replica = &self.replicas[node];
        let copy = Replica {
            disk: replica.disk.clone(),
            storage: self.setup.storage(replica.storage.contents().clone()),
            wipes: replica.wipes,
            ..Replica::new(&self.setup, node)
        };
        match Process::start(&self.setup, &copy, None) {
            Ok(process) => Ok((copy, process)),
            Err(error) => Rule::Storage.broken(format!("n{node} cannot start: {error}")),
        }
    }

    /// The export has each committed entry of this disk.
    pub(super) fn check_export(&self, node: Node) -> Verdict {
        let (copy, mut process) = self.copy_of(node)?;
        process.shard().stop_replica_for_export(self.setup.group());
        finish_work(&mut process);
        let applied = copy.storage.contents().state.applied;
        self.judge.check_export(&self.replicas[node], applied)
    }

    /// The survivors tell each outcast with lost entries of its removal. It must then wait for an export.
    pub(super) fn dismiss_outcasts(&self) -> Verdict {
        for node in self.judge.holders_of_lost_entries().iter() {
            if self.replicas[node].disk.description.is_witness {
                continue; // it has no data
            }
            let (_, mut process) = self.copy_of(node)?;
            // The first round makes the outcast read its log.
            for _ in 0..2 {
                process.push(ShardInput::Messages(self.dismissals_of(node)));
                finish_work(&mut process);
            }
            if process.core().is_none() {
                return Rule::Export.broken(format!(
                    "n{node} would be deleted without an export, but has committed entries that the recovery has lost"
                ));
            }
        }
        Ok(())
    }

    fn dismissals_of(&self, node: Node) -> Vec<Envelope> {
        let cores = self.replicas.iter().filter_map(Replica::core);
        let survivors = cores.filter(|it| epoch(it.log().last_term()) > 0);
        let dismissals = survivors.map(|survivor| Envelope {
            group: self.setup.group(),
            from: survivor.node(),
            to: id_of(node),
            term: survivor.term(),
            incarnation: 0,
            message: Message::RemovalNotice(Report {
                membership: Arc::new(survivor.membership().clone()),
                applied: survivor.log().applied(),
                history: None,
            }),
        });
        dismissals.collect()
    }
}

/// The process does all that it can without its peers.
fn finish_work(process: &mut Process) {
    for _ in 0..MOST_WORK {
        if let Some(lane) = process.due_lane() {
            drop(process.turn(lane));
        } else if process.is_idle() {
            return;
        }
        process.finish_write();
        process.apply();
        process.end(Job::Fetch, 0);
        process.end(Job::Task, 0);
    }
    panic!("an outcast takes turns without an end");
}
