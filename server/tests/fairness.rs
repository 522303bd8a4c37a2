//! An abusive group is throttled, and the others are served. The benchmark `ratios` measures their latency.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use crate::MACHINE;
use crate::support::abuse::{ABUSER, Abuse, abuse, hundred_groups, others};
use crate::support::{PATIENCE, overview};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a machine that its load saturates"]
async fn one_group_at_full_load_is_throttled_for_the_sake_of_the_others() {
    let _alone = MACHINE.write().await;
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
}
