//! A sharded key-value service on redb. Each key belongs to one of 16 Raft groups, and each node has a replica of each group.
//!
//! ```sh
//! cargo build --release -p multiraft --example sharded_kv
//! members="1=127.0.0.1:5001 2=127.0.0.1:5002 3=127.0.0.1:5003"
//! for id in 1 2 3; do target/release/examples/sharded_kv $id data/$id 127.0.0.1:800$id create $members & done
//! curl -X PUT -d world 127.0.0.1:8001/keys/hello
//! curl 127.0.0.1:8003/keys/hello
//! ```
//! This file runs a node. `store` is the state machine, and `api` has the HTTP routes.

mod api;
mod store;
#[cfg(test)]
mod tests;

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use multiraft::Node;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use crate::store::Store;

/// The number of groups. It decides the group of each key, so it must never change.
const GROUPS: u32 = 16;
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
const USAGE: &str = "usage: sharded_kv ID DIR HTTP-ADDRESS create|join ID=HOST:PORT...";

/// The command line. A node is restarted with the same one.
struct Arguments {
    id: u32,
    dir: PathBuf,
    http_address: String,
    /// Whether the node is added to a running cluster.
    joins: bool,
    /// The ids and Raft addresses of this node and its peers.
    members: Vec<(u32, String)>,
}

impl Arguments {
    fn parse(words: &[String]) -> Option<Self> {
        let [id, dir, http_address, mode, members @ ..] = words else {
            return None;
        };
        let parse_member = |member: &String| {
            let (id, address) = member.split_once('=')?;
            Some((id.parse().ok()?, address.to_owned()))
        };
        Some(Self {
            id: id.parse().ok()?,
            dir: dir.into(),
            http_address: http_address.clone(),
            joins: match mode.as_str() {
                "create" => false,
                "join" => true,
                _ => return None,
            },
            members: members.iter().map(parse_member).collect::<Option<_>>()?,
        })
    }
}

fn main() -> std::process::ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let Err(error) = run(&words) else {
        return std::process::ExitCode::SUCCESS;
    };
    eprintln!("error: {error}");
    std::process::ExitCode::FAILURE
}

/// Runs a node until it gets a signal, or fails.
#[tokio::main]
async fn run(words: &[String]) -> Result<(), Box<dyn Error>> {
    let arguments = Arguments::parse(words).ok_or(USAGE)?;
    tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .init();
    let own = arguments.members.iter().find(|(id, _)| *id == arguments.id);
    let (_, raft_address) = own.ok_or("the members must include this node")?;

    // The log and the state share one directory, so that they are kept or lost together.
    std::fs::create_dir_all(&arguments.dir)?;
    let store = Store::open(&arguments.dir)?;
    let builder = Node::builder(arguments.id, &arguments.dir).listen(raft_address);
    let node = builder.start(store).await?;

    let mut terminate = signal(SignalKind::terminate())?;
    let outcome = tokio::select! {
        outcome = serve(&node, &arguments) => outcome,
        // A failed node serves nothing, so the process must end. Its supervisor restarts it.
        failure = node.failed() => Err(failure.into()),
        _ = terminate.recv() => Ok(()),
        _ = tokio::signal::ctrl_c() => Ok(()),
    };
    node.shut_down().await?;
    outcome
}

/// Creates or joins the groups, and then serves clients. Both calls have no effect on a node that has its groups already.
async fn serve(node: &Node<Store>, arguments: &Arguments) -> Result<(), Box<dyn Error>> {
    let members = || arguments.members.clone();
    if arguments.joins {
        while let Err(error) = node.join_all(0..GROUPS, members(), JOIN_TIMEOUT).await {
            tracing::warn!(%error, "this node keeps trying to join");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    } else {
        node.create_all(0..GROUPS, members()).await?;
    }
    let listener = TcpListener::bind(&arguments.http_address).await?;
    Ok(axum::serve(listener, api::routes(node.clone())).await?)
}
