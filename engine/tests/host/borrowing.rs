//! Callers that run an idle shard themselves.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use multiraft_engine::host::Host;
use tokio::task::JoinSet;

use super::support::{Machine, Step, World};
use super::{GROUP, led};

const PATIENCE: Duration = Duration::from_secs(120);

async fn lending(world: &mut World) -> Host<Machine> {
    *world.machine.runs_anywhere.lock() = true;
    led(world).await
}

/// Returns the thread that has applied the newest command.
async fn call(host: &Host<Machine>, command: impl Into<Bytes>) -> String {
    let command = command.into();
    let output = host.propose_within(GROUP, command.clone(), PATIENCE).await;
    assert_eq!(output.unwrap(), command);
    host.machine().seen.lock().last().unwrap().1.clone()
}

async fn call_until_borrowed(host: &Host<Machine>) {
    for _ in 0..10_000 {
        if Some(&*call(host, "light").await) == std::thread::current().name() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    panic!("the caller never runs the shard");
}

#[tokio::test]
async fn slow_and_large_entries_leave_the_caller_s_thread() {
    let mut world = World::new();
    let host = lending(&mut world).await;
    for command in [b"slow".to_vec(), vec![0; 1 << 20]] {
        call_until_borrowed(&host).await;
        assert!(call(&host, command).await.starts_with("apply"));
    }
}

/// The machine asserts the order of entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn competing_callers_get_their_own_outputs() {
    let mut world = World::new();
    let host = Arc::new(lending(&mut world).await);
    let mut callers = JoinSet::new();
    for caller in 0..3 {
        let host = Arc::clone(&host);
        callers.spawn(async move {
            for number in 0..1000 {
                let kind = if number % 7 == 0 { "slow" } else { "light" };
                call(&host, format!("{kind} {caller} {number}")).await;
                host.read_index_within(GROUP, PATIENCE).await.unwrap();
            }
        });
    }
    callers.join_all().await;
    assert_eq!(host.metrics().applied.get(), 3001);
}

#[tokio::test]
async fn a_panic_fences_the_node_and_spares_the_caller() {
    let mut world = World::new();
    let host = lending(&mut world).await;
    call_until_borrowed(&host).await;
    *host.machine().kills.lock() = Some(Step::Apply);
    let fenced = async {
        host.propose_within(GROUP, "light".into(), 2 * PATIENCE)
            .await
            .unwrap_err();
        while host.metrics().fenced.get() == 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(PATIENCE, fenced).await.unwrap();
}
