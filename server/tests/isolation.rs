//! What one group of one node has lost on its disk hurts that replica alone: the node starts, its other groups
//! serve, and the hurt ones come back from snapshots and peers without a hand.

use std::fs;

use crate::support::cli::bootstrap;
use crate::support::damage::{rot_log, rot_store, tree_of};
use crate::support::load::{put_soon, read};
use crate::support::{Cluster, Process};

const GROUPS: u32 = 4;
const KEYS: usize = 20;
/// The row of one of its changes is damaged.
const HURT_KEY: u32 = 2;
/// Its manifest is damaged.
const HURT_GROUP: u32 = 3;
/// An entry of its log is damaged.
const HURT_LOG: u32 = 4;

fn value(group: u32, key: usize) -> String {
    format!("value {key:02} of group {group}")
}

/// Flips a bit of the file without which a group's tree cannot be opened.
fn damage_manifest(node: &Process, group: u32) {
    let path = tree_of(node, group).join("current");
    let mut bytes = fs::read(&path).unwrap();
    bytes[0] ^= 1;
    fs::write(path, bytes).unwrap();
}

/// A node has all of every group: `extra` keys beside those of the beginning.
async fn assert_whole(node: &Process, extra: usize) {
    for group in 1..=GROUPS {
        let data = read(node, group).await;
        assert_eq!(data.len(), KEYS + extra, "group {group}: {data:?}");
        assert_eq!(data["key 11"], value(group, 11));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_on_a_disk_hurts_its_group_alone_and_heals_without_a_hand() {
    let mut cluster = Cluster::start(3);
    let [a, b, c] = [0, 1, 2].map(|at| &cluster.nodes[at]);
    for group in 1..=GROUPS {
        bootstrap(&[a, b, c], &group.to_string());
        for key in 0..KEYS {
            put_soon(a, group, &format!("key {key:02}"), &value(group, key)).await;
        }
    }
    assert_whole(c, 0).await;

    assert_eq!(cluster.nodes[2].stop(), Some(0));
    rot_store(&cluster.nodes[2], HURT_KEY, "of group");
    damage_manifest(&cluster.nodes[2], HURT_GROUP);
    cluster.nodes[2].start();
    let [a, _, c] = [0, 1, 2].map(|at| &cluster.nodes[at]);
    assert_eq!(read(c, 1).await.len(), KEYS, "a group that is whole");
    for group in 1..=GROUPS {
        // Meets the damaged row of one group.
        put_soon(a, group, "key 07", "again").await;
        put_soon(c, group, "through node 3", "too").await;
    }
    assert_whole(c, 1).await;
    assert_eq!(read(c, HURT_KEY).await, read(a, HURT_KEY).await);

    // No tree can be opened, so that the node applies its log from the beginning, and cannot read all of it.
    assert_eq!(cluster.nodes[2].stop(), Some(0));
    rot_log(&cluster.nodes[2], &value(HURT_LOG, 11));
    (1..=GROUPS).for_each(|group| damage_manifest(&cluster.nodes[2], group));
    cluster.nodes[2].start();
    let [a, _, c] = [0, 1, 2].map(|at| &cluster.nodes[at]);
    assert_whole(c, 1).await;
    for group in 1..=GROUPS {
        assert_eq!(read(c, group).await, read(a, group).await);
    }

    // The hurt replicas count again: with node 1 gone, nodes 2 and 3 are the majority of each group.
    cluster.nodes[0].kill();
    for group in 1..=GROUPS {
        put_soon(&cluster.nodes[1], group, "after", "all").await;
        assert_eq!(read(&cluster.nodes[2], group).await["after"], "all");
    }
}
