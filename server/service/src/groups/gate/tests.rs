#![allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
//! One kind of a group's work does not hold up another.

use std::time::Duration;

use tokio::time::timeout;

use super::*;
use crate::admission::{Cost, Lane, MAX_STORE_READS};
use crate::groups::testing::{GROUPS, GroupOfOne};

#[tokio::test]
async fn the_sender_of_a_write_is_looked_up_while_background_work_has_all_turns_and_the_rate() {
    let (gate, group) = (Gate::new(GroupOfOne::new()), GROUPS[0]);
    let _turns: Vec<_> = (0..MAX_STORE_READS)
        .map(|_| {
            gate.admission
                .store_reads
                .try_take((group, Lane::Background))
                .unwrap()
        })
        .collect();
    *gate.backend.rate.lock().unwrap() = 1;
    let tenant = gate.tenant(group);
    tenant.bucket.charge(Lane::Background, Cost::of_units(2));
    let _exports_turn = tenant.bucket.wait(Lane::Background).await;
    let from = Credentials::CommonName("root".into());
    assert!(gate.backend.machine().caller_now(group, &from).is_none());
    let caller = timeout(Duration::from_secs(60), gate.caller(group, &from));
    caller.await.unwrap().unwrap();
}
