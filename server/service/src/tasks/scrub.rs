//! Runs the scrub, a background check of all files of the key-value store.
//!
//! Each replica with corrupt files is reported to the engine, which then replaces ("refills") the replica's state with a snapshot
//! from the group's leader.

use std::sync::Arc;
use std::time::Duration;

use crate::groups::backend::Backend;

/// The time between two checks for damage that the scrub has found.
const PERIOD: Duration = Duration::from_secs(1);

/// Scrubs the store once in each `interval`. Zero disables the scrub.
pub(crate) async fn run<B: Backend>(backend: Arc<B>, interval: Duration) {
    if interval.is_zero() {
        return;
    }
    backend.machine().begin_scrub(interval);
    // Damage is reported only while a leader can send a snapshot. Without a leader, this replica may have the last copy of its
    // intact keys.
    let can_refill = |group| backend.has_leader(group) && backend.check_local(group).is_ok();
    loop {
        tokio::time::sleep(PERIOD).await;
        for (group, description) in backend.machine().take_damage(can_refill) {
            backend.report_damage(group, description);
        }
    }
}
