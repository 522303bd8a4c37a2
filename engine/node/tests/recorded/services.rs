//! The two services of a recording, which the recorder and the test share. Each keeps one text in each group.

#[path = "../../examples/sharded_kv/store.rs"]
mod store;

use std::path::Path;

use multiraft::error::ReadError;
use multiraft::{Builder, InMemory, Node, Once, State, StateMachine, Told};

pub use self::store::Store;

pub const NODES: [u32; 4] = [1, 2, 3, 4];
/// Nodes 1 to 3 found each group. The names say which role node 4 joins in.
pub const WITH_VOTER: u32 = 0;
pub const WITH_LEARNER: u32 = 7;
pub const WITH_WITNESS: u32 = u32::MAX;
pub const GROUPS: [u32; 3] = [WITH_VOTER, WITH_LEARNER, WITH_WITNESS];
/// A file of the service's folder. It has one line for each group, with the ids of its three sessions.
pub const SESSIONS_FILE: &str = "sessions.txt";

/// A state machine with sessions. Its command appends to a text, and outputs the new length in decimal digits.
pub trait Service: StateMachine<Output: Into<Option<Told>>> + Sized {
    /// The service's folder in a recording.
    const FOLDER: &str;
    /// The port of each node.
    const PORT: u16;

    fn open(dir: &Path) -> Self;

    fn append(suffix: &str) -> Vec<u8>;

    /// A linearizable read of a group's text.
    async fn text(node: &Node<Self>, group: u32) -> Result<Vec<u8>, ReadError>;

    /// The memberships hold the addresses, so a recording opens only at the same ones.
    fn address(id: u32) -> String {
        format!("127.77.0.{id}:{}", Self::PORT)
    }

    /// Returns the builder and the state machine of a node of the recording in `root`.
    fn prepare(root: &Path, id: u32) -> (Builder, Self) {
        let dir = root.join(Self::FOLDER).join(format!("node-{id}"));
        std::fs::create_dir_all(&dir).expect("the folder is writable");
        let builder = Node::builder(id, &dir)
            .listen(Self::address(id))
            .cluster(77)
            .configure(|config| config.retain_entries = 0)
            .configure_log(|options| options.segment_bytes = 256 << 10);
        (builder, Self::open(&dir))
    }
}

#[derive(Default)]
pub struct Text(Vec<u8>);

impl State for Text {
    type Output = Vec<u8>;

    fn apply(&mut self, suffix: &[u8]) -> Vec<u8> {
        self.0.extend(suffix);
        self.0.len().to_string().into_bytes()
    }

    fn save(&self) -> Vec<u8> {
        self.0.clone()
    }

    fn load(saved: &[u8]) -> Option<Self> {
        Some(Self(saved.to_vec()))
    }
}

/// The sessions of this service are stored only in snapshots and in the log.
pub type Memory = InMemory<Once<Text>>;

impl Service for Memory {
    const FOLDER: &str = "memory";
    const PORT: u16 = 1771;

    fn open(_: &Path) -> Self {
        Self::default()
    }

    fn append(suffix: &str) -> Vec<u8> {
        suffix.into()
    }

    async fn text(node: &Node<Self>, group: u32) -> Result<Vec<u8>, ReadError> {
        node.read(group, |once| once.state().0.clone()).await
    }
}

/// The machine of the example `sharded_kv`, which stores its sessions as rows of its database.
impl Service for Store {
    const FOLDER: &str = "rows";
    const PORT: u16 = 1772;

    fn open(dir: &Path) -> Self {
        Store::open(dir).expect("the database opens")
    }

    fn append(suffix: &str) -> Vec<u8> {
        store::Command::Append.encode("text", suffix.as_bytes())
    }

    async fn text(node: &Node<Self>, group: u32) -> Result<Vec<u8>, ReadError> {
        node.read_index(group).await?;
        let row = node.machine().get(group, "text");
        Ok(row.expect("the database is readable").1.unwrap_or_default())
    }
}
