//! Builds the initial records of the cluster's directory, the Raft group that stores a record for each node and group.
//!
//! `found` builds them for a new cluster. `recover` builds them from a node's surviving copy, after the directory has lost its quorum.
//! Each recovery raises the directory's *generation* number, and each generation is a Raft group with its own id.
//!
//! The node that calls either function is the directory's *founder*. It then:
//! 1. saves the records as its local copy;
//! 2. bootstraps the directory's Raft group, with itself as the only voter;
//! 3. fills that group's log from the copy.
//!
//! A node never bootstraps a group id twice, so it cannot create the same generation twice.

use std::num::NonZeroU64;

use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::node_record::Wish;
use multiraft_proto::cluster::{ClusterRecord, GroupRecord, InitRequest, NodeRecord, Records};
use multiraft_server_planner::Planner;
use tonic::Status;

use crate::directory::{add_to_planner, dead_after_or_default, voters_or_default};
use crate::record::{FIRST_GROUP_ID, directory_group};

/// The default of `--dead-after`, the time without a report after which a node's replicas are replaced.
const DEAD_AFTER_MILLIS: u64 = 600_000;
const DEFAULT_VOTERS: u32 = 3;
/// The size of a block of group ids. A recovery skips at least one whole block, because the lost directory may have allocated ids that
/// no surviving copy has.
const IDS_PER_BLOCK: u32 = 10_000_000;
/// The number of *lanes*: disjoint sets of generations and group ids, like the disjoint ballot numbers of Paxos proposers.
///
/// A founder's lane is its node id modulo `LANES`. Node 3, for example, uses the generations 3, 100, 197 and so on, and its own range
/// of about 100,000 group ids in each block.
///
/// Lanes matter if an operator recovers the directory in both halves of a network partition. The halves get different generations,
/// and the higher one wins when they meet. Without lanes, both would allocate the same ids and revisions, and later merge their
/// conflicting records.
///
/// The value suits a machine that runs with `--seat`, whose node id rises by 10,000 with each new disk. 97 shares no factor with
/// 10,000, so 97 successive ids of one machine all fall into different lanes.
const LANES: u32 = 97;

/// Returns the record of the directory's own group, with the founder as its only voter.
fn directory_record(cluster: &ClusterRecord, founder: u32) -> GroupRecord {
    GroupRecord {
        group_id: directory_group(cluster.generation),
        revision: cluster.revision,
        state: State::Creating.into(),
        voters: 1,
        nodes: vec![founder],
        founders: vec![founder],
        ..GroupRecord::default()
    }
}

/// Returns the initial records of a new directory with these nodes.
pub fn found(
    directory_id: NonZeroU64,
    request: &InitRequest,
    founder: u32,
    nodes: Vec<NodeRecord>,
) -> Result<Records, Status> {
    let cluster = ClusterRecord {
        directory_id: directory_id.get(),
        revision: 1,
        next_group_id: FIRST_GROUP_ID,
        dead_after_millis: dead_after_or_default(request.dead_after_millis, DEAD_AFTER_MILLIS)?,
        default_voters: voters_or_default(request.default_voters, DEFAULT_VOTERS)?,
        ..ClusterRecord::default()
    };
    let mut planner = Planner::default();
    // `add_to_planner` assigns the node to a cell, which is a set of nodes that share groups.
    let with_revision_and_cell = |node| NodeRecord {
        revision: 1,
        ..add_to_planner(&mut planner, node, None)
    };
    Ok(Records {
        cluster: Some(cluster),
        // 0 marks the records as a complete set, instead of a change to an earlier revision.
        since: 0,
        nodes: nodes.into_iter().map(with_revision_and_cell).collect(),
        groups: vec![directory_record(&cluster, founder)],
    })
}

/// Returns the records of the directory's next generation, built from the newest surviving copy. The `lost` nodes are retired, which
/// removes them from the cluster permanently.
pub fn recover(mut records: Records, founder: u32, lost: &[u32]) -> Records {
    let cluster = records.cluster.get_or_insert_default();
    let former_directory = directory_group(cluster.generation);
    let lane = founder % LANES;
    // Advance to the next generation that equals `lane` modulo `LANES`.
    cluster.generation += LANES - (cluster.generation + LANES - lane) % LANES;
    let last_revision = cluster.revision;
    cluster.revision += 1;
    // A *tenure* is one leader's period of leadership. The field holds the random id of the tenure that wrote the revision. The new
    // generation has had no leader yet.
    cluster.tenure = 0;
    // Round up to a block boundary, skip one whole block of ids, and start at this lane's share of the next block.
    let block = cluster.next_group_id.div_ceil(IDS_PER_BLOCK) + 1;
    cluster.next_group_id = block
        .saturating_mul(IDS_PER_BLOCK)
        .saturating_add(lane * (IDS_PER_BLOCK / LANES));
    for node in &mut records.nodes {
        // A node's `Wish` is its desired state. A retired founder becomes active again, because it may be the only survivor, and
        // the planner would add no voters to a directory that runs on a retired node.
        if node.node_id == founder && node.wish() == Wish::Retired {
            node.set_wish(Wish::Active);
        }
        if lost.contains(&node.node_id) && node.wish() != Wish::Retired {
            // A group's `outcasts` are the nodes that must delete their replicas, because an operator has forced the group to
            // continue without them. The lost node is taken off these lists, which may be outdated: the node may have rejoined the
            // group in a change that no surviving copy has. If it then returned, it would delete a valid replica, which the group
            // may need for its quorum.
            for group in &mut records.groups {
                group.outcasts.retain(|outcast| *outcast != node.node_id);
            }
            node.set_wish(Wish::Retired);
        }
    }
    for group in &mut records.groups {
        // A deleted group's data is purged (erased) after a day, and the value 0 restarts that countdown. The lost directory may have
        // undeleted the group in a change that no surviving copy has, so the operator needs the time to undelete it again.
        group.purge_in_millis = 0;
        if group.group_id == former_directory {
            // The former generation's group ends here. Its record keeps that generation's last revision, for the nodes that still
            // have an old copy. Such a node finds the last revision that its copy and the new records share. If different tenures
            // wrote that revision, the histories have diverged, and the node refuses the new records (`Catalog::contradicts`).
            group.set_state(State::Purged);
            group.revision = group.revision.max(last_revision);
        }
    }
    records.groups.push(directory_record(cluster, founder));
    records
}
