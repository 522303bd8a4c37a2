//! A state machine with hooks, and clusters of nodes in this process.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use multiraft::machine::{
    Entry, EntryKind, GroupId, Index, Outputs, RestoreError, SnapshotIn, SnapshotOut, SnapshotView,
    StateError, Term,
};
use multiraft::{Builder, Event, Events, Node, StateMachine};
use parking_lot::Mutex;

/// A wait that takes this long has hung.
const PATIENCE: Duration = Duration::from_secs(120);

/// A call of the state machine, as a hook sees it.
pub enum Call<'a> {
    Applied,
    Entry(u32, &'a Entry),
    Flush,
    Write(&'a mut dyn SnapshotOut),
    Restore(&'a mut dyn SnapshotIn),
    OnTime,
}

type Hook = Arc<dyn Fn(Call) -> io::Result<()> + Send + Sync>;

/// The applied index and the count of each group. A clone shares them, so it can stand for a disk.
#[derive(Clone, Default)]
pub struct Rows(Arc<Mutex<BTreeMap<u32, (Index, u64)>>>);

/// Counts the commands of each group. It advances its index before it executes an entry, so a panic leaves a part of that entry.
pub struct Counts {
    memory: Rows,
    disk: Rows,
    hook: Hook,
    applies_inline: bool,
}

impl Counts {
    pub fn new() -> Self {
        Self::open(&Rows::default())
    }

    pub fn open(disk: &Rows) -> Self {
        Self {
            memory: Rows(Arc::new(Mutex::new(disk.0.lock().clone()))),
            disk: disk.clone(),
            hook: Arc::new(|_| Ok(())),
            applies_inline: false,
        }
    }

    pub fn hooked(self, hook: impl Fn(Call) -> io::Result<()> + Send + Sync + 'static) -> Self {
        let hook = Arc::new(hook);
        Self { hook, ..self }
    }

    pub fn inline(mut self) -> Self {
        self.applies_inline = true;
        self
    }

    fn row(&self, group: u32) -> (Index, u64) {
        let rows = self.memory.0.lock();
        rows.get(&group).copied().unwrap_or_default()
    }

    pub fn count(&self, group: u32) -> u64 {
        self.row(group).1
    }
}

struct View(u64, Hook);

impl SnapshotView for View {
    fn write_to(&mut self, out: &mut dyn SnapshotOut) -> io::Result<()> {
        out.write_all(&self.0.to_le_bytes())?;
        self.1(Call::Write(out))
    }
}

impl StateMachine for Counts {
    type Output = u64;
    type Error = io::Error;

    fn applies_inline(&self) -> bool {
        self.applies_inline
    }

    fn applied(&self, group: GroupId) -> Result<Index, StateError<io::Error>> {
        (self.hook)(Call::Applied).map_err(StateError::Machine)?;
        Ok(self.row(group.0).0)
    }

    fn apply(&self, entries: &[(GroupId, Entry)]) -> io::Result<Outputs<u64>> {
        let apply = |(group, entry): &(GroupId, Entry)| {
            self.memory.0.lock().entry(group.0).or_default().0 = entry.index;
            (self.hook)(Call::Entry(group.0, entry))?;
            let mut rows = self.memory.0.lock();
            let (_, count) = rows.entry(group.0).or_default();
            *count += u64::from(entry.kind == EntryKind::Normal);
            Ok(Ok(*count))
        };
        entries.iter().map(apply).collect()
    }

    fn flush(&self) -> io::Result<()> {
        (self.hook)(Call::Flush)?;
        let rows = self.memory.0.lock();
        self.disk.0.lock().clone_from(&rows);
        Ok(())
    }

    fn keeps_state(&self) -> bool {
        true
    }

    fn snapshot(&self, group: GroupId) -> Result<Box<dyn SnapshotView>, StateError<io::Error>> {
        Ok(Box::new(View(self.count(group.0), self.hook.clone())))
    }

    fn restore(
        &self,
        group: GroupId,
        index: Index,
        _: Term,
        from: &mut dyn SnapshotIn,
    ) -> Result<(), RestoreError<io::Error>> {
        let mut count = [0; 8];
        from.read_exact(&mut count)?;
        (self.hook)(Call::Restore(from))?;
        let row = (index, u64::from_le_bytes(count));
        self.memory.0.lock().insert(group.0, row);
        self.flush().map_err(RestoreError::Machine)
    }

    fn on_time(&self, _: &multiraft::machine::Leading) -> Vec<(GroupId, multiraft::Bytes)> {
        (self.hook)(Call::OnTime).unwrap();
        Vec::new()
    }

    fn remove(&self, group: GroupId) -> Result<(), StateError<io::Error>> {
        self.memory.0.lock().remove(&group.0);
        self.flush().map_err(StateError::Machine)
    }
}

/// The directories and addresses of a cluster, which outlive its nodes.
pub struct Site {
    dir: tempfile::TempDir,
    first_port: u32,
}

impl Site {
    pub fn new() -> Self {
        static NEXT_PORT: AtomicU32 = AtomicU32::new(2000);
        Self {
            dir: tempfile::tempdir().unwrap(),
            first_port: NEXT_PORT.fetch_add(10, Ordering::Relaxed),
        }
    }

    /// The loopback address belongs to this process, so no other test can take the port of a stopped node.
    pub fn address(&self, id: u32) -> String {
        let host = Ipv4Addr::from(0x7f80_0000 | std::process::id());
        format!("{host}:{}", self.first_port + id)
    }

    pub fn members(&self, count: u32) -> Vec<(u32, String)> {
        (1..=count).map(|id| (id, self.address(id))).collect()
    }

    /// Leaderships stay where a test puts them, and the log is small.
    pub fn builder(&self, id: u32) -> Builder {
        let builder = Node::builder(id, self.dir.path().join(id.to_string()));
        builder
            .listen(self.address(id))
            .configure(|config| (config.shards, config.lead_again_ticks) = (2, 0))
            .configure_log(|options| options.segment_bytes = 1 << 20)
    }

    pub fn wipe(&self, id: u32) {
        std::fs::remove_dir_all(self.dir.path().join(id.to_string())).unwrap();
    }

    /// Starts the nodes 1 to `count`, and creates the groups on each.
    pub async fn start<M: StateMachine>(
        &self,
        count: u32,
        groups: &[u32],
        machine: impl Fn(u32) -> M,
    ) -> Vec<Node<M>> {
        let mut nodes = Vec::new();
        for id in 1..=count {
            let node = self.builder(id).start(machine(id)).await.unwrap();
            let created = node.create_all(groups.iter().copied(), self.members(count));
            created.await.unwrap();
            nodes.push(node);
        }
        nodes
    }
}

/// Awaits a future that must not hang.
pub async fn patiently<T>(future: impl Future<Output = T>) -> T {
    let result = tokio::time::timeout(PATIENCE, future).await;
    result.expect("the wait has hung")
}

/// Repeats a call until it succeeds. A busy machine can exceed any request timeout.
pub async fn until_ok<T, E: std::fmt::Debug>(mut call: impl AsyncFnMut() -> Result<T, E>) -> T {
    let deadline = tokio::time::Instant::now() + PATIENCE;
    loop {
        match call().await {
            Ok(result) => return result,
            Err(error) => assert!(tokio::time::Instant::now() < deadline, "{error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

pub async fn until(mut condition: impl AsyncFnMut() -> bool) {
    until_ok(async || condition().await.then_some(()).ok_or("not yet")).await;
}

/// Returns the next event that `select` accepts.
pub async fn next_event<T>(events: &mut Events, select: impl Fn(Event) -> Option<T>) -> T {
    loop {
        if let Some(selected) = select(patiently(events.next()).await.unwrap()) {
            return selected;
        }
    }
}

/// Proposes a command until one attempt is acknowledged, and returns its index and its output.
pub async fn write<M: StateMachine>(node: &Node<M>, group: u32) -> (Index, M::Output) {
    until_ok(async || node.propose_indexed(group, "x").await).await
}

/// Returns the count after a linearizable read.
pub async fn read(node: &Node<Counts>, group: u32) -> u64 {
    until_ok(async || node.read_index(group).await).await;
    node.machine().count(group)
}

pub async fn lead<M: StateMachine>(node: &Node<M>, group: u32, leader: u32) {
    until_ok(async || node.transfer_leadership(group, leader).await).await;
}
