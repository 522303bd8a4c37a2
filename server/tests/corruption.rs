//! A member whose data silently became other data. Its digest finds the damage, and it is refilled. Where the digest fits
//! the wrong data, the other members find it, and it refuses its clients.

use fjall::{Database, KeyspaceCreateOptions, PersistMode};
use multiraft_proto::etcdserverpb::alarm_request::AlarmAction;
use multiraft_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use multiraft_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, SnapshotRequest, StatusRequest,
};
use tonic::{Code, Status};

use crate::support::cli::{add, done, multiraft, until};
use crate::support::damage::rot_store;
use crate::support::load::read;
use crate::support::pages::until_page;
use crate::support::{Cluster, Process, all, group_status, put, to_group, wait};

const GROUP: u32 = 1;
const KEY: &str = "a key that is not written again";
const SOUND: &str = "a sound value";
const LONG: &str = "the start of a long value";
const ROTTEN: &str = "a wrong value";

/// Changes a value in a stopped node's files. The checksum of its block no longer fits.
fn rot(node: &Process) {
    rot_store(node, GROUP, SOUND);
}

/// Changes a value into another one that can be read as well. The earlier format has no digests, so the next start
/// believes its rows.
fn forge(node: &Process) {
    let dir = node.data_dir.join("kv");
    multiraft_kv::convert_to_old_store(&dir).unwrap();
    let database = Database::builder(dir).open().unwrap();
    let revisions = database.keyspace("revisions", KeyspaceCreateOptions::default);
    let revisions = revisions.unwrap();
    let mut hurt = 0;
    for row in revisions.iter() {
        let (key, value) = row.into_inner().unwrap();
        let mut value = value.to_vec();
        let sound = SOUND.as_bytes();
        if let Some(at) = value.windows(sound.len()).position(|part| part == sound) {
            value[at..at + sound.len()].copy_from_slice(ROTTEN.as_bytes());
            revisions.insert(key, value).unwrap();
            hurt += 1;
        }
    }
    assert_eq!(hurt, 1);
    database.persist(PersistMode::SyncAll).unwrap();
}

/// Nodes with a group of two keys, which compare their digests each second.
async fn written(size: u32) -> Cluster {
    let mut cluster = Cluster::start(size);
    cluster.bootstrap(GROUP).await;
    let first = cluster.nodes[0].channel().await;
    put(first.clone(), GROUP, KEY, SOUND).await.unwrap();
    put(first, GROUP, "another", "value").await.unwrap();
    for node in &mut cluster.nodes {
        read(node, GROUP).await;
        node.arguments = vec!["--corrupt-check-time".to_owned(), "1s".to_owned()];
    }
    cluster
}

/// Stops all nodes, damages the last one, and starts them again.
fn damage(cluster: &mut Cluster, damage: impl FnOnce(&Process)) {
    for node in &mut cluster.nodes {
        assert_eq!(node.stop(), Some(0));
    }
    damage(cluster.nodes.last().unwrap());
    // The others may compare their digests while the last one starts.
    cluster.nodes.iter_mut().for_each(Process::start);
}

/// The last node has another value than the others, and a digest that fits it. The group is not written again.
async fn rotten(size: u32) -> Cluster {
    let mut cluster = written(size).await;
    damage(&mut cluster, forge);
    cluster
}

/// The node's log no longer has the entries that wrote the keys.
fn compact_log(node: &Process) {
    let group = GROUP.to_string();
    done(&[node], &["group", "snapshot", &group]);
    done(&[node], &["group", "compact-log", &group]);
}

fn delete_snapshots(node: &Process) {
    for file in std::fs::read_dir(node.data_dir.join("snapshots")).unwrap() {
        let path = file.unwrap().path();
        if path.extension().is_some_and(|ending| ending == "snap") {
            std::fs::remove_file(path).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_replica_is_refilled_from_its_log_its_snapshot_or_a_peer() {
    for (size, is_compacted) in [(1, false), (1, true), (2, true)] {
        let mut cluster = written(size).await;
        if is_compacted {
            compact_log(cluster.nodes.last().unwrap());
        }
        damage(&mut cluster, |node| {
            rot(node);
            if size > 1 {
                delete_snapshots(node);
            }
        });
        let hurt = cluster.nodes.last().unwrap();
        assert_eq!(read(hurt, GROUP).await[KEY], SOUND, "{size} nodes");
        hurt.until_logged("ChecksumMismatch");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_replica_that_cannot_be_refilled_refuses_and_says_why() {
    let lose_store = |node: &Process| std::fs::remove_dir_all(node.data_dir.join("kv")).unwrap();
    let rot_long = |node: &Process| rot_store(node, GROUP, LONG);
    // A read finds the damage of a value file. The start finds that of the only table, and gives the state up.
    for (hurt, cause, logged) in [
        (rot_long as fn(&Process), "ChecksumMismatch", ""),
        (rot, "the state is missing", "ChecksumMismatch"),
        (lose_store, "the state is missing", ""),
    ] {
        let mut cluster = written(1).await;
        let long = format!("{LONG}{}", "-".repeat(2000));
        let channel = cluster.nodes[0].channel().await;
        put(channel, GROUP, "long", &long).await.unwrap();
        compact_log(&cluster.nodes[0]);
        damage(&mut cluster, |node| {
            hurt(node);
            delete_snapshots(node);
        });
        let node = &cluster.nodes[0];
        wait::until("the refusals name the damage", async || {
            let read = value(node).await.unwrap_err();
            let written = put(node.channel().await, GROUP, "key", "value").await;
            let refusals = [read, written.unwrap_err()];
            let says_why = |status: &Status| status.message().contains("has no usable state");
            wait::require(refusals.iter().all(says_why), refusals)
        })
        .await;
        let (_, status) = multiraft(&[node], &["group", "status", &GROUP.to_string()]);
        assert!(status.contains(cause), "{status}");
        node.until_logged(logged);
    }
}

async fn value(node: &Process) -> Result<String, Status> {
    let data = all(node.channel().await, GROUP).await?;
    let mut found = data.into_iter().filter(|(key, _)| key == KEY);
    Ok(found.next().unwrap().1)
}

async fn alarms(node: &Process, request: AlarmRequest) -> Vec<AlarmMember> {
    let mut client = MaintenanceClient::new(node.channel().await);
    let ask = async || client.alarm(to_group(GROUP, request)).await;
    wait::until("the node responds", ask)
        .await
        .into_inner()
        .alarms
}

/// Waits until so many members have the alarm.
async fn alarmed(node: &Process, count: usize) -> Vec<AlarmMember> {
    wait::until(&format!("{count} alarms are raised"), async || {
        let alarms = alarms(node, AlarmRequest::default()).await;
        wait::require(alarms.len() == count, alarms)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_a_majority_knows_better_refuses_until_it_joins_anew() {
    let cluster = rotten(3).await;
    let [one, two, hurt] = &cluster.nodes[..] else {
        panic!("three nodes");
    };
    assert_eq!(alarmed(one, 1).await[0].member_id, 3);
    alarmed(hurt, 1).await;
    until_page(hurt, "/metrics", "\nmultiraft_groups_corrupt 1\n").await;
    until("top", || {
        let (_, shown) = multiraft(&[one], &["top"]);
        (shown.contains("The data on node 3 differs"), shown)
    })
    .await;
    assert_eq!(value(hurt).await.unwrap_err().code(), Code::DataLoss);
    let text = "this member's data is not that of the majority";
    hurt.until_logged(text);
    for node in [one, two] {
        assert_eq!(value(node).await.unwrap(), SOUND);
        assert!(!node.log().contains(text), "node {}", node.id);
    }
    let group = GROUP.to_string();

    // It does not stay leader: no lease would end.
    let term = wait::until("a sound replica leads", async || {
        let status = group_status(one, GROUP).await.unwrap();
        wait::require([1, 2].contains(&status.leader_id), status)
    })
    .await
    .term;
    wait::until("the leadership comes back", async || {
        let status = group_status(one, GROUP).await.unwrap();
        if status.term == term {
            multiraft(&[one], &["group", "transfer", &group, "--to", "3"]);
        }
        wait::require(
            status.term >= term + 2 && [1, 2].contains(&status.leader_id),
            status,
        )
    })
    .await;

    // A backup passes it over, unless it is the only endpoint and is asked for.
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join(SOUND);
    let export = ["group", "export", &group, file.to_str().unwrap()];
    let (is_done, said) = multiraft(&[hurt], &export);
    assert!(!is_done && said.contains("CORRUPT"), "{said}");
    done(&[hurt, one], &export);
    assert!(String::from_utf8_lossy(&std::fs::read(&file).unwrap()).contains(SOUND));
    std::fs::remove_file(&file).unwrap();
    for (nodes, want) in [(&[hurt, one][..], SOUND), (&[hurt], ROTTEN)] {
        let file = dir.path().join(want);
        let (is_done, said) = multiraft(
            nodes,
            &[
                "group",
                "export",
                &group,
                file.to_str().unwrap(),
                "--allow-stale",
            ],
        );
        assert!(is_done, "{said}");
        assert_eq!(said.contains("warning"), want == ROTTEN, "{said}");
        assert!(String::from_utf8_lossy(&std::fs::read(file).unwrap()).contains(want));
    }
    let mut client = MaintenanceClient::new(hurt.channel().await);
    let refused = client.snapshot(to_group(GROUP, SnapshotRequest {})).await;
    assert_eq!(refused.unwrap_err().code(), Code::DataLoss);

    done(&[hurt], &["group", "leave", &group]);
    add(&[one], GROUP, hurt, "member");
    alarmed(hurt, 0).await;
    assert_eq!(value(hurt).await.unwrap(), SOUND);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_members_that_differ_refuse_their_clients_until_one_joins_anew() {
    let cluster = rotten(2).await;
    let [one, two] = &cluster.nodes[..] else {
        panic!("two nodes");
    };
    let corrupt = |member_id| AlarmMember {
        member_id,
        alarm: AlarmType::Corrupt.into(),
    };
    assert_eq!(alarmed(one, 2).await, [corrupt(1), corrupt(2)]);
    for node in [one, two] {
        let written = put(node.channel().await, GROUP, "key", "value").await;
        for refused in [value(node).await.unwrap_err(), written.unwrap_err()] {
            assert_eq!(refused.code(), Code::DataLoss);
            assert_eq!(refused.message(), "etcdserver: corrupt cluster");
        }
    }
    let mut client = MaintenanceClient::new(one.channel().await);
    let status = client.status(to_group(GROUP, StatusRequest {})).await;
    let errors = status.unwrap().into_inner().errors;
    assert_eq!(
        errors,
        ["memberID:1 alarm:CORRUPT ", "memberID:2 alarm:CORRUPT "]
    );

    // As `etcdctl alarm disarm` does it. While they differ it comes again.
    let disarm = AlarmRequest {
        action: AlarmAction::Deactivate.into(),
        member_id: 1,
        alarm: AlarmType::Corrupt.into(),
    };
    assert_eq!(alarms(one, disarm).await, [corrupt(1)]);
    alarmed(one, 2).await;

    let group = GROUP.to_string();
    done(&[two], &["group", "leave", &group]);
    add(&[one], GROUP, two, "member");
    alarmed(two, 0).await;
    for node in [one, two] {
        assert_eq!(value(node).await.unwrap(), SOUND);
    }
    put(two.channel().await, GROUP, "key", "value")
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_scrub_has_a_replica_refilled_that_nobody_reads() {
    let mut cluster = written(2).await;
    let value = format!("{LONG}{}", ".".repeat(2000));
    let hurt = &mut cluster.nodes[1];
    put(hurt.channel().await, GROUP, "long", &value)
        .await
        .unwrap();
    compact_log(hurt);
    hurt.arguments.push("--scrub-interval=1s".to_owned());
    damage(&mut cluster, |node| {
        rot_store(node, GROUP, LONG);
        delete_snapshots(node);
    });
    let hurt = &cluster.nodes[1];
    hurt.until_logged("has its state again");
    hurt.until_logged("/blobs/");
    assert_eq!(read(hurt, GROUP).await["long"], value);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_salvage_lists_an_unreadable_value_and_does_not_bring_the_older_one_back() {
    let mut cluster = written(1).await;
    let node = &cluster.nodes[0];
    let intact = read(node, GROUP).await;
    for value in ["older", &format!("{LONG}{}", ".".repeat(2000))] {
        put(node.channel().await, GROUP, "long", value)
            .await
            .unwrap();
    }
    let (dir, file) = (node.data_dir.clone(), node.data_dir.join("salvaged.db"));
    let salvage = || {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_multiraft"));
        command
            .args(["store", "salvage"])
            .arg(&dir)
            .arg("1")
            .arg(&file);
        let output = command.output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    assert!(salvage().contains("is in use") && !file.exists());
    damage(&mut cluster, |node| {
        rot_store(node, GROUP, LONG);
        let told = salvage();
        assert!(told.starts_with("Lost at revision 5: long\n"), "{told}");
        assert!(salvage().contains("exists"));
    });
    cluster.ready().await;
    let node = &cluster.nodes[0];
    done(&[node], &["group", "import", "2", file.to_str().unwrap()]);
    assert_eq!(read(node, 2).await, intact);
}
