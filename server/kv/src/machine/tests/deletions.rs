//! The memory of a large deletion, which is the way out for a node that has little left.

use super::*;
use crate::backup::slice::Streams;

const KEYS: u32 = 10_000;

fn all_keys() -> DeleteRangeRequest {
    DeleteRangeRequest {
        prev_kv: false,
        ..delete("k", "l")
    }
}

/// A group with stored keys, on a machine whose share of unstored changes is 1 MiB.
fn filled() -> Bench {
    let dir = tempfile::tempdir().unwrap();
    let machine = KvMachine::open_within(dir.path(), 1, 8 << 20, None).unwrap();
    let log = Vec::new();
    let mut bench = Bench { dir, machine, log };
    bench.set("a", "");
    let _pin = bench.machine.pin(GROUP);
    for number in 0..KEYS {
        let key = format!("k{number:05}").into();
        bench.put(PutRequest { key, ..put("", "") }).unwrap();
    }
    bench.machine.flush().unwrap();
    bench
}

#[test]
fn a_deletion_and_its_checkpoint_need_little_memory_beside_the_changes() {
    let mut bench = filled();
    let machine = Arc::clone(&bench.machine);
    let (_pin, slot) = (machine.pin(GROUP), machine.inner.find_or_create_slot(GROUP));
    machine.load(GROUP).unwrap();
    let _checkpoint_lock = slot.checkpoint_lock.lock();
    let deletion = allocation_counter::measure(|| {
        let response = bench.delete(all_keys()).unwrap();
        assert_eq!(response.deleted, i64::from(KEYS));
    });
    let checkpoint = allocation_counter::measure(|| {
        let written = slot.with_group_mut(|group| machine.inner.checkpoint_locked(group));
        written.unwrap().unwrap();
    });
    let passing = deletion
        .bytes_max
        .saturating_sub_signed(deletion.bytes_current);
    let per_key = [passing, checkpoint.bytes_max].map(|bytes| bytes / u64::from(KEYS));
    assert!(per_key[0] < 24 && per_key[1] < 64, "{per_key:?}");
}

#[test]
fn a_view_keeps_no_large_deletion_in_memory() {
    type TakeView = fn(&KvMachine) -> Box<dyn std::any::Any>;
    let views: [TakeView; 4] = [
        |it| Box::new(it.snapshot_group(GROUP).unwrap()),
        |it| Box::new(it.backup(GROUP, Index::ZERO, &|| true).unwrap()),
        |it| Box::new(it.cut(GROUP, None, Streams::SliceAndBase).unwrap()),
        |it| Box::new(it.cut_with_digest(GROUP, Some(KEYS.into())).unwrap()),
    ];
    for (number, take_view) in views.into_iter().enumerate() {
        let mut bench = filled();
        let machine = Arc::clone(&bench.machine);
        let (_pin, slot) = (machine.pin(GROUP), machine.inner.find_or_create_slot(GROUP));
        machine.load(GROUP).unwrap();
        let checkpoint_lock = slot.checkpoint_lock.lock();
        bench.delete(all_keys()).unwrap();
        let first = slot.with_group_mut(|group| group.recent.unstored().next().map(Arc::downgrade));
        drop(checkpoint_lock);

        let _view = take_view(&machine);
        machine.flush().unwrap();
        assert!(
            first.flatten().unwrap().upgrade().is_none(),
            "view {number}"
        );
    }
}
