//! Makes this node's replicas agree with the records: it starts, joins, names, reports and deletes them.
//!
//! A group gets a task while its replica and its record differ. The task keeps no state that a restart could lose, and a
//! missing record never deletes a replica.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_kv::command::{self, encode_command};
use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::{GroupRecord, Sighting};
use multiraft_proto::kv_command::GroupName;
use multiraft_server_cluster::{FIRST_GROUP_ID, is_live, members, position, same_group};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{Agent, READ_PATIENCE};
use crate::groups::{NodeParts, convert};

/// All replicas are compared with their records this often, and less often where that takes over 0.2 % of a core.
const SCAN_PERIOD: Duration = Duration::from_secs(1);
const SCAN_SHARE: u32 = 500;
/// The pause between two steps for one version of a record grows from the first to the second.
const STEP_PAUSES: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(500)];
/// How long one attempt to join lasts. A replica that is catching up goes on between attempts.
const JOIN_TIME: Duration = Duration::from_secs(5);
/// How long a removed replica may wait to hear of its removal from its group. The others may need its vote until then.
const FAREWELL_TIME: Duration = Duration::from_secs(30);

/// What a group needs from this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    Bootstrap,
    Join,
    /// This node leads the group, and has to change it or to report it.
    Lead,
    /// The same would be true if it became the leader.
    StandBy,
    /// The group is purged.
    Discard,
    /// The group has gone on without this replica.
    Retire,
}

/// The voters with data, and the other members.
fn roles(membership: &Membership) -> (Vec<u32>, Vec<u32>) {
    let with = |is_voter: bool| {
        let members = membership.members.iter();
        let members = members.filter(|(_, member)| (member.role == MemberRole::Voter) == is_voter);
        members.map(|(node, _)| node.get()).collect()
    };
    (with(true), with(false))
}

fn has_met_all(membership: &Membership) -> bool {
    (membership.members.keys()).all(|node| membership.incarnations.contains_key(node))
}

/// A replica as the directory is told of it.
pub(super) fn sighting(node: &NodeParts, group: GroupId, membership: &Membership) -> Sighting {
    let (machine, (nodes, other_members)) = (node.host.machine(), roles(membership));
    Sighting {
        group_id: group.0,
        nodes,
        other_members,
        configuration: membership.index.0,
        name: machine.name(group).unwrap_or_default(),
        port: machine
            .ports()
            .borrow()
            .get(&group)
            .map_or(0, |port| (*port).into()),
        has_met_all: has_met_all(membership),
        ..Sighting::default()
    }
}

/// The name that a group's log is to have. Its loss ends the streams that have chosen the group by it.
fn logged_name(record: &GroupRecord) -> &str {
    if is_live(record) { &record.name } else { "" }
}

fn is_in_flux(record: &GroupRecord) -> bool {
    record.state() == State::Creating || record.r#move.is_some()
}

/// Whether the directory has to hear of a group that agrees with its record in all else.
fn has_news(record: &GroupRecord, seen: &Sighting) -> bool {
    is_in_flux(record)
        || (&seen.nodes, &seen.other_members) != (&record.nodes, &record.other_members)
        || (seen.has_met_all && !record.founders.is_empty())
}

impl Agent {
    pub(super) async fn steward(self: Arc<Self>) {
        let (mut tasks, mut busy) = (JoinSet::new(), BTreeSet::new());
        let (mut news, mut seen, mut next_scan) =
            (self.records().changes(), (0, 0), Instant::now());
        news.mark_changed();
        loop {
            let mut is_scan = false;
            let groups = tokio::select! {
                Some(ended) = tasks.join_next() => {
                    // Its record may have changed after its last look.
                    Vec::from_iter(ended.ok().filter(|group| busy.remove(group)))
                }
                _ = news.changed() => {
                    let catalog = self.records().read();
                    let (generation, revision) = std::mem::replace(&mut seen, catalog.cluster().map(position).unwrap_or_default());
                    let changed = catalog.groups_since(if generation == seen.0 { revision } else { 0 });
                    changed.map(|group| GroupId(group.group_id)).collect()
                }
                () = sleep_until(next_scan) => {
                    is_scan = true;
                    self.node.events.groups()
                }
                () = self.new_replicas.notified() => {
                    next_scan = next_scan.min(Instant::now() + 5 * STEP_PAUSES[0]);
                    continue;
                }
            };
            let began = Instant::now();
            for group in groups {
                if !busy.contains(&group) && self.need(group).is_some() {
                    busy.insert(group);
                    tasks.spawn(Arc::clone(&self).tend(group));
                }
            }
            if is_scan {
                next_scan =
                    began + (SCAN_SHARE * began.elapsed()).clamp(SCAN_PERIOD, 10 * SCAN_PERIOD);
            }
        }
    }

    fn need(&self, group: GroupId) -> Option<Need> {
        let (me, events) = (self.id(), &self.node.events);
        let catalog = self.records().read();
        let (record, replica) = (catalog.group(group.0), events.replica(group));
        let is_purged = record.is_some_and(|record| record.state() == State::Purged);
        let is_coming = record
            .and_then(|record| record.r#move)
            .is_some_and(|step| step.to == me && !step.is_undone);
        let Some((membership, leader)) = replica else {
            let record = record.filter(|_| !is_purged)?;
            let is_founder = record.founders.contains(&me) && record.nodes.contains(&me);
            return match (is_founder && !events.has_left(group), is_coming) {
                (true, _) => Some(Need::Bootstrap),
                (false, is_coming) => is_coming.then_some(Need::Join),
            };
        };
        let leads = leader == Some(self.node.about.node);
        let as_leader = if leads { Need::Lead } else { Need::StandBy };
        let Some(record) = record else {
            return (group.0 < FIRST_GROUP_ID && self.current_leader().is_some())
                .then_some(as_leader);
        };
        let is_member = members(record).any(|node| node == me);
        if !leads && !is_purged && !is_in_flux(record) && (is_member || record.is_pinned) {
            return None; // as for most replicas
        }
        let seen = sighting(&self.node, group, &membership);
        if !is_member && !same_group(record, &seen) {
            None
        } else if is_purged {
            Some(Need::Discard)
        } else if is_coming
            && !(events.is_ready(group) && membership.members.contains_key(&self.node.about.node))
        {
            Some(Need::Join)
        } else if !is_member && !leads && !record.is_pinned {
            let is_led = leader.is_some_and(|leader| events.connected().contains(&leader));
            (!is_led && seen.configuration < record.configuration).then_some(Need::Retire)
        } else {
            let differs = seen.name != logged_name(record)
                || self.moved_member(record, &membership).is_some();
            (differs || has_news(record, &seen)).then_some(as_leader)
        }
    }

    /// Takes steps until the group needs none.
    async fn tend(self: Arc<Self>, group: GroupId) -> GroupId {
        let (mut last, mut since, mut pause) = (None, Instant::now(), STEP_PAUSES[0]);
        while let Some(need) = self.need(group) {
            let record = self.records().read().group(group.0).cloned();
            let state = Some((need, record.as_ref().map(|record| record.revision)));
            if std::mem::replace(&mut last, state) != state {
                (since, pause) = (Instant::now(), STEP_PAUSES[0]);
            }
            // Whatever changes a group's members or name needs a current copy: an older record would undo a newer one.
            let is_current = self.current_leader().is_some();
            let step = match (need, &record) {
                (Need::Bootstrap, Some(record)) => self.bootstrap(record).await,
                (Need::Join, Some(record)) if is_current => self.join_group(record).await,
                (Need::Lead, _) if is_current => {
                    self.lead_group(group, record.as_ref(), since.elapsed())
                        .await
                }
                (Need::Discard | Need::Retire, _)
                    if need == Need::Discard || (is_current && since.elapsed() > FAREWELL_TIME) =>
                {
                    self.node.host.discard(group);
                    Ok(())
                }
                _ => Ok(()),
            };
            if let Err(error) = step {
                tracing::debug!(%group, ?need, error, "a step for a group is repeated");
            }
            sleep(pause).await;
            pause = (pause + pause / 2).min(STEP_PAUSES[1]);
        }
        group
    }

    fn membership(&self, voters: &[u32]) -> Membership {
        let member = |node: &u32| {
            let (role, address) = (MemberRole::Voter, self.address_of(*node)?);
            Some((NodeId::new(*node)?, Member { role, address }))
        };
        Membership::new(voters.iter().filter_map(member).collect())
    }

    async fn bootstrap(&self, record: &GroupRecord) -> Result<(), String> {
        let founders = convert::founding(self.membership(&record.founders));
        let started = self
            .node
            .host
            .bootstrap(GroupId(record.group_id), founders)
            .await;
        started.map_err(|error| error.to_string())
    }

    async fn join_group(&self, record: &GroupRecord) -> Result<(), String> {
        let address = self
            .address_of(self.id())
            .ok_or("this node has no address")?;
        let mut membership = self.membership(&record.nodes);
        // The node that had this address before is removed by the group's leader.
        membership
            .members
            .retain(|_, member| member.address != address);
        let role = MemberRole::Learner;
        membership
            .members
            .insert(self.node.about.node, Member { role, address });
        let joining = self.node.host.join(GroupId(record.group_id), membership);
        let joined = timeout(JOIN_TIME, joining)
            .await
            .map_err(|error| error.to_string())?;
        joined.map_err(|error| error.to_string())
    }

    /// `waited` is the time for which this has been due.
    async fn lead_group(
        &self,
        group: GroupId,
        record: Option<&GroupRecord>,
        waited: Duration,
    ) -> Result<(), String> {
        let host = &self.node.host;
        // The name is that of the log only when all is applied, and a deposed leader must report nothing.
        host.read_index_within(group, READ_PATIENCE)
            .await
            .map_err(|error| error.to_string())?;
        let status = host
            .status(&[group])
            .await
            .pop()
            .ok_or("the replica has gone")?;
        if status.leader != Some(self.node.about.node) || status.membership.joint.is_some() {
            return Ok(());
        }
        let mut seen = sighting(&self.node, group, &status.membership);
        let Some(record) = record else {
            self.publish(seen);
            return Ok(());
        };
        if seen.name != logged_name(record) {
            let (name, replaces) = (logged_name(record).to_owned(), seen.name.clone());
            let command = encode_command(command::Request::Name(GroupName { name, replaces }));
            let command = command.map_err(|error| error.to_string())?;
            let named = host
                .propose_timed(group, command, READ_PATIENCE, None)
                .await;
            named.map_err(|error| error.to_string())?;
        }
        seen.revision = record.revision;
        let may_report =
            record.is_pinned || self.advance(record, &status, &mut seen, waited).await?;
        if may_report && has_news(record, &seen) {
            self.publish(seen);
        }
        Ok(())
    }
}
