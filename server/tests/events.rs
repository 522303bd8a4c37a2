//! The fourteen kinds of events, each from its natural cause, on five nodes: fields and order as it really was.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use multiraft_proto::node::event::Event as Kind;

use crate::support::cli::{add, bootstrap, done, make_leader};
use crate::support::load::put_soon;
use crate::support::watching::Watcher;
use crate::support::{Cluster, Process, group_status, wait};

const GROUP: u32 = 1;
/// Entries after which the log is compacted, and that are kept then.
const THRESHOLD: u64 = 50;
const RETAINED: u64 = 10;
const VALUE_BYTES: usize = 512 << 10;
/// Of what a joining node has to be sent, over a link on which that takes seconds.
const STATE_VALUES: usize = 16;
const LINK_BYTES_PER_SECOND: u64 = 3_000_000;

/// Puts a large value until it is acknowledged.
async fn write(node: &Process, key: &str) {
    put_soon(node, GROUP, key, &"v".repeat(VALUE_BYTES)).await;
}

fn name(kind: &Kind) -> String {
    let text = format!("{kind:?}");
    text.split('(').next().unwrap().to_owned()
}

fn created(kind: &Kind) -> Option<u64> {
    match kind {
        Kind::SnapshotCreated(e) => Some(e.index),
        _ => None,
    }
}

fn snapshot_compacted(kind: &Kind) -> Option<u64> {
    match kind {
        Kind::SnapshotCompacted(e) => Some(e.index),
        _ => None,
    }
}

fn log_compacted(kind: &Kind) -> Option<u64> {
    match kind {
        Kind::LogCompacted(e) => Some(e.index),
        _ => None,
    }
}

fn logdb_compacted(kind: &Kind) -> Option<u64> {
    match kind {
        Kind::LogdbCompacted(e) => Some(e.index),
        _ => None,
    }
}

/// What happens to snapshots that are sent to a node.
fn sending(to: u64) -> impl Fn(&Kind) -> Option<(&'static str, u64)> {
    move |kind| match kind {
        Kind::SendSnapshotStarted(e) if e.to == to => Some(("started", e.index)),
        Kind::SendSnapshotCompleted(e) if e.to == to => Some(("completed", e.index)),
        Kind::SendSnapshotAborted(e) if e.to == to => Some(("aborted", e.index)),
        _ => None,
    }
}

/// Who leads by which term, as told.
fn led(kind: &Kind) -> Option<(u64, u64)> {
    match kind {
        Kind::LeaderUpdated(e) if e.leader != 0 => Some((e.term, e.leader)),
        _ => None,
    }
}

fn changed(kind: &Kind) -> Option<u64> {
    match kind {
        Kind::MembershipChanged(e) => Some(e.node_id),
        _ => None,
    }
}

fn ready(kind: &Kind) -> Option<u64> {
    match kind {
        Kind::MemberReady(e) => Some(e.node_id),
        _ => None,
    }
}

fn connection(kind: &Kind) -> Option<(bool, String, bool)> {
    let (is_up, info) = match kind {
        Kind::ConnectionEstablished(e) => (true, e.info.clone()?),
        Kind::ConnectionFailed(e) => (false, e.info.clone()?),
        _ => return None,
    };
    Some((is_up, info.address, info.snapshot))
}

fn is_rising(indexes: &[u64]) -> bool {
    indexes.windows(2).all(|two| two[0] < two[1])
}

#[expect(clippy::too_many_lines, reason = "one story, told in its order")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_fourteen_kinds_tell_what_really_happened() {
    let mut cluster = Cluster::new(5);
    let proxy = cluster.nodes[3]
        .advertise_proxy(Some(LINK_BYTES_PER_SECOND))
        .await;
    for node in &mut cluster.nodes {
        node.arguments.extend([
            format!("--snapshot-entry-threshold={THRESHOLD}"),
            format!("--compaction-retain-entries={RETAINED}"),
        ]);
        node.start();
    }
    let mut watchers = Vec::new();
    for node in &cluster.nodes {
        watchers.push(Watcher::start(node).await);
    }
    let [first, second, third] = [0, 1, 2].map(|at| &cluster.nodes[at]);

    // A group begins.
    bootstrap(&[first, second, third], "1");
    for (node, watcher) in [first, second, third].iter().zip(&watchers) {
        let own = watcher.first("MemberReady", ready).await;
        assert_eq!(own, u64::from(node.id));
        watcher.first("a leader", led).await;
        let members: BTreeSet<u64> = watcher.all(changed).into_iter().collect();
        assert_eq!(members, [1, 2, 3].into());
    }
    let up = watchers[0].first("a connection", connection).await;
    assert!(up.0, "the first thing that is told of a connection");

    // The log goes, and its space is given back. No snapshot is written for that.
    let small = "v".repeat(VALUE_BYTES / 16);
    for at in 0..220 {
        if at < STATE_VALUES {
            write(first, &format!("key-{at:02}")).await;
        } else {
            put_soon(first, GROUP, "small", &small).await;
        }
    }
    for watcher in &watchers[..3] {
        watcher.first("LogDBCompacted", logdb_compacted).await;
        assert_eq!(watcher.all(created), [0; 0]);
        let cut = watcher.all(log_compacted);
        assert!(is_rising(&cut) && cut.len() >= 3, "{cut:?}");
        // Space comes back after the log has let go of it, and never more than that.
        let mut let_go = 0;
        let mut reclaimed = Vec::new();
        watcher.all(|kind| {
            let_go = log_compacted(kind).unwrap_or(let_go);
            reclaimed.extend(logdb_compacted(kind).map(|index| (index, let_go)));
            None::<()>
        });
        assert!(
            reclaimed.iter().all(|(index, let_go)| index <= let_go),
            "{reclaimed:?}"
        );
        assert!(reclaimed.iter().is_sorted(), "{reclaimed:?}");
    }

    // Snapshots that somebody asks for: the next one takes the place of the last.
    let mut made = Vec::new();
    for _ in 0..2 {
        done(&[second], &["group", "snapshot", "1"]);
        let is_new = |kind: &Kind| created(kind).filter(|index| !made.contains(index));
        let new = watchers[1].first("a snapshot", is_new).await;
        made.push(new);
        write(first, "key-00").await;
    }
    assert!(is_rising(&made), "{made:?}");
    let older = watchers[1].first("the end of a snapshot", snapshot_compacted);
    assert_eq!(older.await, made[0]);

    // Without its history the state has the size that the link is made for.
    done(&[first], &["kv", "compact"]);

    // A transfer that fails, since the receiver dies, and one that does not.
    make_leader(first, 1);
    let joining = {
        let new = format!("127.0.0.1:{}", cluster.nodes[3].api_port);
        let asked = format!("127.0.0.1:{}", first.api_port);
        tokio::task::spawn_blocking(move || {
            let add = ["group", "add", "1", "--new", &new];
            crate::support::cli::multiraft_within("60s", &asked, &add)
        })
    };
    let (what, first_sent) = watchers[0].first("a transfer", sending(4)).await;
    assert_eq!(what, "started");
    cluster.nodes[3].kill();
    let aborted = |kind: &Kind| sending(4)(kind).filter(|(what, _)| *what == "aborted");
    assert_eq!(watchers[0].first("its end", aborted).await.1, first_sent);
    // The lower id of two dials: it is node 1's connection that failed.
    let link = format!("127.0.0.1:{}", proxy.port);
    for is_up in [true, false] {
        let is_it = |c: &(bool, String, bool)| *c == (is_up, link.clone(), false);
        let found = |kind: &Kind| connection(kind).filter(is_it);
        watchers[0].first("the connection to node 4", found).await;
    }
    joining.await.unwrap();
    cluster.nodes[3].launch();
    watchers[3] = Watcher::start(&cluster.nodes[3]).await;
    let [first, fourth] = [0, 3].map(|at| &cluster.nodes[at]);
    add(&[first], GROUP, fourth, "member");
    let completed = |kind: &Kind| sending(4)(kind).filter(|(what, _)| *what == "completed");
    watchers[0].first("a whole transfer", completed).await;
    let sent = watchers[0].all(sending(4));
    let pairs = sent
        .chunks(2)
        .map(|two| (two[0].0 == "started", two.get(1).map(|end| end.0)));
    let is_pair = |(is_start, end): (bool, Option<&str>)| is_start && end != Some("started");
    assert!(
        pairs.clone().all(is_pair) && sent.len().is_multiple_of(2),
        "{sent:?}"
    );
    assert_eq!(sent.last().unwrap().0, "completed", "{sent:?}");
    let last = sent.last().unwrap().1;
    let recovered = |kind: &Kind| matches!(kind, Kind::SnapshotRecovered(_)).then_some(());
    watchers[3].first("SnapshotRecovered", recovered).await;
    let taken_over = watchers[3].all(|kind| match kind {
        Kind::SnapshotReceived(e) => Some(("received", e.index, e.from)),
        Kind::SnapshotRecovered(e) => Some(("recovered", e.index, 0)),
        _ => None,
    });
    assert_eq!(taken_over, [("received", last, 1), ("recovered", last, 0)]);
    let carries = |kind: &Kind| connection(kind).filter(|(is_up, _, carries)| *is_up && *carries);
    let over = watchers[0]
        .first("a connection for snapshots", carries)
        .await;
    assert_eq!(over.1, link);

    // One comes and goes; what it had of the group is deleted.
    let fifth = &cluster.nodes[4];
    add(&[first], GROUP, fifth, "observer");
    write(fifth, "key-00").await;
    done(&[fifth], &["group", "snapshot", "1"]);
    let its_own = watchers[4].first("its own snapshot", created).await;
    done(&[fifth], &["group", "leave", "1"]);
    let gone = |kind: &Kind| snapshot_compacted(kind).filter(|index| *index == its_own);
    watchers[4].first("the end of its snapshot", gone).await;
    for watcher in &watchers[..4] {
        watcher
            .first("node 5", |kind| changed(kind).filter(|node| *node == 5))
            .await;
    }

    // The leader dies.
    cluster.nodes[0].kill();
    let survivors = &watchers[1..4];
    for watcher in survivors {
        let other = |kind: &Kind| led(kind).filter(|(_, leader)| *leader != 1);
        watcher.first("the next leader", other).await;
    }
    let status = agreed(&cluster.nodes[1]).await;
    for watcher in survivors {
        let now = |kind: &Kind| led(kind).filter(|led| *led == status);
        watcher.first("the leader of the status", now).await;
    }
    one_leader_a_term(&watchers);
    for watcher in &watchers {
        in_order(watcher);
    }
    let seen = watchers.iter().flat_map(|w| w.all(|kind| Some(name(kind))));
    let seen: BTreeSet<String> = seen.collect();
    assert_eq!(seen.len(), 14, "{seen:?}");

    // Who comes now is told what is so.
    let late = Watcher::start(&cluster.nodes[1]).await;
    late.first("the leader", |kind| led(kind).filter(|led| *led == status))
        .await;
    let members: BTreeSet<u64> = late.all(changed).into_iter().collect();
    assert_eq!(members, [1, 2, 3, 4].into());
    assert_eq!(late.all(ready), [2]);
}

/// Term and leader, as soon as there is one that lives.
async fn agreed(node: &Process) -> (u64, u64) {
    let status = wait::until("another node leads", async || {
        let status = group_status(node, GROUP).await.unwrap();
        wait::require(status.leader_id > 1, status)
    })
    .await;
    (status.term, u64::from(status.leader_id))
}

fn one_leader_a_term(watchers: &[Watcher]) {
    let mut leaders = BTreeMap::new();
    for (term, leader) in watchers.iter().flat_map(|watcher| watcher.all(led)) {
        let known = *leaders.entry(term).or_insert(leader);
        assert_eq!(known, leader, "two leaders in term {term}");
    }
}

/// The times of live events never go back; those of the present state come first, with times of their own.
fn in_order(watcher: &Watcher) {
    let events = watcher.events();
    let times = events
        .iter()
        .map(|event| SystemTime::try_from(event.timestamp.unwrap()).unwrap());
    let live: Vec<_> = times.skip_while(|time| *time < watcher.began).collect();
    assert!(!live.is_empty() && live.is_sorted(), "{events:?}");
}
