//! The directory's records in the bucket. Its leader uploads them, and every other node checks that they arrive.
//!
//! A node ships no group before it has decrypted them. Otherwise: 1. one node has another URL or key; 2. its uploads succeed;
//! 3. a restore finds the groups of that node missing.

use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::types::GroupId;
use multiraft_server_backup::Error;
use multiraft_server_backup::archive::{Archive, RECORDS_COPIES};
use multiraft_server_backup::heartbeat::Claim;
use multiraft_server_backup::name::{RecordsName, RecordsPosition};
use multiraft_server_backup::time::Time;
use multiraft_server_cluster::{directory_group, position};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::{Occasion, SECOND, Shipper};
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
    pub(super) fn own_position(&self) -> Option<RecordsPosition> {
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
        let thin = || async {
            if !self.leads_directory() {
                return Ok(());
            }
            self.sync_records(Occasion::Request).await?;
            let thinning = self.work(move |_, archive| archive.thin_records(keep));
            thinning.await
        };
        self.thin_forever((GroupId(0), Duration::ZERO), thin).await;
    }

    /// The directory's leader knows whether the bucket has its newest records.
    pub(super) fn claim_records(&self) {
        let (now, own) = (Time::now(), self.own_position());
        let is_current = |it: &RecordsName| own.is_some_and(|own| own.0 <= it.position.0);
        let newest = self.records.newest().filter(is_current);
        if let Some(RecordsName { position, time }) = newest.filter(|_| self.leads_directory()) {
            let (generation, revision) = position.0;
            self.claim(Claim {
                group: directory_group(generation),
                timeline: generation.into(),
                revision: 0,
                index: revision,
                complete_millis: now.0,
                written_millis: time.0,
            });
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

    /// Finds the newest records in the bucket. The leader uploads its own if they are newer, and so does a node that stops.
    fn compare_records(
        &self,
        archive: &Archive,
        occasion: Occasion,
    ) -> Result<Option<RecordsName>, Error> {
        let known = self.records.newest();
        let may_upload = self.leads_directory() || (occasion == Occasion::Stop && known.is_some());
        let own = self.own_position().filter(|_| may_upload);
        if known.is_none() || occasion == Occasion::RequestForBase {
            archive.create()?;
        }
        let trusted = known.filter(|_| matches!(occasion, Occasion::Interval | Occasion::Stop));
        let listed = archive.list_records(trusted)?;
        let newest = listed.last().map(|object| object.name).or(trusted);
        let mut sound = RECORDS_COPIES;
        if let Some(newest) = newest.filter(|_| trusted.is_none()) {
            match archive.last_records(&listed) {
                // Damage says nothing against this node's settings, and must not end all backups.
                Ok(_) | Err(Error::Damaged { .. }) => {}
                Err(error) => return Err(error),
            }
            let copies = listed.iter().rev().take(RECORDS_COPIES);
            let copies = copies.filter(|copy| copy.name.position == newest.position);
            sound = copies.filter(|it| archive.read_through(it).is_ok()).count();
        }
        let is_due = sound < RECORDS_COPIES
            || occasion == Occasion::RequestForBase
            || newest.map(|name| name.position) < own;
        let Some((_, term)) = own.filter(|_| is_due) else {
            return Ok(newest);
        };
        let records = self.node.gate.backend().catalog().since(0);
        archive.put_records(&records, term).map(Some)
    }
}
