//! The engine's side of the contract of `StateMachine`: what a machine gets, and what happens if it fails, panics or hangs.
#![expect(clippy::disallowed_methods, reason = "a slow machine sleeps")]

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use multiraft::error::{
    BootstrapError, ChangeMembershipError, NodeFailure, ProposeError, ReadError, Refusal,
};
use multiraft::machine::{EntryKind, GroupId, Index};
use multiraft::{Event, GroupError, InMemory, Node, NodeId, StartError, State};
use multiraft_engine::raft::conf_change::{Change, ConfChange, Transition};

use crate::support::{
    Call, Counts, Rows, Site, lead, next_event, patiently, read, until, until_ok, write,
};

#[tokio::test(flavor = "multi_thread")]
async fn the_lowest_and_the_highest_group_send_and_store_snapshots() {
    let (site, groups) = (Site::new(), [0, u32::MAX]);
    let nodes = site.start(1, &groups, |_| Counts::new()).await;
    for group in groups {
        write(&nodes[0], group).await;
    }
    let joiner = site.builder(2).start(Counts::new()).await.unwrap();
    for group in groups {
        patiently(joiner.join(group, site.members(2)))
            .await
            .unwrap();
        assert_eq!(read(&joiner, group).await, nodes[0].machine().count(group));
    }
    // The restarted node has lost its state, so it needs the files of its snapshots.
    let site = Site::new();
    let start = async || {
        let builder = site.builder(1).configure(|config| {
            (config.snapshot_entries, config.retain_entries) = (1, 0);
        });
        builder.start(InMemory::<()>::default()).await.unwrap()
    };
    let node = start().await;
    node.create(0, site.members(1)).await.unwrap();
    write(&node, 0).await;
    until(async || node.status(0).await.unwrap().first > Index(1)).await;
    node.shut_down().await.unwrap();
    write(&start().await, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_membership_change_arrives_as_a_no_op() {
    let site = Site::new();
    let nodes = site.start(1, &[1], |_| Counts::new()).await;
    let (index, count) = write(&nodes[0], 1).await;
    let only_voter = NodeId::new(1).unwrap();
    let change = ConfChange::new(Transition::Auto, vec![Change::Remove(only_voter)]);
    let refused = nodes[0].host().change_membership(GroupId(1), change).await;
    assert!(matches!(refused, Err(ChangeMembershipError::Refused)));

    assert_eq!(read(&nodes[0], 1).await, count);
    let entries = nodes[0].entries(1, index.next()).await.unwrap();
    assert_eq!(entries.last().unwrap().kind, EntryKind::Noop);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leftover_state_is_refused_by_create_and_replaced_by_join() {
    let (site, disks) = (Site::new(), [(); 3].map(|()| Rows::default()));
    let machine = |id: u32| Counts::open(&disks[id as usize - 1]);
    let mut nodes = site.start(3, &[1], machine).await;
    write(&nodes[2], 1).await;
    nodes[2].create(1, site.members(3)).await.unwrap(); // the log has the group, so its state is no leftover
    nodes.pop().unwrap().shut_down().await.unwrap();
    site.wipe(3);
    let (_, count) = write(&nodes[0], 1).await;

    let wiped = site.builder(3).start(machine(3)).await.unwrap();
    let refused = wiped.create_all([1, 2], site.members(3)).await;
    let Err(GroupError::NotCreated(groups)) = refused else {
        panic!("{refused:?}");
    };
    assert!(matches!(
        groups[..],
        [(GroupId(1), BootstrapError::HasState(_))]
    ));
    assert!(wiped.status(1).await.is_none() && wiped.status(2).await.is_some());

    patiently(wiped.join(1, site.members(3))).await.unwrap();
    assert_eq!(read(&wiped, 1).await, count);
}

/// Starts a node whose machine calls `fail` once `is_due` accepts a call after the first command.
async fn start_failing(
    site: &Site,
    disk: &Rows,
    is_due: fn(&Call) -> bool,
    fail: fn() -> io::Result<()>,
) -> Node<Counts> {
    let is_armed = Arc::new(AtomicBool::new(false));
    let machine = |_| {
        let is_armed = Arc::clone(&is_armed);
        Counts::open(disk).hooked(move |call| {
            if is_due(&call) && is_armed.swap(false, SeqCst) {
                return fail();
            }
            Ok(())
        })
    };
    let node = site.start(1, &[1], machine).await.remove(0);
    write(&node, 1).await;
    is_armed.store(true, SeqCst);
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn a_part_of_an_entry_is_not_flushed_after_an_error_or_a_panic() {
    let error: fn() -> io::Result<()> = || Err(io::Error::other("a passing fault"));
    for (fail, is_panic) in [(error, false), (|| panic!("a passing fault"), true)] {
        let (site, disk) = (Site::new(), Rows::default());
        let is_command =
            |call: &Call| matches!(call, Call::Entry(_, entry) if entry.payload == "y");
        let node = start_failing(&site, &disk, is_command, fail).await;
        let (mut events, count) = (node.events(), node.machine().count(1));
        assert!(node.propose(1, "y").await.is_err());

        let failure = patiently(node.failed()).await;
        assert_eq!(matches!(failure, NodeFailure::Panic { .. }), is_panic);
        assert!(
            failure.to_string().ends_with("a passing fault"),
            "{failure}"
        );
        let is_failure = |event| matches!(event, Event::Failed(_)).then_some(());
        next_event(&mut events, is_failure).await;
        let refusal = node.propose(1, "x").await.unwrap_err();
        assert!(matches!(refusal, ProposeError::Fenced(_)), "{refusal:?}");
        let text = format!("not accepted: this node has stopped serving: {failure}");
        assert_eq!(refusal.to_string(), text);
        let waited = node.wait_applied(1, Index(99)).await;
        assert!(matches!(waited, Err(ReadError::Fenced(_))), "{waited:?}");
        // The shutdown returns the machine's own error.
        assert_eq!(node.shut_down().await.is_ok(), is_panic);

        let node = site.builder(1).start(Counts::open(&disk)).await.unwrap();
        assert_eq!(read(&node, 1).await, count + 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_in_any_other_call_stops_the_node_too() {
    let calls: [fn(&Call) -> bool; 4] = [
        |call| matches!(call, Call::Applied),
        |call| matches!(call, Call::Flush),
        |call| matches!(call, Call::Write(_)),
        |call| matches!(call, Call::OnTime),
    ];
    for is_due in calls {
        let site = Site::new();
        let node = start_failing(&site, &Rows::default(), is_due, || panic!("{}", 7)).await;
        drop(node.create(2, site.members(1)).await);
        // A replica ignores the request while it applies a change of its membership, such as the record of its incarnation.
        let requests = async {
            loop {
                node.host().make_snapshot(GroupId(1));
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let failure = tokio::select! {
            failure = patiently(node.failed()) => failure,
            never = requests => never,
        };
        assert!(matches!(&failure, NodeFailure::Panic { message, .. } if message == "7"));
        node.shut_down().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_in_the_last_flush_reaches_the_caller_and_frees_the_directory() {
    let site = Site::new();
    let machine = Counts::new().hooked(|call| match call {
        Call::Flush => panic!("no space"),
        _ => Ok(()),
    });
    let node = site.builder(1).start(machine).await.unwrap();
    let handle = node.clone();
    let stopped = tokio::spawn(async move { handle.shut_down().await }).await;
    assert!(stopped.unwrap_err().is_panic());
    site.builder(1).start(Counts::new()).await.unwrap();
    node.shut_down().await.unwrap(); // another flush would panic again
}

/// Ends a hang when the test ends, so that the node can stop.
struct Hang(Arc<AtomicBool>);

impl Drop for Hang {
    fn drop(&mut self) {
        self.0.store(false, SeqCst);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_apply_hangs_transfers_all_its_groups() {
    let (site, groups, hangs) = (Site::new(), [1, 2, 3], Arc::new(AtomicBool::new(false)));
    let machine = |id| {
        let hangs = Arc::clone(&hangs);
        Counts::new().hooked(move |call| {
            while id == 1 && matches!(call, Call::Entry(1, _)) && hangs.load(SeqCst) {
                std::thread::sleep(Duration::from_millis(10));
            }
            Ok(())
        })
    };
    let nodes = site.start(3, &groups, machine).await;
    for group in groups {
        lead(&nodes[0], group, 1).await;
    }
    hangs.store(true, SeqCst);
    let hang = Hang(Arc::clone(&hangs));
    write(&nodes[1], 1).await;
    for group in groups {
        until(async || matches!(nodes[1].status(group).await.unwrap().leader, Some(2 | 3))).await;
        write(&nodes[1], group).await;
    }
    drop(hang);
    assert_eq!(read(&nodes[0], 1).await, read(&nodes[1], 1).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hand_over_reports_the_leaderships_of_a_shard_that_does_not_respond() {
    let site = Site::new();
    let [hangs, has_hung] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
    let machine = |_| {
        let (hangs, has_hung) = (Arc::clone(&hangs), Arc::clone(&has_hung));
        Counts::new().inline().hooked(move |call| {
            while matches!(call, Call::Entry(..)) && hangs.load(SeqCst) {
                has_hung.store(true, SeqCst);
                std::thread::sleep(Duration::from_millis(10));
            }
            Ok(())
        })
    };
    let nodes = site.start(1, &[1], machine).await;
    write(&nodes[0], 1).await;
    hangs.store(true, SeqCst);
    let _hang = Hang(Arc::clone(&hangs));
    let node = nodes[0].clone();
    tokio::spawn(async move { node.propose(1, "x").await });
    until(async || has_hung.load(SeqCst)).await;

    let handed_over = nodes[0].host().hand_over_all(Duration::ZERO).await;
    assert_eq!(Vec::from_iter(handed_over.kept.keys()), [&GroupId(1)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_snapshot_halts_the_replica_until_a_later_attempt_succeeds() {
    let site = Site::new();
    let nodes = site.start(2, &[1], |_| Counts::new()).await;
    write(&nodes[0], 1).await;
    let (attempts, accepts) = (
        Arc::new(AtomicU64::new(0)),
        Arc::new(AtomicBool::new(false)),
    );
    let (counter, is_upgraded) = (Arc::clone(&attempts), Arc::clone(&accepts));
    let machine = Counts::new().hooked(move |call| {
        if matches!(call, Call::Restore(_)) && !is_upgraded.load(SeqCst) {
            counter.fetch_add(1, SeqCst);
            return Err(io::Error::other("an unknown version"));
        }
        Ok(())
    });
    let joiner = site.builder(3).start(machine).await.unwrap();
    let (mut events, begin) = (joiner.events(), std::time::Instant::now());
    let (handle, members) = (joiner.clone(), site.members(3));
    let joining = tokio::spawn(async move { handle.join(1, members).await });

    let halted = |event| match event {
        Event::Halted { error, .. } => Some(error.to_string()),
        _ => None,
    };
    let reason = next_event(&mut events, halted).await;
    assert!(reason.ends_with("an unknown version"), "{reason}");
    assert!(joiner.status(1).await.unwrap().failure.is_some());
    // A round has three attempts, and then a pause of at least 8 s. Ongoing writes must not shorten it.
    while attempts.load(SeqCst) < 4 {
        write(&nodes[0], 1).await;
        for node in &nodes {
            node.host().make_snapshot(GroupId(1));
        }
        assert!(
            begin.elapsed() < Duration::from_secs(120),
            "no further round"
        );
    }
    assert!(begin.elapsed() > Duration::from_secs(4), "no pause");

    accepts.store(true, SeqCst);
    patiently(joining).await.unwrap().unwrap();
    assert_eq!(read(&joiner, 1).await, read(&nodes[0], 1).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_a_start_cannot_load_is_reported_and_kept() {
    #[derive(Default)]
    struct Older;

    impl State for Older {
        type Output = ();

        fn apply(&mut self, _: &[u8]) {}

        fn save(&self) -> Vec<u8> {
            Vec::new()
        }

        fn load(_: &[u8]) -> Option<Self> {
            None
        }
    }

    struct Halts(AtomicU64);

    impl multiraft::engine::events::EventSink for Halts {
        fn on_events(&self, events: Vec<multiraft::engine::events::GroupEvent>) {
            for event in events {
                let is_halt = matches!(event, multiraft::engine::events::GroupEvent::Halted { .. });
                self.0.fetch_add(is_halt.into(), SeqCst);
            }
        }
    }

    let site = Site::new();
    let builder = || {
        let builder = site.builder(1);
        builder.configure(|config| (config.snapshot_entries, config.retain_entries) = (1, 0))
    };
    let node = builder().start(InMemory::<()>::default()).await.unwrap();
    node.create(1, site.members(1)).await.unwrap();
    write(&node, 1).await;
    until(async || node.status(1).await.unwrap().first > Index(1)).await;
    node.shut_down().await.unwrap();

    let halts = Arc::new(Halts(AtomicU64::new(0)));
    let starting = builder().events(halts.clone());
    let node = starting.start(InMemory::<Older>::default()).await.unwrap();
    until(async || halts.0.load(SeqCst) > 0).await;
    assert!(node.status(1).await.unwrap().failure.is_some());
    node.shut_down().await.unwrap();

    let node = builder().start(InMemory::<()>::default()).await.unwrap();
    write(&node, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_ends_an_endless_save_and_an_endless_restore() {
    for is_save in [true, false] {
        let (site, has_begun) = (Site::new(), Arc::new(AtomicBool::new(false)));
        let endless = |id| {
            let has_begun = Arc::clone(&has_begun);
            Counts::new().hooked(move |mut call| {
                loop {
                    match &mut call {
                        Call::Write(out) if is_save => out.write_all(&[7])?,
                        Call::Restore(from) if id == 2 => drop(from.read(&mut [0])?),
                        _ => return Ok(()),
                    }
                    has_begun.store(true, SeqCst);
                    std::thread::sleep(Duration::from_millis(5));
                }
            })
        };
        let leader = site.start(1, &[1], endless).await.remove(0);
        let (_, count) = write(&leader, 1).await;
        let joiner = site.builder(2).start(endless(2)).await.unwrap();
        let (handle, members) = (joiner.clone(), site.members(2));
        tokio::spawn(async move { handle.join(1, members).await });
        until(async || has_begun.load(SeqCst)).await;

        let (id, stopping) = if is_save {
            (1, leader.clone())
        } else {
            (2, joiner.clone())
        };
        patiently(stopping.shut_down()).await.unwrap();
        let restarted = site.builder(id).start(Counts::new()).await.unwrap();
        assert_eq!(read(&restarted, 1).await, count);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_setting_and_no_member_is_dropped() {
    let site = Site::new();
    let limited = site
        .builder(1)
        .configure(|config| config.limits.proposal_bytes = 100);
    let builder = limited.configure(|config| config.snapshot_entries = 100);
    let node = builder.start(Counts::new()).await.unwrap();
    node.create(1, site.members(1)).await.unwrap();
    let refused = node.propose(1, vec![1; 101]).await;
    assert!(matches!(
        refused,
        Err(ProposeError::Refused(Refusal::TooLarge))
    ));

    let invalid = site
        .builder(2)
        .configure_log(|options| options.max_spares = 65);
    let builder = invalid.configure_log(|options| options.cache_bytes = 1);
    let refused = builder.start(Counts::new()).await;
    assert!(matches!(refused, Err(StartError::Log(_))), "{refused:?}");

    let members = || [(1, 1), (2, 2), (2, 3)].map(|(id, port)| (id, site.address(port)));
    for refused in [
        node.create(2, members()).await,
        node.join(2, members()).await,
    ] {
        let is_named = matches!(refused, Err(GroupError::Member(StartError::RepeatedId(2))));
        assert!(is_named, "{refused:?}");
    }
    until_ok(async || node.propose(1, "x").await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_leader_yields_to_a_follower_that_no_longer_needs_its_snapshot() {
    let (site, disks) = (Site::new(), [(); 2].map(|()| Rows::default()));
    let is_requested = Arc::new(AtomicBool::new(false));
    let start = async |id: u32| {
        let is_requested = Arc::clone(&is_requested);
        let machine = Counts::open(&disks[id as usize - 1]).hooked(move |call| match call {
            Call::Write(_) if id == 1 => {
                is_requested.store(true, SeqCst);
                Err(io::Error::other("no snapshot"))
            }
            _ => Ok(()),
        });
        let builder = site.builder(id).configure(|config| {
            (config.snapshot_entries, config.retain_entries) = (1, 0);
        });
        let node = builder.start(machine).await.unwrap();
        node.create(1, site.members(2)).await.unwrap();
        node
    };
    let (leader, follower) = (start(1).await, start(2).await);
    lead(&leader, 1, 1).await;
    for node in [&leader, &follower] {
        let is_compacted = async || {
            write(node, 1).await;
            node.status(1).await.unwrap().first > Index(1)
        };
        until(is_compacted).await;
    }
    follower
        .host()
        .report_damage(GroupId(1), "a false alarm".into());
    until(async || is_requested.load(SeqCst)).await;
    leader
        .host()
        .report_damage(GroupId(1), "real damage".into());
    // The restart is quick, so the leader stays in its term, with the follower's request.
    drop(follower);
    let follower = start(2).await;
    write(&follower, 1).await;
    assert_eq!(read(&leader, 1).await, read(&follower, 1).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_node_disconnects_so_that_no_peer_waits_for_it() {
    let site = Site::new();
    let machine = |id| {
        Counts::new().hooked(move |call| match call {
            Call::Entry(_, entry) if id == 1 && entry.payload == "y" => panic!("a fault"),
            _ => Ok(()),
        })
    };
    let nodes = site.start(3, &[1], machine).await;
    lead(&nodes[1], 1, 1).await;
    let mut events = nodes[1].events();
    until_ok(async || nodes[1].propose(1, "y").await).await;
    let is_lost = |event| matches!(event, Event::Disconnected { node: 1, .. }).then_some(());
    next_event(&mut events, is_lost).await;
    write(&nodes[1], 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_free_space_refuses_commands() {
    let site = Site::new();
    let node = site.start(1, &[1], |_| Counts::new()).await.remove(0);
    let (_, count) = write(&node, 1).await;
    node.shut_down().await.unwrap();
    let builder = site
        .builder(1)
        .configure_log(|options| options.min_free_bytes = u64::MAX);
    let node = builder.start(Counts::new()).await.unwrap();
    let refused = node.propose(1, "x").await;
    assert!(
        matches!(refused, Err(ProposeError::DiskFull)),
        "{refused:?}"
    );
    assert_eq!(read(&node, 1).await, count);
}
