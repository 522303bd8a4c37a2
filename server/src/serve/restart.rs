//! Restarts the process of `multiraft serve` after its node has failed on a disk error, once the disk works again.
//!
//! A failed sync is never retried, because the kernel may have dropped the dirty pages. Only the recovery at startup can
//! determine which data is durable. A *probe* is one test of whether the disk works.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{env, io};

use multiraft_kv::probe_disk;
use multiraft_server_service::node::Node;

use crate::program::flush_log;

const PROBE_PERIOD: Duration = Duration::from_secs(1);
/// The minimum number of consecutive disk probes that must succeed before a restart.
const MIN_PROBES: u32 = 3;
/// A node that fails again within this time after a restart needs twice as many probes as before.
///
/// The growing delay gives the cluster time to move the node's replicas elsewhere.
const REPEATED_FAILURE_WINDOW: Duration = Duration::from_secs(60);
/// The environment variable that passes the number of required probes to the restarted process.
const PROBES_VARIABLE: &str = "PROBES_BEFORE_RESTART";

/// Waits until the node has failed and the disk of its log works again. Returns the number of probes that were required.
pub(super) async fn wait_until_restart_is_due(node: &Node, log_dir: &Path) -> u32 {
    let started = Instant::now();
    while !node.has_failed() {
        tokio::time::sleep(PROBE_PERIOD).await;
    }
    // The variable is set only after a restart. It is ignored if the node has since run for the whole window.
    let previous_probes = env::var(PROBES_VARIABLE)
        .ok()
        .filter(|_| started.elapsed() < REPEATED_FAILURE_WINDOW);
    let previous_probes = previous_probes.and_then(|text| text.parse::<u32>().ok());
    let required_probes = previous_probes.map_or(MIN_PROBES, |count| count.saturating_mul(2));
    let mut successful_probes = 0;
    while successful_probes < required_probes {
        tokio::time::sleep(PROBE_PERIOD).await;
        let dir = log_dir.to_owned();
        let probed = tokio::task::spawn_blocking(move || probe_disk(&dir)).await;
        successful_probes = if matches!(probed, Ok(Ok(_))) {
            successful_probes + 1
        } else {
            0
        };
    }
    required_probes
}

/// Restarts the process with `exec`, which keeps the process id and the arguments. Returns only on failure.
///
/// The node is not shut down, so it recovers as after a crash. The new process doubles `required_probes` if it fails again soon.
pub(super) fn exec_self(required_probes: u32) -> io::Error {
    tracing::warn!("the disk works again: the failed node restarts");
    flush_log();
    let mut arguments = env::args_os();
    let mut command = Command::new(arguments.next().unwrap_or_default());
    command
        .args(arguments)
        .env(PROBES_VARIABLE, required_probes.to_string())
        .exec()
}
