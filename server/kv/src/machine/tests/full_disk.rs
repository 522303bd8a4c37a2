//! The machine while its disk is full.

use std::path::PathBuf;
use std::thread;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::*;
use crate::store::tests::Disk;

const MIB: usize = 1 << 20;
/// More than may wait in memory for the store.
const VALUES: usize = 100;

fn full_disk() -> (Disk, Bench, PathBuf) {
    let disk = Disk::mount(600).unwrap();
    let mut bench = Bench::new();
    bench.machine = open(&disk.path().join("kv"));
    bench.set("old", "value");
    bench.machine.flush().unwrap();
    let ballast = disk.fill(1 << 20);
    (disk, bench, ballast)
}

/// Entries of one mebibyte each that cannot be compressed.
fn large_values(bench: &mut Bench) -> Vec<(GroupId, Entry)> {
    let mut value = vec![0; MIB];
    StdRng::seed_from_u64(1).fill_bytes(&mut value);
    let entry = |number: usize| {
        let request = PutRequest {
            key: format!("new {number}").into(),
            value: value.clone().into(),
            ..PutRequest::default()
        };
        bench.request_entry(Request::Put(request))
    };
    (0..VALUES).map(entry).collect()
}

/// Ends the wait of the applying thread when an assertion fails. Its scope would otherwise wait for that thread for ever.
struct StopOnPanic<'a>(&'a KvMachine);

impl Drop for StopOnPanic<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.stop_waiting();
        }
    }
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn applies_go_on_in_memory_then_wait_and_reads_go_on() {
    let (disk, mut bench, ballast) = full_disk();
    let entries = large_values(&mut bench);
    let machine = &bench.machine;
    thread::scope(|scope| {
        let applies = scope.spawn(|| {
            for entry in &entries {
                let outcomes = machine.apply(std::slice::from_ref(entry)).unwrap();
                assert!(outcomes[0].is_ok());
            }
        });
        let _stop = StopOnPanic(machine);
        // The measurement comes first, and the refused checkpoint a moment later.
        while !machine.is_store_full() {
            assert!(!applies.is_finished(), "there was room");
            thread::yield_now();
        }
        assert!(machine.lacks_room());
        for key in ["old", "new 0"] {
            assert_eq!(machine.range(GROUP, &range(key, "")).unwrap().count, 1);
        }
        let last = machine.applied(GROUP).unwrap();
        assert!(last < bench.last(), "they wait");
        std::fs::remove_file(&ballast).unwrap();
        applies.join().unwrap();
    });
    machine.flush().unwrap();
    assert!(!machine.lacks_room());
    let hash = machine.hash(GROUP, 0).unwrap();
    drop(bench);
    let machine = open(&disk.path().join("kv"));
    assert_eq!(machine.hash(GROUP, 0).unwrap(), hash);
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn a_node_that_stops_does_not_wait_for_room() {
    let (_disk, mut bench, _ballast) = full_disk();
    let entries = large_values(&mut bench);
    let machine = &bench.machine;
    thread::scope(|scope| {
        let applies = scope.spawn(|| {
            let mut entries = entries.iter().map(std::slice::from_ref);
            entries.try_for_each(|entry| machine.apply(entry).map(drop))
        });
        while !machine.lacks_room() {
            thread::yield_now();
        }
        machine.stop_waiting();
        let error = applies.join().unwrap().unwrap_err();
        assert!(matches!(error, KvError::Store(StoreError::Full)), "{error}");
        assert!(machine.flush().is_err());
    });
}
