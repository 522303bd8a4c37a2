//! A background task that logs when Raft snapshots begin to wait for free disk space, and when no snapshot waits any more.
//!
//! One log line covers all groups of the node.

use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::host::Host;
use multiraft_kv::KvMachine;

const PERIOD: Duration = Duration::from_secs(5);
/// The maximum number of groups that one log line names.
const MAX_NAMED: usize = 10;

/// Checks for waiting snapshots periodically. Never returns.
pub(crate) async fn report(host: Arc<Host<KvMachine>>) {
    let mut was_waiting = false;
    loop {
        tokio::time::sleep(PERIOD).await;
        // The groups whose snapshot cannot proceed until the disk has more free space.
        let waiting = host.peer_budget().groups_waiting_for_space();
        let machine = host.machine();
        let largest = waiting.iter().map(|&group| machine.bytes_now(group)).max();
        match largest {
            Some(bytes) if !was_waiting => tracing::warn!(
                count = waiting.len(),
                groups = ?waiting.iter().take(MAX_NAMED).map(|it| it.0).collect::<Vec<_>>(),
                largest_mib = bytes.div_ceil(1 << 20),
                free_mib = machine.account().volume().free_bytes >> 20,
                "snapshots wait for disk space: lagging peers stay behind, and sole voters may have no second copy"
            ),
            None if was_waiting => tracing::info!("no snapshot waits for disk space any more"),
            Some(_) | None => {}
        }
        was_waiting = largest.is_some();
    }
}
