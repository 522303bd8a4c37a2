//! What operators do to groups and nodes, with the command line, on nodes in processes of their own.

use std::os::unix::fs::PermissionsExt;

use crate::support::cli::{bootstrap, done, member, multiraft, multiraft_within, refused, until};
use crate::support::load::put_soon;
use crate::support::{Cluster, all, wait};
use multiraft_proto::admin::admin_client::AdminClient;
use multiraft_proto::admin::{ExportRequest, ImportRequest, import_request};
use multiraft_proto::node::GroupConfig;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tonic::Code;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_come_and_go_as_an_operator_says() {
    let mut cluster = Cluster::start(3);
    let [a, b, c] = [0, 1, 2].map(|at| &cluster.nodes[at]);
    bootstrap(&[a, b], "1");
    put_soon(a, 1, "key", "value").await;
    let new = format!("127.0.0.1:{}", c.api_port);
    let add = ["group", "add", "1", "--new", &new, "--role", "observer"];
    assert!(done(&[a], &add).contains("node 3 is in group 1"));
    assert!(
        done(&[a], &add).contains("node 3 is in group 1"),
        "again is no error"
    );
    let promote = ["group", "promote", "1", "--node", "3"];
    for _ in 0..2 {
        let text = done(&[b], &promote);
        assert!(
            text.contains("the members of group 1 are 1 2 3\n"),
            "{text}"
        );
    }
    // A member that does not run is taken out by the others, and learns of it when it comes back.
    cluster.nodes[1].kill();
    let [a, _, c] = [0, 1, 2].map(|at| &cluster.nodes[at]);
    let remove = ["group", "remove", "1", "--node", "2"];
    for _ in 0..2 {
        let text = done(&[a], &remove);
        assert!(text.contains("the members of group 1 are 1 3\n"), "{text}");
    }
    // Whoever leads hands over before it loses its vote.
    done(&[a], &["group", "transfer", "1", "--to", "3"]);
    let text = done(&[a], &["group", "demote", "1", "--node", "3"]);
    assert!(text.contains("1 3:observer\n"), "{text}");
    let text = refused(&[a], &["group", "demote", "1", "--node", "1"]);
    assert!(text.contains("last voter with data"), "{text}");
    let text = refused(&[a], &["group", "remove", "1", "--node", "1"]);
    assert!(text.contains("last voter with data"), "{text}");
    let text = refused(&[a], &["group", "promote", "1", "--node", "9"]);
    assert!(text.contains("node 9 is no member of group 1"), "{text}");
    assert_eq!(all(c.channel().await, 1).await.unwrap().len(), 1);
    cluster.nodes[1].start();
    let b = &cluster.nodes[1];
    b.channel().await;
    until("node 2 forgets the group", || {
        let (has_it, text) = multiraft(&[b], &["group", "status", "1"]);
        (
            !has_it && text.contains("group 1 is not on this node"),
            text,
        )
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_drained_compacted_and_taken_out_of_service() {
    let cluster = Cluster::start(3);
    let [a, b, c] = [0, 1, 2].map(|at| &cluster.nodes[at]);
    for group in 1..=6 {
        bootstrap(&[a, b, c], &group.to_string());
        put_soon(a, group, "key", "value").await;
        done(
            &[a],
            &["group", "transfer", &group.to_string(), "--to", "1"],
        );
    }
    let text = done(&[a], &["node", "drain"]);
    assert!(text.starts_with("handed over 6 groups"), "{text}");
    let text = done(&[a], &["node", "drain"]);
    assert!(text.starts_with("handed over 0 groups"), "{text}");
    let first = |text: &str| -> u64 {
        let number = text.trim_end().rsplit(' ').next();
        number.unwrap().parse().unwrap()
    };
    let compact = ["group", "compact-log", "2"];
    let began = first(&done(&[a], &compact));
    put_soon(b, 2, "more", "value").await;
    assert!(first(&done(&[a], &compact)) > began && began > 1);
    assert_eq!(all(a.channel().await, 2).await.unwrap().len(), 2);

    bootstrap(&[a], "7"); // nobody could take it over
    put_soon(a, 7, "key", "value").await;
    let text = refused(&[a], &["node", "drain"]);
    assert!(
        text.contains("still leads group 7: it has no other voter with data"),
        "{text}"
    );
    let text = refused(&[a, b, c], &["node", "decommission", "1"]);
    assert!(
        text.contains("taken out of 6 groups") && text.contains("still in 1 group"),
        "{text}"
    );
    assert!(done(&[b], &["group", "status", "3"]).contains("2 3"));
    let new = format!("127.0.0.1:{}", b.api_port);
    done(&[a], &["group", "add", "7", "--new", &new]);
    let text = done(&[a, b, c], &["node", "decommission", "1"]);
    assert!(text.contains("node 1 was taken out of 1 group\n"), "{text}");
    assert_eq!(all(b.channel().await, 7).await.unwrap().len(), 1);
}

/// Its disk is new, and `group create` has begun the group there anew: the others listen to its former life alone. Else `group
/// add` would say that it is a member, and requests there would find no quorum.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_new_disk_is_a_member_again_after_group_add() {
    let mut cluster = Cluster::start(3);
    bootstrap(&[0, 1, 2].map(|at| &cluster.nodes[at]), "1");
    put_soon(&cluster.nodes[0], 1, "key", "value").await;
    cluster.nodes[2].kill();
    std::fs::remove_dir_all(&cluster.nodes[2].data_dir).unwrap();
    cluster.nodes[2].start();
    let [a, b, c] = [0, 1, 2].map(|at| &cluster.nodes[at]);
    c.channel().await;
    let members = [a, b, c].map(member);
    let create = [
        vec!["group", "create", "1"],
        members.iter().map(String::as_str).collect(),
    ];
    done(&[c], &create.concat());
    let new = format!("127.0.0.1:{}", c.api_port);
    done(&[a], &["group", "add", "1", "--new", &new]);
    put_soon(c, 1, "key", "again").await;
    assert_eq!(all(c.channel().await, 1).await.unwrap().len(), 1);
    // It counts: the group goes on without another one.
    cluster.nodes[1].kill();
    put_soon(&cluster.nodes[0], 1, "more", "value").await;
}

/// Group 2 is known to the node that is down, and to the one whose data may be deleted next.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_out_of_service_only_when_each_endpoint_has_answered() {
    let mut cluster = Cluster::start(3);
    let [a, b, c] = [0, 1, 2].map(|at| &cluster.nodes[at]);
    bootstrap(&[a, c], "1");
    bootstrap(&[b, c], "2");
    cluster.nodes[1].kill();
    let [a, b] = [0, 1].map(|at| &cluster.nodes[at]);
    let decommission = ["node", "decommission", "3"];
    let text = refused(&[a, b], &decommission);
    let silent = format!("no answer from 127.0.0.1:{}:", b.api_port);
    assert!(
        text.contains("taken out of 1 group\n") && text.contains(&silent),
        "{text}"
    );
    cluster.nodes[1].start();
    let [a, b] = [0, 1].map(|at| &cluster.nodes[at]);
    b.channel().await;
    let text = done(&[a, b], &decommission);
    assert!(text.contains("the members of group 2 are 2\n"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_survivor_of_three_goes_on_with_all_that_it_has() {
    let mut cluster = Cluster::start(3);
    let [a, b, c] = [0, 1, 2].map(|at| &cluster.nodes[at]);
    bootstrap(&[a, b, c], "1");
    for at in 0..20 {
        put_soon(a, 1, &format!("key-{at:02}"), "value").await;
    }
    let recover = ["group", "recover-quorum", "1", "--survivors", "1"];
    let text = refused(&[a], &recover);
    assert!(text.contains("Nothing is to be recovered"), "{text}");
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let a = &cluster.nodes[0];
    until("a plan", || multiraft(&[a], &recover)).await;
    let plan = done(&[a], &recover);
    assert!(
        plan.contains("nothing is changed yet") && plan.contains("ARE LOST"),
        "{plan}"
    );
    assert!(
        plan.contains("Removed from the group: node 2, node 3."),
        "{plan}"
    );
    let code = plan.trim_end().rsplit(' ').next().unwrap();
    let confirmed = [&recover[..], &["--confirm", code]].concat();
    let text = refused(&[a], &[&recover[..], &["--confirm", "00000000"]].concat());
    assert!(text.contains("not the code of the present plan"), "{text}");
    let text = refused(
        &[a],
        &["group", "recover-quorum", "1", "--survivors", "1,2"],
    );
    assert!(text.contains("node 2 did not tell of group 1"), "{text}");
    let text = done(&[a], &confirmed);
    assert!(text.contains("its members are 1\n"), "{text}");
    let text = refused(&[a], &confirmed);
    assert!(text.contains("Nothing is to be recovered"), "{text}");
    put_soon(a, 1, "key-20", "value").await;
    // It is a group like any other: it survives a crash, and grows again.
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    let lost = &mut cluster.nodes[1];
    std::fs::remove_dir_all(&lost.data_dir).unwrap();
    lost.start();
    let [a, b] = [0, 1].map(|at| &cluster.nodes[at]);
    put_soon(a, 1, "key-21", "value").await;
    b.channel().await;
    let new = format!("127.0.0.1:{}", b.api_port);
    done(&[a], &["group", "add", "1", "--new", &new]);
    let keys = all(b.channel().await, 1).await.unwrap();
    let expected = (0..22).map(|at| (format!("key-{at:02}"), "value".to_owned()));
    assert_eq!(keys, expected.collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_starts_the_group_on_other_nodes() {
    let mut cluster = Cluster::start(4);
    let [a, b, c, d] = [0, 1, 2, 3].map(|at| &cluster.nodes[at]);
    bootstrap(&[a, b], "1");
    for at in 0..50 {
        put_soon(a, 1, &format!("key-{at:02}"), &"v".repeat(20_000)).await;
    }
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let file = path("group1.backup");
    let text = done(&[b], &["group", "export", "1", &file]);
    let hash = text.trim_end().rsplit(' ').next().unwrap().to_owned();
    assert_eq!(hash.len(), 64, "{text}");
    let mode = std::fs::metadata(&file).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "passwords' hashes may be in it");
    let files = std::fs::read_dir(dir.path()).unwrap();
    assert_eq!(files.count(), 1, "nothing else is left");

    // Damaged or cut short, it starts nothing.
    let whole = std::fs::read(&file).unwrap();
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 1;
    let bad = path("bad.backup");
    for bytes in [
        &flipped[..],
        &whole[..whole.len() / 2],
        &whole[..whole.len() - 60],
        b"hello",
    ] {
        std::fs::write(&bad, bytes).unwrap();
        let text = refused(&[c], &["group", "import", "9", &bad]);
        assert!(text.contains("snapshot"), "{text}");
        let text = refused(&[c], &["group", "status", "9"]);
        assert!(text.contains("group 9 is not on this node"), "{text}");
    }
    let import = ["group", "import", "9", &file];
    let text = done(&[c, d], &import);
    assert!(
        text.contains(&hash) && text.contains("node 4 is in group 9"),
        "{text}"
    );
    let text = refused(&[c], &import);
    assert!(text.contains("ALREADY_EXISTS"), "{text}");
    put_soon(c, 9, "new", "value").await;
    for at in [2, 3] {
        cluster.nodes[at].kill();
        cluster.nodes[at].start();
    }
    let [a, _, c, d] = [0, 1, 2, 3].map(|at| &cluster.nodes[at]);
    put_soon(d, 9, "newer", "value").await;
    let mut expected = all(a.channel().await, 1).await.unwrap();
    expected.extend(["new", "newer"].map(|key| (key.to_owned(), "value".to_owned())));
    for node in [c, d] {
        assert_eq!(all(node.channel().await, 9).await.unwrap(), expected);
    }
}

/// Its groups need not wait for an election.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_told_to_stop_hands_over_first() {
    let mut cluster = Cluster::start(3);
    for group in 1..=4 {
        cluster.bootstrap(group).await;
        put_soon(&cluster.nodes[0], group, "key", "value").await;
        let group = group.to_string();
        let transfer = ["group", "transfer", &group, "--to", "2"];
        done(&[&cluster.nodes[0]], &transfer);
    }
    assert_eq!(cluster.nodes[1].stop(), Some(0));
    let log = cluster.nodes[1].log();
    let told = log.lines().find(|line| line.contains("handed over"));
    let told = told.unwrap_or_else(|| panic!("it hands nothing over:\n{log}"));
    assert!(
        told.contains("moved=4") && told.contains("kept=0"),
        "{told}"
    );
    for group in 1..=4 {
        put_soon(&cluster.nodes[0], group, "key", "again").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_verb_about_one_node_finds_it_among_several() {
    let cluster = Cluster::start(3);
    cluster.bootstrap(1).await;
    let [a, b, c] = [0, 1, 2].map(|at| &cluster.nodes[at]);
    put_soon(a, 1, "key", "value").await;
    let text = refused(&[a, b, c], &["group", "leave", "1"]);
    assert!(text.contains("--node ID"), "{text}");
    for _ in 0..2 {
        // Again is the same: nobody else leaves.
        done(&[a, b, c], &["group", "leave", "1", "--node", "2"]);
    }
    let text = refused(&[a, b, c], &["group", "leave", "1", "--node", "9"]);
    assert!(text.contains("node 9 does not answer"), "{text}");
    bootstrap(&[c], "2");
    let text = refused(&[c], &["group", "leave", "2"]);
    assert!(text.contains("--delete-group"), "the only copy: {text}");
    done(&[c], &["group", "leave", "2", "--delete-group"]);
    for (node, count) in [(a, 1), (b, 0), (c, 1)] {
        let status = done(&[node], &["node", "status", "--json"]);
        assert_eq!(status.matches("\"groupId\":1").count(), count, "{status}");
    }
}

/// Copies that nobody takes hold no more than their places: keys are read, and the next copy is told to wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exports_that_stall_leave_room_for_reads() {
    const GROUPS: u32 = 8; // with two places each they take all
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let large = "x".repeat(1 << 20);
    let mut admin = AdminClient::new(node.channel().await);
    let mut stalled = Vec::new();
    for group_id in 1..=GROUPS {
        cluster.bootstrap(group_id).await;
        for key in 0..8 {
            put_soon(node, group_id, &key.to_string(), &large).await;
        }
        for _ in 0..2 {
            let export = admin.export(ExportRequest { group_id }).await;
            stalled.push(export.unwrap());
        }
        let refused = admin.export(ExportRequest { group_id }).await;
        assert_eq!(refused.unwrap_err().code(), Code::ResourceExhausted);
    }
    let group_id = GROUPS + 1;
    cluster.bootstrap(group_id).await;
    put_soon(node, group_id, "key", "value").await;
    let refused = admin.export(ExportRequest { group_id }).await;
    assert_eq!(refused.unwrap_err().code(), Code::ResourceExhausted);
    assert_eq!(all(node.channel().await, 1).await.unwrap().len(), 8);
    drop(stalled);
    wait::until("an export starts", async || {
        admin.export(ExportRequest { group_id: 1 }).await
    })
    .await;
}

/// Imports that send nothing more hold no more than their places.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn imports_that_stall_leave_room_for_reads() {
    let cluster = Cluster::start(1);
    cluster.bootstrap(1).await;
    let node = &cluster.nodes[0];
    put_soon(node, 1, "key", "value").await;
    let channel = node.channel().await;
    let import = |group_id: u32| {
        let group = GroupConfig {
            group_id,
            members: cluster.members(),
        };
        let parts = [
            import_request::Part::Group(group),
            import_request::Part::Data(vec![0; 1000]),
        ];
        let parts = parts.map(|part| ImportRequest {
            part: Some(part),
            options: None,
        });
        let parts = tokio_stream::iter(parts).chain(tokio_stream::pending());
        let mut admin = AdminClient::new(channel.clone());
        tokio::spawn(async move { admin.import(parts).await })
    };
    let mut stalled = JoinSet::new();
    for group_id in 2..100 {
        stalled.spawn(import(group_id));
    }
    let refused = stalled.join_next().await.unwrap().unwrap().unwrap();
    assert_eq!(refused.unwrap_err().code(), Code::ResourceExhausted);
    assert_eq!(all(channel, 1).await.unwrap().len(), 1);
}

/// Whether a group has other members must be known before its data is deleted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_does_not_tell_its_members_is_not_told_to_leave() {
    let cluster = Cluster::start(1);
    cluster.bootstrap(1).await;
    let node = &cluster.nodes[0];
    node.freeze();
    let endpoint = format!("127.0.0.1:{}", node.api_port);
    let (is_done, text) = multiraft_within("1s", &endpoint, &["group", "leave", "1"]);
    assert!(!is_done && text.contains("status at"), "{text}");
}
