//! Clients of the whole API, on keys of their own beside those of `clients`: transactions over several keys, ranges at
//! new and old revisions, watchers, leases.
//!
//! ```text
//! clients ──▶ what they asked and were told ──┐
//! watchers ─▶ events ─▶ the one history ──────┴─▶ judge: each revision once more, by the model of the machine
//! ```
//! Revisions put all answers in an order, so that nothing has to be searched. Each transaction that changes something
//! puts a value that no other one does: so the history shows whose change it is, also where nobody was answered.

mod clients;
mod draw;
mod judge;
mod record;
mod show;
mod watchers;

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::history::{Record, Serial};
use super::{Cluster, Problem};
use draw::whole;
pub use judge::{Check, judge};
use record::{Answer, Ask, Asked, History, Stretch};

/// Clients of each group that ask for transactions and ranges.
const CLIENTS: u32 = 2;
/// Watchers of each group.
const WATCHERS: u32 = 2;
/// The longest time to live of a lease, seconds.
const LONGEST_LEASE: i64 = 4;
/// Between two looks whether something is done.
const RETRY: Duration = Duration::from_millis(100);
/// How long one of the last reads may take.
const LAST_READ: Duration = Duration::from_secs(3);

/// These clients of all groups.
pub struct Mixed(Vec<Arc<Group>>);

/// The clients of one group, and what they were told.
struct Group {
    id: u32,
    began: Instant,
    history: Mutex<History>,
    serial: AtomicU64,
    /// The newest revision that somebody was told of.
    newest: AtomicI64,
    /// Watchers have seen all events before this revision: what is compacted is known.
    covered: AtomicI64,
    is_over: AtomicBool,
}

impl Mixed {
    /// Nobody has asked anything yet.
    pub fn new(cluster: &Cluster) -> Self {
        let group = |id| {
            Arc::new(Group {
                id,
                began: cluster.began,
                history: Mutex::new(History {
                    group: id,
                    ..History::default()
                }),
                serial: AtomicU64::new(0),
                newest: AtomicI64::new(1),
                covered: AtomicI64::new(1),
                is_over: AtomicBool::new(false),
            })
        };
        Self(cluster.plan.group_ids().map(group).collect())
    }

    /// Clients that go on until [`Self::end`].
    pub fn start(&self, cluster: &Arc<Cluster>) -> JoinSet<()> {
        let mut working = JoinSet::new();
        for group in &self.0 {
            for client in 1..=CLIENTS {
                let (group, cluster) = (Arc::clone(group), Arc::clone(cluster));
                working.spawn(async move { group.work(client, &cluster).await });
            }
            for watcher in 1..=WATCHERS {
                let (group, cluster) = (Arc::clone(group), Arc::clone(cluster));
                working.spawn(async move { group.watch(watcher, &cluster).await });
            }
            let (group, cluster) = (Arc::clone(group), Arc::clone(cluster));
            working.spawn(async move { group.own_leases(CLIENTS + 1, &cluster).await });
        }
        working
    }

    /// Waits for the last answers.
    pub async fn end(&self, working: JoinSet<()>) {
        for group in &self.0 {
            group.is_over.store(true, Ordering::Relaxed);
        }
        working.join_all().await;
    }

    /// When nobody changes anything any more: the leases end, and each node with data tells the keys and their whole
    /// history. `patience` is for each of that.
    pub async fn finish(&self, cluster: &Arc<Cluster>, patience: Duration) -> Result<(), Problem> {
        let finish = |group: &Arc<Group>| {
            let (group, cluster) = (Arc::clone(group), Arc::clone(cluster));
            async move { group.finish(&cluster, patience).await }
        };
        let finishing: JoinSet<_> = self.0.iter().map(finish).collect();
        finishing.join_all().await.into_iter().collect()
    }

    /// What is known of each group, with what the clients of single keys were told.
    pub fn histories(&self, records: &[Record]) -> Vec<History> {
        let history = |group: &Arc<Group>| {
            let of_group = records.iter().filter(|r| r.register.group == group.id);
            let mut history = group.history.lock().clone();
            history.records = of_group.cloned().collect();
            history
        };
        self.0.iter().map(history).collect()
    }
}

impl Group {
    fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    fn next_serial(&self) -> Serial {
        1 + self.serial.fetch_add(1, Ordering::Relaxed)
    }

    fn newest(&self) -> i64 {
        self.newest.load(Ordering::Relaxed)
    }

    fn covered(&self) -> i64 {
        self.covered.load(Ordering::Relaxed)
    }

    fn note_revision(&self, revision: i64) {
        self.newest.fetch_max(revision, Ordering::Relaxed);
    }

    /// A watcher has seen all between these revisions.
    fn note_watched(&self, from: i64, end: i64) {
        if from <= self.covered() {
            self.covered.fetch_max(end, Ordering::Relaxed);
        }
    }

    fn write_down(&self, asked: Asked) {
        self.history.lock().asked.push(asked);
    }

    fn write_down_watch(&self, stretch: Stretch) {
        self.history.lock().watched.push(stretch);
    }

    /// Sleeps, unless the history is over before.
    async fn rest(&self, time: Duration) {
        let until = Instant::now() + time;
        while !self.is_over() && Instant::now() < until {
            sleep(RETRY.min(time)).await;
        }
    }

    async fn finish(&self, cluster: &Cluster, patience: Duration) -> Result<(), Problem> {
        let longest = Duration::from_secs(LONGEST_LEASE.unsigned_abs());
        let until = Instant::now() + longest + patience;
        let nodes = cluster.serving(self.id);
        while self.read(cluster, nodes[0], until).await? {
            if Instant::now() > until {
                let waited = longest + patience;
                return Err(Problem(format!(
                    "group {}: keys of leases that nobody renews are there after {waited:?}",
                    self.id
                )));
            }
            sleep(RETRY).await;
        }
        for node in nodes {
            self.read(cluster, node, Instant::now() + patience).await?;
            let newest = self.newest();
            let (mut next, until) = (1, Instant::now() + patience);
            while next <= newest {
                if Instant::now() > until {
                    return Err(Problem(format!(
                        "group {}: node {node} tells a watcher what was before revision {next}, and not all up to \
                         {newest} within {patience:?}",
                        self.id
                    )));
                }
                let who = (WATCHERS + node, node);
                next = self
                    .watch_from(cluster, who, next, (newest + 1, until))
                    .await;
                sleep(RETRY).await;
            }
        }
        Ok(())
    }

    /// Reads all keys through a node. Gives whether one of them has a lease.
    async fn read(&self, cluster: &Cluster, node: u32, until: Instant) -> Result<bool, Problem> {
        loop {
            let client = CLIENTS + 1 + node;
            let ask = Ask::Range(whole());
            let answer = self.ask(cluster, (client, node), ask, LAST_READ).await;
            match answer {
                Answer::Range(answer) => return Ok(answer.kvs.iter().any(|kv| kv.lease != 0)),
                answer if Instant::now() > until => {
                    let text = format!(
                        "group {}: the last read through node {node}: {answer}",
                        self.id
                    );
                    return Err(Problem(text));
                }
                _ => sleep(RETRY).await,
            }
        }
    }
}

/// All of a history, to be read when the judge has found something.
pub fn write_out(history: &History) -> String {
    let mut text = String::new();
    let mut asked: Vec<&Asked> = history.asked.iter().collect();
    asked.sort_by_key(|asked| asked.start);
    for asked in asked {
        writeln!(text, "{asked}").expect("a string takes all");
    }
    for stretch in &history.watched {
        writeln!(text, "\n{stretch}").expect("a string takes all");
        for (at, event) in &stretch.told {
            let (at, event) = (at.as_secs_f64(), show::event(event));
            writeln!(text, "{at:10.6} s  {event}").expect("a string takes all");
        }
    }
    text
}
