//! A client loses the response to a command and sends it again. In a session, the command takes effect only once.
//!
//! ```sh
//! cargo run --release -p multiraft --example exactly_once
//! ```

use multiraft::{InMemory, Node, Once, State};

const SHOP: u32 = 1;

/// All orders, one on each line.
#[derive(Default)]
struct Orders(String);

impl State for Orders {
    type Output = Vec<u8>;

    fn apply(&mut self, item: &[u8]) -> Vec<u8> {
        self.0.extend([&String::from_utf8_lossy(item), "\n"]);
        format!("order {}", self.0.lines().count()).into_bytes()
    }

    fn save(&self) -> Vec<u8> {
        self.0.as_bytes().to_vec()
    }

    fn load(saved: &[u8]) -> Option<Self> {
        Some(Self(str::from_utf8(saved).ok()?.to_owned()))
    }
}

/// Sends a request and abandons it at once, as a client does after a timeout. Returns the response only if it is
/// already available.
async fn abandon_at_once<T>(request: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        response = request => Some(response),
        () = async {} => None,
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let machine = InMemory::<Once<Orders>>::default();
    let node = Node::builder(1, dir.path()).start(machine).await?;
    node.create(SHOP, [(1, node.address())]).await?;

    let mut session = node.session(SHOP).await?;
    let receipt = match abandon_at_once(session.call("piano")).await {
        Some(response) => response?,
        None => session.retry().await.ok_or("no command is open")??,
    };
    assert_eq!(receipt, b"order 1");

    // Without a session the same retry orders twice.
    abandon_at_once(node.call(SHOP, "drum")).await;
    node.call(SHOP, "drum").await?;

    let orders = node.read(SHOP, |once| once.state().0.clone()).await?;
    print!("each order was sent twice, the piano in a session:\n{orders}");
    assert_eq!(orders, "piano\ndrum\ndrum\n");
    Ok(node.shut_down().await?)
}

#[test]
fn runs() -> Result<(), Box<dyn std::error::Error>> {
    main()
}
