//! The directory's records in the bucket. Its leader uploads them, and every other node checks that they arrive.
//!
//! A node ships no group before it has decrypted them. Otherwise: 1. one node has another URL or key; 2. its uploads succeed;
//! 3. a restore finds the groups of that node missing.

use std::sync::Arc;
use std::time::Duration;

use multiraft_server_backup::Error;
use multiraft_server_backup::archive::Archive;
use multiraft_server_backup::name::{RecordsName, RecordsPosition};
use multiraft_server_cluster::position;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{Occasion, SECOND, Shipper, sleep_until_turn};
use crate::groups::Backend;

pub(super) struct RecordsFeed {
    /// The newest records in the bucket. `None`: this node has not read any.
    pub newest: watch::Sender<Option<RecordsName>>,
    /// The position that the bucket has yet to reach, and the time from which that counts as lag.
    awaited: Mutex<Option<(RecordsPosition, Instant)>>,
    error: Mutex<Option<String>>,
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl RecordsFeed {
    pub fn new() -> Self {
        Self {
            newest: watch::Sender::new(None),
            awaited: Mutex::new(Some((RecordsPosition::default(), Instant::now()))),
            error: Mutex::new(Some(
                "the node is not enrolled in a directory: run `multiraft cluster init`".to_owned(),
            )),
            turn: Arc::default(),
        }
    }

    fn newest(&self) -> Option<RecordsName> {
        *self.newest.borrow()
    }

    /// The lag, and the present failure.
    pub fn trouble(&self) -> (Duration, Option<String>) {
        let lag = self
            .awaited
            .lock()
            .map_or(Duration::ZERO, |(_, since)| since.elapsed());
        (lag, self.error.lock().clone())
    }
}

impl Shipper {
    fn leads_directory(&self) -> bool {
        let group = self.node.gate.backend().records().directory();
        group.and_then(|group| self.node.events.leader(group)) == Some(self.node.about.node)
    }

    /// The position of this node's copy. A node that has just joined has revision 0, and lacks the groups.
    ///
    /// The term makes each leader upload. Otherwise: 1. a node with a wrong URL is elected; 2. it puts the records into its empty
    /// bucket, and ships its groups there; 3. the records do not change, so no other node misses anything.
    fn own_position(&self) -> Option<RecordsPosition> {
        let records = self.node.gate.backend().records();
        let cluster = records.cluster().filter(|cluster| cluster.revision != 0)?;
        Some((
            position(&cluster),
            records.contact().map_or(0, |contact| contact.term),
        ))
    }

    pub(super) async fn ship_records(self: Arc<Self>) {
        let interval = self.settings.interval;
        loop {
            let mut pause = SECOND;
            let stored = self.records.newest().map(|name| name.position);
            let has_failed = self.records.error.lock().is_some();
            if let Some(own) = self
                .own_position()
                .filter(|own| has_failed || stored < Some(*own))
            {
                // Another node sees the leader's upload up to an interval later.
                let delay = if self.leads_directory() {
                    Duration::ZERO
                } else {
                    interval
                };
                let began = Instant::now();
                self.records
                    .awaited
                    .lock()
                    .get_or_insert((own, began + delay));
                pause = match self.sync_records(Occasion::Interval).await {
                    Ok(()) => interval,
                    Err(_) => pause.max(10 * began.elapsed()),
                };
            } else if stored.is_some() {
                *self.records.awaited.lock() = None;
            }
            sleep(pause.min(interval)).await;
        }
    }

    pub(super) async fn thin_records(self: Arc<Self>) {
        let keep = self.settings.keep;
        loop {
            sleep_until_turn(keep.period(), Duration::ZERO).await;
            if self.leads_directory() && self.sync_records(Occasion::Request).await.is_ok() {
                // A failure is counted and logged, and the next turn makes up for it.
                drop(
                    self.work(move |_, archive| archive.thin_records(keep))
                        .await,
                );
            }
        }
    }

    /// Reads the records now, unless this node has done so.
    pub(super) async fn open(self: &Arc<Self>) -> Result<(), Error> {
        if self.records.newest().is_some() {
            return Ok(());
        }
        self.sync_records(Occasion::Interval).await
    }

    pub(super) async fn sync_records(self: &Arc<Self>, occasion: Occasion) -> Result<(), Error> {
        let turn = Arc::clone(&self.records.turn).lock_owned().await;
        let synced = self.work(move |this, archive| {
            let (_turn, directory) = (turn, archive.directory);
            // A new cluster has no records for a moment, which is not worth a warning.
            let newest = this
                .compare_records(archive, occasion)?
                .ok_or(Error::NoRecords { directory });
            Ok(newest.map(|newest| {
                this.records.newest.send_replace(Some(newest));
                this.records
                    .awaited
                    .lock()
                    .take_if(|(position, _)| *position <= newest.position);
            }))
        });
        let synced = synced.await.flatten();
        *self.records.error.lock() = synced.as_ref().err().map(ToString::to_string);
        synced
    }

    /// Finds the newest records in the bucket. The leader uploads its own if they are newer.
    fn compare_records(
        &self,
        archive: &Archive,
        occasion: Occasion,
    ) -> Result<Option<RecordsName>, Error> {
        let (known, own) = (
            self.records.newest(),
            self.own_position().filter(|_| self.leads_directory()),
        );
        if known.is_none() || occasion == Occasion::RequestForBase {
            archive.create()?;
        }
        let trusted = known.filter(|_| occasion == Occasion::Interval);
        let listed = archive.list_records(trusted)?.pop();
        let newest = listed.map(|object| object.name).or(trusted);
        let is_damaged = match listed
            .filter(|_| trusted.is_none())
            .map(|object| archive.read_through(&object))
        {
            // Damage says nothing against this node's settings, and must not end all backups.
            Some(Err(Error::Damaged { .. })) => true,
            read => read.transpose().map(|_| false)?,
        };
        let is_due = is_damaged
            || occasion == Occasion::RequestForBase
            || newest.map(|name| name.position) < own;
        let Some((_, term)) = own.filter(|_| is_due) else {
            return Ok(newest);
        };
        let records = self.node.gate.backend().catalog().since(0);
        archive.put_records(&records, term).map(Some)
    }
}
