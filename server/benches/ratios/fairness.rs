//! Measures the p99 latency of quiet groups beside an abusive group, relative to its usual value.
//!
//! The ratio has no bound, because separate etcd clusters on one machine slow each other too. `tests/benchmarks/neighbours.py`
//! compares with such clusters.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use crate::support::abuse::{Abuse, INTERVAL, abuse, hundred_groups, others};

/// Several rounds are needed, because the quiet groups' own stalls can dominate a single round.
const ROUNDS: usize = 7;

/// Prints the medians of alternating rounds. The time that the node needs to detect the abuser is reported separately.
pub async fn run() {
    let cluster = hundred_groups().await;
    let node = &cluster.nodes[0];
    let channel = &node.channel().await;
    for kind in [
        Abuse::SmallPuts,
        Abuse::LargePuts,
        Abuse::Ranges,
        Abuse::Comparisons,
        Abuse::Refused,
        Abuse::Connections,
    ] {
        let (mut p99s, mut rates) = ([const { Vec::new() }; 3], Vec::new());
        for _ in 0..ROUNDS {
            others(channel, 1000).await;
            p99s[0].push(others(channel, 2500).await);
            let served = Arc::default();
            let _abuse = abuse(node, kind, &served);
            p99s[1].push(others(channel, 1000).await);
            served.store(0, Relaxed);
            p99s[2].push(others(channel, 2500).await);
            rates.push(served.load(Relaxed) / (2500 * INTERVAL).as_secs());
        }
        let [alone, onset, beside] =
            p99s.map(|mut rounds| *rounds.select_nth_unstable(ROUNDS / 2).1);
        let ratio = beside.div_duration_f64(alone);
        println!(
            "{kind:?}: p99 alone {alone:.1?}, in the first 2 s {onset:.1?}, then {beside:.1?}: {ratio:.2} times; the abuser's calls/s {rates:?}"
        );
    }
}
