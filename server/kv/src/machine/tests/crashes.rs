//! What a crash may leave behind, and what is left of a removed group.

use super::*;

#[test]
fn a_replay_after_a_crash_gives_the_same_state() {
    let mut bench = Bench::new();
    for i in 0..40_usize {
        let key = ["a", "b", "c", "d"][i % 4];
        bench.request_entry(match i % 7 {
            6 => Request::DeleteRange(delete(key, "d")),
            _ => Request::Put(put(key, ["1", "2", "3"][i % 3])),
        });
    }
    let log = &bench.log;
    bench.machine.apply(&log[..17]).unwrap();
    bench.machine.flush().unwrap();
    bench.machine.apply(&log[17..30]).unwrap();
    let (_dir, reopened) = crashed(bench.dir.path());
    bench.machine.apply(&log[30..]).unwrap();

    let applied = reopened.applied(GROUP).unwrap();
    assert_eq!(applied, Index(17));
    for entry in &log[10..] {
        reopened.apply(std::slice::from_ref(entry)).unwrap(); // other batches, some twice
    }
    restore::assert_same((&bench.machine, GROUP), (&reopened, GROUP));
}

#[test]
fn what_is_flushed_survives_a_power_failure() {
    let mut bench = Bench::new();
    for _ in 0..3 {
        bench.set("k", "1");
        bench.set("l", "2");
        bench.machine.flush().unwrap();
        let (_dir, reopened) = crashed(bench.dir.path());
        restore::assert_same((&bench.machine, GROUP), (&reopened, GROUP));
    }
}

#[test]
fn a_checkpoint_that_is_cut_short_is_lost_whole() {
    let mut bench = Bench::new();
    bench.set("k", "1");
    bench.machine.flush().unwrap();
    let copy = tempfile::tempdir().unwrap();
    copy_dir(bench.dir.path(), copy.path());
    bench.set("k", "2");
    bench.machine.flush().unwrap();
    let newer = tempfile::tempdir().unwrap();
    copy_dir(bench.dir.path(), newer.path());
    // The new files are there, but the manifest in force is the old one.
    copy_dir(copy.path(), newer.path());
    let reopened = open(newer.path());
    assert_eq!(reopened.applied(GROUP).unwrap(), Index(1));
    let response = reopened.range(GROUP, &range("k", "")).unwrap();
    assert_eq!(response.kvs, [kv("k", "1", (2, 2, 1))]);
    reopened.apply(&bench.log).unwrap();
    reopened.flush().unwrap();
    restore::assert_same((&bench.machine, GROUP), (&reopened, GROUP));
}

#[test]
fn a_removed_group_starts_anew_and_leaves_others() {
    let mut bench = Bench::new();
    let (_, entry) = Bench::new().request_entry(Request::Put(put("k", "other")));
    bench.machine.apply(&[(OTHER, entry)]).unwrap();
    bench.set("k", "1");
    bench.set("k", "2");
    bench.machine.flush().unwrap();
    bench.machine.remove_group(GROUP).unwrap();
    bench.machine.remove_group(GROUP).unwrap(); // nothing left to remove
    assert_eq!(bench.machine.groups().unwrap(), [OTHER]);
    assert_eq!(bench.machine.applied(GROUP).unwrap(), Index::ZERO);
    bench.log.clear();
    assert_eq!(bench.set("k", "3"), 2);
    assert_eq!(bench.range(&range("k", "")).kvs, [kv("k", "3", (2, 2, 1))]);
    assert_eq!(
        bench.machine.range(OTHER, &range("k", "")).unwrap().count,
        1
    );
}

#[test]
fn of_a_group_that_was_removed_before_it_was_stored_nothing_comes_back() {
    let mut bench = Bench::new();
    for round in 0..20 {
        bench.set("k", "1");
        assert_eq!(bench.machine.groups().unwrap(), [GROUP]);
        if round % 2 == 0 {
            bench.machine.inner.scheduler.checkpoint_jobs.add(GROUP);
            std::thread::yield_now(); // a checkpoint may have begun
        }
        bench.machine.remove_group(GROUP).unwrap();
        bench.machine.range(GROUP, &all_at(0)).unwrap();
        bench.log.clear();
    }
    bench.machine.flush().unwrap();
    assert_eq!(bench.machine.groups().unwrap(), []);
    let bench = bench.reopen();
    assert_eq!(bench.machine.groups().unwrap(), []);
}

#[test]
fn a_removal_cut_short_is_finished_when_opened() {
    let mut bench = Bench::new();
    bench.set("k", "1");
    bench.machine.flush().unwrap();
    // The view keeps the files.
    let _view = bench.machine.snapshot_group(GROUP).unwrap();
    bench.machine.remove_group(GROUP).unwrap();
    let (dir, machine) = crashed(bench.dir.path());
    assert_eq!(
        std::fs::read_dir(dir.path().join("groups"))
            .unwrap()
            .count(),
        0
    );
    assert_eq!(machine.groups().unwrap(), []);
    assert_eq!(machine.range(GROUP, &range("k", "")).unwrap().count, 0);
}

#[test]
fn new_rules_are_stored_without_a_flush() {
    let mut bench = Bench::new();
    let name = multiraft_proto::kv_command::GroupName {
        name: "orders".to_owned(),
        replaces: String::new(),
    };
    bench.request(Request::Name(name)).unwrap();
    until("a checkpoint", || {
        bench.machine.inner.read_stored(GROUP).unwrap().is_some()
    });
    assert_eq!(restarted(bench).machine.groups_named("orders"), [GROUP]);
}
