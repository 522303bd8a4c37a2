//! Checks that an abusive group is throttled while other groups are served. The load must saturate the machine.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use crate::support::abuse::{ABUSER, Abuse, abuse, hundred_groups, others};
use crate::support::{PATIENCE, overview};

pub async fn run() {
    let cluster = hundred_groups().await;
    let node = &cluster.nodes[0];
    let (channel, served) = (node.channel().await, Arc::default());
    others(&channel, 400).await;
    let (_abuse, begin) = (abuse(node, Abuse::LargePuts, &served), Instant::now());
    let mut throttled = Vec::new();
    while throttled.is_empty() {
        assert!(begin.elapsed() < PATIENCE, "the abuser is never throttled");
        others(&channel, 400).await;
        let busiest = overview(node).await.activity.unwrap().busiest.into_iter();
        throttled.extend(
            busiest
                .filter(|load| load.is_throttled)
                .map(|load| load.group_id),
        );
    }
    assert_eq!(throttled, [ABUSER]);
    assert!(served.load(Relaxed) > 0);
    println!(
        "the abuser alone is throttled, after {:.1?}",
        begin.elapsed()
    );
}
