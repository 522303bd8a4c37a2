//! The puts of a group while hundreds of its clients wait for a lock.

use std::time::{Duration, Instant};

use tonic::transport::Channel;

use crate::support::locks::wait_for_lock;
use crate::support::{Cluster, put};

const GROUP: u32 = 1;

async fn time_puts(channel: &Channel) -> Duration {
    let began = Instant::now();
    for _ in 0..100 {
        put(channel.clone(), GROUP, "k", "v").await.unwrap();
    }
    began.elapsed()
}

pub async fn run() {
    let cluster = Cluster::start(1);
    cluster.bootstrap(GROUP).await;
    let channel = cluster.nodes[0].channel().await;
    put(channel.clone(), GROUP, "k", "v").await.unwrap();
    let alone = time_puts(&channel).await;
    let _waiting = wait_for_lock(&channel, GROUP).await;
    let among_waiting = time_puts(&channel).await;
    println!("100 puts took {alone:?}, and {among_waiting:?} while others waited for a lock");
    assert!(among_waiting < 8 * alone + Duration::from_secs(1));
}
