//! Three hosts on raft-rs and raft-engine.

mod host;
mod link;
mod store;

use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use clap::Parser;
use raft_rs_peer::{Args, Call, leader_of, measure};

use crate::host::Worker;
use crate::link::Links;

fn main() {
    let args: &'static Args = Box::leak(Box::new(Args::parse()));
    let dir = tempfile::tempdir_in(&args.dir).unwrap();
    let (client, finished) = channel();
    let (mailboxes, inboxes): (Vec<_>, Vec<_>) = (0..3 * args.workers).map(|_| channel()).unzip();
    let writers = [1, 2, 3].map(|id| host::start_writer(&dir.path().join(id.to_string())));
    for (position, inbox) in inboxes.into_iter().enumerate() {
        let (host, number) = (position % 3, position / 3);
        let links = Arc::new(Links::connect(mailboxes[3 * number..][..3].iter().cloned()));
        let (own, writer, client) = (
            mailboxes[position].clone(),
            writers[host].clone(),
            client.clone(),
        );
        let worker = Worker {
            args,
            id: host as u64 + 1,
            number: number as u32,
            inbox,
            own,
            links,
            writer,
            client,
        };
        std::thread::spawn(move || worker.run());
    }
    std::thread::sleep(Duration::from_secs(2)); // the elections
    measure("raft-rs", args, &mailboxes, &finished);
    _ = dir.close();
    std::process::exit(0);
}
