//! A state machine that applies on the shard's thread.

use std::time::Duration;

use multiraft_engine::host::Host;

use super::support::{Machine, Step, World};
use super::{COMMAND, GROUP, led, propose};

fn last_thread(host: &Host<Machine>) -> String {
    host.machine().seen.lock().last().unwrap().1.clone()
}

/// A round that was preempted looks slow, and sends the next one to the other thread.
async fn propose_until_inline(host: &Host<Machine>) {
    for _ in 0..10_000 {
        propose(host).await.unwrap();
        if last_thread(host).starts_with("shard") {
            return;
        }
    }
    panic!("the shard applies nothing itself");
}

#[tokio::test]
async fn entries_wait_behind_a_snapshot_which_holds_up_no_shard() {
    let mut world = World::new();
    let host = led(&mut world).await;
    for _ in 0..20 {
        propose(&host).await.unwrap();
        assert!(last_thread(&host).starts_with("apply"), "the default");
    }
    *host.machine().is_inline.lock() = true;
    propose_until_inline(&host).await;
    let gate = host.machine().gate();
    host.make_snapshot(GROUP);
    gate.reached();
    let before = host.status(&[GROUP]).await[0].commit;
    let behind = host.propose(GROUP, COMMAND);
    while host.status(&[GROUP]).await[0].commit == before {}
    drop(gate);
    behind.await.unwrap();
    assert!(last_thread(&host).starts_with("apply"));
    propose_until_inline(&host).await;
}

#[tokio::test]
async fn a_machine_that_fails_or_panics_inline_fences_the_node() {
    for panics in [false, true] {
        let mut world = World::new();
        let host = led(&mut world).await;
        let machine = host.machine();
        *machine.is_inline.lock() = true;
        propose_until_inline(&host).await;
        let fault = if panics {
            &machine.kills
        } else {
            &machine.fails
        };
        *fault.lock() = Some(Step::Apply);
        let fenced = async {
            propose(&host).await.unwrap_err();
            while host.metrics().fenced.get() == 0 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(120), fenced)
            .await
            .unwrap();
    }
}
