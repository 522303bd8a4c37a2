//! What watchers are told.

use std::pin::pin;
use std::task::{Context, Wake};

use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::{RequestOp, TxnRequest};

use super::*;

const ALL: usize = usize::MAX;

/// Revision and key of each change, and what to ask for next.
fn told(changes: &Changes) -> (Vec<(i64, Bytes)>, i64) {
    let changes_told = changes.changes.iter();
    let pair = |change: &Arc<crate::Change>| (change.kv.mod_revision, change.kv.key.clone());
    (changes_told.map(pair).collect(), changes.next)
}

/// Asks until all is told; whatever the answers are cut into, they follow each other.
fn all_from(machine: &KvMachine, from: i64, max_bytes: usize) -> Vec<(i64, Bytes)> {
    let (mut next, mut all) = (from, Vec::new());
    while next <= machine.revision(GROUP).unwrap() {
        let (changes, after) = told(&machine.changes(GROUP, next, max_bytes).unwrap().unwrap());
        assert!(after > next, "{next} is asked for again");
        let mut revisions = changes.iter().map(|change| change.0);
        assert!(revisions.all(|revision| (next..after).contains(&revision)));
        all.extend(changes);
        next = after;
    }
    all
}

/// Sets two keys at one revision.
fn set_both(bench: &mut Bench, value: &'static str) {
    let op = |key| RequestOp {
        request: Some(Op::RequestPut(put(key, value))),
    };
    let request = TxnRequest {
        success: vec![op("a"), op("b")],
        ..TxnRequest::default()
    };
    bench.txn(request).unwrap();
}

#[test]
fn changes_are_told_in_their_order_from_memory_from_the_store_and_across_both() {
    let mut bench = Bench::new();
    set_both(&mut bench, "1"); // 2
    bench.set("c", "1"); // 3
    bench.delete(delete("a", "c")).unwrap(); // 4
    let pair = |revision: i64, key: &'static str| (revision, Bytes::from(key));
    let mut want = vec![
        pair(2, "a"),
        pair(2, "b"),
        pair(3, "c"),
        pair(4, "a"),
        pair(4, "b"),
    ];
    let all = bench.machine.changes_now(GROUP, 2).unwrap().unwrap();
    assert_eq!(told(&all), (want.clone(), 5));
    assert!(all.changes[4].is_deletion());
    assert_eq!(all, bench.machine.changes(GROUP, 2, ALL).unwrap().unwrap());
    assert_eq!(all_from(&bench.machine, 0, ALL), want);
    let (later, next) = told(&bench.machine.changes_now(GROUP, 3).unwrap().unwrap());
    assert_eq!((&later[..], next), (&want[2..], 5));
    for from in [5, 9] {
        let nothing = bench.machine.changes(GROUP, from, ALL).unwrap().unwrap();
        assert_eq!(told(&nothing), (vec![], from), "it is to come");
    }

    bench.machine.flush().unwrap();
    let mut bench = bench.reopen();
    assert_eq!(bench.machine.revision(GROUP).unwrap(), 4);
    assert_eq!(
        bench.machine.changes_now(GROUP, 2),
        None,
        "the disk has them"
    );
    let stored = bench.machine.changes(GROUP, 2, ALL).unwrap().unwrap();
    assert_eq!(stored, all);

    set_both(&mut bench, "2"); // 5
    bench.set("c", "2"); // 6
    want.extend([pair(5, "a"), pair(5, "b"), pair(6, "c")]);
    for max_bytes in [0, 1, 300, ALL] {
        assert_eq!(all_from(&bench.machine, 1, max_bytes), want);
        assert_eq!(all_from(&bench.machine, 4, max_bytes), want[3..]);
    }
    let (first, next) = told(&bench.machine.changes(GROUP, 2, 0).unwrap().unwrap());
    assert_eq!((&first[..], next), (&want[..2], 3), "all of a revision");
}

#[test]
fn history_that_is_compacted_is_told_as_such() {
    let mut bench = Bench::new();
    for value in ["1", "2", "3"] {
        bench.set("k", value);
    }
    bench.delete(delete("k", "")).unwrap(); // 5
    bench.set("l", "1"); // 6
    bench.compact(5).unwrap();
    for _ in 0..2 {
        for from in [0, 4] {
            let refused = bench.machine.changes(GROUP, from, ALL).unwrap();
            assert_eq!(refused, Err(CompactedAt(5)));
        }
        // Its own revision is still told, also a deletion.
        let (changes, next) = told(&bench.machine.changes(GROUP, 5, ALL).unwrap().unwrap());
        assert_eq!((changes, next), (vec![(5, "k".into()), (6, "l".into())], 7));
        settle(&bench.machine);
        bench = bench.reopen();
    }
}

#[test]
fn the_key_before_a_change_is_found_while_its_history_lasts() {
    let mut bench = Bench::new();
    bench.set("k", "1"); // 2
    bench.set("k", "2"); // 3
    bench.delete(delete("k", "")).unwrap(); // 4
    bench.set("k", "3"); // 5
    bench.set("k", "4"); // 6
    let changes = bench
        .machine
        .changes(GROUP, 2, ALL)
        .unwrap()
        .unwrap()
        .changes;
    let before = |bench: &Bench| -> Vec<Option<Bytes>> {
        let before = changes
            .iter()
            .map(|change| bench.machine.previous_state(GROUP, change));
        let value = |before: Arc<crate::Change>| before.kv.value.clone();
        before.map(|before| before.unwrap().map(value)).collect()
    };
    let some = |value: &'static str| Some(Bytes::from(value));
    let want = [None, some("1"), some("2"), None, some("3")];
    assert_eq!(before(&bench), want);
    bench.machine.flush().unwrap();
    bench = bench.reopen();
    assert_eq!(before(&bench), want);
    bench.compact(3).unwrap();
    let want = [None, None, some("2"), None, some("3")];
    assert_eq!(before(&bench), want);
    settle(&bench.machine);
    assert_eq!(before(&bench), want);
}

#[test]
fn a_watcher_under_way_is_told_what_was_compacted_meanwhile() {
    let mut bench = Bench::new();
    for value in ["1", "2", "3"] {
        bench.set("k", value);
    }
    let machine = Arc::clone(&bench.machine);
    let all = machine.changes(GROUP, 3, ALL).unwrap().unwrap();
    bench.compact(4).unwrap();
    let gone = Err(CompactedAt(4));
    assert_eq!(machine.changes_now(GROUP, 3), Some(gone.clone()), "is new");
    assert_eq!(machine.changes(GROUP, 3, ALL).unwrap(), gone);
    assert_eq!(
        machine.changes_for_existing_watcher_now(GROUP, 3),
        Some(Ok(all.clone()))
    );
    assert_eq!(
        machine.changes_for_existing_watcher(GROUP, 3, ALL).unwrap(),
        Ok(all.clone())
    );
    // The key before it is forgotten, as in etcd, though it is still in memory.
    assert_eq!(
        machine.previous_state_now(GROUP, &all.changes[0]),
        Some(None)
    );
    assert_eq!(
        machine.previous_state(GROUP, &all.changes[0]).unwrap(),
        None
    );
    settle(&machine);
    let forget = |group: &mut Group| group.recent.trim(0);
    machine.inner.with_loaded_group(GROUP, forget).unwrap();
    assert_eq!(
        machine.changes_for_existing_watcher_now(GROUP, 3),
        Some(gone.clone())
    );
    assert_eq!(
        machine.changes_for_existing_watcher(GROUP, 3, ALL).unwrap(),
        gone
    );
    let newest = machine
        .changes_for_existing_watcher(GROUP, 4, ALL)
        .unwrap()
        .unwrap();
    assert_eq!(told(&newest), (vec![(4, "k".into())], 5));
}

/// The store would be read for each event, while many groups share the memory for the newest changes.
#[test]
fn the_key_before_a_change_is_in_memory_beside_it() {
    let mut bench = Bench::new();
    bench.set("k", "1"); // 2
    bench.set("k", "2"); // 3
    bench.machine.flush().unwrap();
    let forget = |group: &mut Group| group.recent.trim(0);
    bench
        .machine
        .inner
        .with_loaded_group(GROUP, forget)
        .unwrap();
    assert_eq!(bench.machine.changes_now(GROUP, 3), None);
    let machine = Arc::clone(&bench.machine);
    let slot = machine.inner.find_or_create_slot(GROUP);
    let _pause = slot.checkpoint_lock.lock();
    bench.set("k", "3"); // 4
    bench.delete(delete("k", "")).unwrap(); // 5
    bench.set("k", "4"); // 6
    let changes = machine.changes_now(GROUP, 4).unwrap().unwrap().changes;
    let before = changes.iter().map(|change| {
        let before = machine.previous_state_now(GROUP, change).unwrap();
        before.map(|before| before.kv.value.clone())
    });
    let want = [Some("2".into()), Some("3".into()), None];
    assert_eq!(before.collect::<Vec<Option<Bytes>>>(), want);
}

#[test]
fn a_key_that_comes_into_being_had_nothing_before() {
    let mut bench = Bench::new();
    bench.set("k", "1"); // 2
    let ops = [
        Op::RequestDeleteRange(delete("\0", "\0")),
        Op::RequestPut(put("k", "2")),
    ];
    let op = |request| RequestOp {
        request: Some(request),
    };
    let request = TxnRequest {
        success: ops.map(op).into(),
        ..TxnRequest::default()
    };
    bench.txn(request).unwrap(); // 3
    let machine = &bench.machine;
    let changes = machine.changes(GROUP, 3, ALL).unwrap().unwrap().changes;
    let value = |before: Option<Arc<crate::Change>>| before.map(|b| b.kv.value.clone());
    for (change, want) in changes.iter().zip([Some(Bytes::from("1")), None]) {
        let before = machine.previous_state(GROUP, change).unwrap();
        let before_now = machine.previous_state_now(GROUP, change).unwrap();
        assert_eq!([value(before), value(before_now)], [want.clone(), want]);
    }
}

#[test]
fn news_come_with_each_change_and_end_with_the_group() {
    let mut bench = Bench::new();
    let mut news = bench.machine.subscribe_to_revisions(GROUP);
    bench.set("k", "1");
    assert!(news.has_changed().unwrap());
    assert_eq!(*news.borrow_and_update(), 2);
    let noop = bench.entry(EntryKind::Noop, Bytes::new());
    bench.machine.apply(&[noop]).unwrap();
    assert!(!news.has_changed().unwrap());
    let state = restore::state_of(&bench.machine, GROUP);
    let source = crate::snapshot::tests::Source::new(&state);
    restore::restore(&bench.machine, GROUP, Index(2), source).unwrap();
    assert!(news.has_changed().unwrap());
    bench.machine.remove_group(GROUP).unwrap();
    assert!(news.has_changed().is_err());
}

/// Looks at the group when news of it come.
struct Listener {
    slot: Arc<Slot>,
    /// Whether somebody could read it then, and change it.
    found: Mutex<Option<(bool, bool)>>,
}

impl Wake for Listener {
    fn wake(self: Arc<Self>) {
        let can_read = self.slot.memory.try_read().is_some();
        let can_write = self.slot.memory.try_write().is_some();
        *self.found.lock() = Some((can_read, can_write));
    }
}

/// Else news of an older revision could follow those of a newer one, which nobody is told of then.
#[test]
fn news_come_before_the_group_changes_again() {
    let mut bench = Bench::new();
    bench.set("k", "1");
    let listener = Arc::new(Listener {
        slot: bench.machine.inner.find_or_create_slot(GROUP),
        found: Mutex::default(),
    });
    let mut news = bench.machine.subscribe_to_revisions(GROUP);
    let mut changed = pin!(news.changed());
    let waker = Arc::clone(&listener).into();
    assert!(
        changed
            .as_mut()
            .poll(&mut Context::from_waker(&waker))
            .is_pending()
    );
    bench.set("k", "2");
    assert_eq!(*listener.found.lock(), Some((true, false)));
}

#[test]
fn watchers_that_are_behind_share_the_rows_of_a_scan() {
    let mut bench = Bench::new();
    for _ in 0..40 {
        set_both(&mut bench, "1");
    }
    bench.machine.flush().unwrap();
    let bench = restarted(bench);
    let read = |from| bench.machine.changes(GROUP, from, ALL).unwrap().unwrap();
    // The keeper drops old scans at any time.
    until("a shared scan", || {
        let (first, second) = (read(2).changes, read(20).changes);
        assert_eq!((first.len(), &first[36..]), (80, &second[..]));
        let mut pairs = first[36..].iter().zip(&second);
        pairs.all(|(one, other)| one.row().as_ptr() == other.row().as_ptr())
    });
}
