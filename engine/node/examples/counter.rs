//! A counter on three nodes, all in this process. One of them stops, and the counter stays available.
//!
//! ```sh
//! cargo run --release -p multiraft --example counter
//! ```

use multiraft::{InMemory, Node, State};

const COUNTER: u32 = 1;

#[derive(Default)]
struct Counter(i64);

impl State for Counter {
    type Output = i64;

    fn apply(&mut self, command: &[u8]) -> i64 {
        let command = std::str::from_utf8(command).unwrap_or_default();
        self.0 += command.parse().unwrap_or(0);
        self.0
    }

    fn save(&self) -> Vec<u8> {
        self.0.to_string().into_bytes()
    }

    fn load(saved: &[u8]) -> Option<Self> {
        let saved = std::str::from_utf8(saved).ok()?;
        saved.parse().map(Self).ok()
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let dir = dir.path().join(id.to_string());
        let node = Node::builder(id, dir).start(InMemory::<Counter>::default());
        nodes.push(node.await?);
    }
    let addresses = nodes.iter().map(|node| node.address().to_owned());
    let members: Vec<(u32, String)> = (1..).zip(addresses).collect();
    for node in &nodes {
        node.create(COUNTER, members.clone()).await?;
    }

    println!("node 1 adds 5: {}", nodes[0].call(COUNTER, "5").await?);
    println!("node 2 adds 6: {}", nodes[1].call(COUNTER, "6").await?);
    nodes.remove(0).shut_down().await?;
    println!("node 1 is gone");
    println!(
        "node 3 takes 1 away: {}",
        nodes[1].call(COUNTER, "-1").await?
    );
    let count = nodes[0].read(COUNTER, |counter| counter.0).await?;
    println!("node 2 reads {count}");
    assert_eq!(count, 10);
    Ok(())
}

#[test]
fn runs() -> Result<(), Box<dyn std::error::Error>> {
    main()
}
