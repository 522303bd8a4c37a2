//! Backs up the cluster's metadata to the bucket (the backup's object storage). `Shipper`, the node's backup uploader, runs this code.
//!
//! The metadata consists of *records* of nodes and groups. They are kept by a Raft group, the *directory*, and each node has a
//! copy. The directory's leader uploads the records, and every other node checks that they appear in the bucket.
//!
//! `ship_records` is the main loop. It calls `sync_records` whenever the bucket may differ from this node's copy. That function:
//! 1. lists the stored records, and reads the newest ones;
//! 2. checks that this node's records *descend* from the stored ones, which means that they continue the same history;
//! 3. uploads this node's records if they are newer. Records that do not descend from the stored ones, as after a rollback of the
//!    leader's disk, begin a new *timeline* (a branch of the backup's history).
//!
//! Only a node that may upload runs steps 2 and 3.
//!
//! Two terms describe how new the records are:
//! - The *version* is `(generation, revision)`. Each change raises the revision. Each recovery of the directory from a lost quorum
//!   raises the generation.
//! - The *position* is `(version, term)`, with the Raft term of the directory's leader.
//!
//! A `RecordsName` is the name of one stored copy of the records. It holds a timeline, a position and the time of the upload.
//! `RecordsName::in_directory` returns that position.

use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::types::GroupId;
use multiraft_proto::cluster::Records;
use multiraft_server_backup::Error;
use multiraft_server_backup::archive::{Archive, RECORDS_COPIES};
use multiraft_server_backup::heartbeat::Claim;
use multiraft_server_backup::name::{RecordsName, RecordsPosition};
use multiraft_server_backup::rollback::{descends, is_left_out};
use multiraft_server_backup::time::Time;
use multiraft_server_cluster::{directory_group, position};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{QUORUM_TIMEOUT, SECOND, Shipper, Trigger, WHOLE_NODE};
use crate::groups::Backend;

/// The time between two checks of whether a new leader has loaded its records.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

fn version_of((version, _term): RecordsPosition) -> (u32, u64) {
    version
}

/// The state of the backup of the records on this node.
pub(super) struct RecordsFeed {
    /// The name of the newest records in the bucket. `None` if this node has not read any.
    pub newest: watch::Sender<Option<RecordsName>>,
    /// The newest records in the bucket that this node's records are known to descend from.
    verified_ancestor: Mutex<Option<RecordsName>>,
    /// The position that the bucket has yet to reach, and the time from which the delay counts as lag.
    pending_upload: Mutex<Option<(RecordsPosition, Instant)>>,
    /// The error of the last attempt, if it failed.
    error: Mutex<Option<String>>,
    /// Allows only one `sync_records` at a time.
    sync_lock: Arc<tokio::sync::Mutex<()>>,
}

impl RecordsFeed {
    pub fn new() -> Self {
        Self {
            newest: watch::Sender::new(None),
            verified_ancestor: Mutex::default(),
            pending_upload: Mutex::new(Some((RecordsPosition::default(), Instant::now()))),
            error: Mutex::new(Some(
                "the node is not enrolled in a directory: run `multiraft cluster init`".to_owned(),
            )),
            sync_lock: Arc::default(),
        }
    }

    fn newest(&self) -> Option<RecordsName> {
        *self.newest.borrow()
    }

    /// Whether this node has read any records from the bucket since its start.
    pub fn has_read_bucket(&self) -> bool {
        self.newest().is_some()
    }

    /// Whether this node's records are known to descend from the newest ones in the bucket.
    fn descends_from_newest(&self) -> bool {
        *self.verified_ancestor.lock() == self.newest()
    }

    /// Returns how long the bucket has been behind, and the error of the last attempt if it failed.
    pub fn lag_and_error(&self) -> (Duration, Option<String>) {
        let lag = self
            .pending_upload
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

    /// Returns the position of this node's copy of the records. Returns `None` if the node is not enrolled, or has just joined and so
    /// has revision 0 and lacks the groups.
    ///
    /// The position includes the leader's term, so that the other nodes expect an upload from each new leader. Without the term, this
    /// failure would stay hidden:
    /// 1. A node with a wrong bucket URL is elected.
    /// 2. It uploads the records and its groups to its own empty bucket.
    /// 3. The records do not change, so no other node notices a missing upload.
    pub(super) fn own_records_position(&self) -> Option<RecordsPosition> {
        let records = self.node.gate.backend().records();
        let cluster = records.cluster().filter(|cluster| cluster.revision != 0)?;
        Some((
            position(&cluster),
            records.contact().map_or(0, |contact| contact.term),
        ))
    }

    /// Keeps the bucket's records up to date with this node's copy. Never returns.
    pub(super) async fn ship_records(self: Arc<Self>) {
        let interval = self.settings.interval;
        loop {
            let mut pause = SECOND;
            let stored_position = self.records_feed.newest().map(RecordsName::in_directory);
            // The bucket must be checked after a failure, and by a leader that has not verified the bucket's newest records.
            let needs_check = self.records_feed.error.lock().is_some()
                || (self.leads_directory() && !self.records_feed.descends_from_newest());
            // The bucket may be behind this node, or have a later version than this node.
            let differs_from_bucket = |own: RecordsPosition| {
                stored_position
                    .is_none_or(|stored| stored < own || version_of(stored) > version_of(own))
            };
            if let Some(own) = self.own_records_position()
                && (needs_check || differs_from_bucket(own))
            {
                // A node that does not lead sees the leader's upload up to an interval later.
                let delay = if self.leads_directory() {
                    Duration::ZERO
                } else {
                    interval
                };
                let started_at = Instant::now();
                self.records_feed
                    .pending_upload
                    .lock()
                    .get_or_insert((own, started_at + delay));
                // The pause after a failure is ten times as long as the failed attempt, at least a second, and at most an interval.
                pause = match self.sync_records(Trigger::Interval).await {
                    Ok(()) => interval,
                    Err(_) => pause.max(10 * started_at.elapsed()),
                };
            } else if stored_position.is_some() {
                *self.records_feed.pending_upload.lock() = None;
            }
            sleep(pause.min(interval)).await;
        }
    }

    /// Periodically deletes old copies of the records, if this node leads the directory.
    pub(super) async fn prune_records(self: Arc<Self>) {
        let keep = self.settings.keep;
        let prune = || async {
            if !self.leads_directory() {
                return Ok(());
            }
            self.sync_records(Trigger::Request).await?;
            if !self.records_feed.descends_from_newest() {
                return Ok(());
            }
            let pruning = self.with_archive(move |_, archive| archive.thin_records(keep));
            pruning.await
        };
        // `WHOLE_NODE` attributes a failure to the node instead of a group. The zero lead time runs the job as each period ends.
        self.prune_periodically(WHOLE_NODE, Duration::ZERO, prune)
            .await;
    }

    /// Adds a *claim* to the next backup heartbeat, the status object that this node uploads periodically. The claim states that the
    /// bucket has the newest records. Only the directory's leader makes it.
    pub(super) fn claim_records(&self) {
        let (now, own) = (Time::now(), self.own_records_position());
        let is_current = |stored: &RecordsName| {
            own.is_some_and(|own| version_of(own) <= version_of(stored.in_directory()))
        };
        let newest = self
            .records_feed
            .verified_ancestor
            .lock()
            .filter(is_current);
        if let Some(name) = newest.filter(|_| self.leads_directory()) {
            let (generation, revision) = version_of(name.in_directory());
            // Unlike `in_directory`, the raw field `position` packs the timeline into the generation's high bits.
            let (timeline_and_generation, _) = version_of(name.position);
            // `Claim` is designed for key-value groups. The directory leaves `revision` at 0, and puts its own revision into `index`.
            self.record_claim(Claim {
                // `directory_group` returns the id of the directory's Raft group in a generation.
                group: directory_group(generation),
                timeline: timeline_and_generation.into(),
                revision: 0,
                index: revision,
                complete_millis: now.0,
                written_millis: name.time.0,
            });
        }
    }

    /// Reads the records from the bucket, unless this node has done so already. A successful read proves that the node's URL and key
    /// are right.
    ///
    /// A node uploads no group before that proof. With a wrong URL or key its uploads could succeed, but a restore would lack them.
    pub(super) async fn ensure_records_read(self: &Arc<Self>) -> Result<(), Error> {
        if self.records_feed.has_read_bucket() {
            return Ok(());
        }
        self.sync_records(Trigger::Interval).await
    }

    /// Runs [`Self::find_or_upload_newest_records`] on a blocking thread, and stores its result.
    pub(super) async fn sync_records(self: &Arc<Self>, trigger: Trigger) -> Result<(), Error> {
        let sync_lock = Arc::clone(&self.records_feed.sync_lock).lock_owned().await;
        let synced = self.with_archive(move |this, archive| {
            let (_guard, directory) = (sync_lock, archive.directory);
            let Some(newest) = this.find_or_upload_newest_records(archive, trigger)? else {
                // A new cluster has no records for a moment. `with_archive` counts and logs only an outer `Err`, so this one is
                // wrapped in `Ok`.
                return Ok(Err(Error::NoRecords { directory }));
            };
            this.records_feed.newest.send_replace(Some(newest));
            this.records_feed
                .pending_upload
                .lock()
                .take_if(|(position, _)| *position <= newest.in_directory());
            Ok(Ok(()))
        });
        let synced = synced.await.flatten();
        *self.records_feed.error.lock() = synced.as_ref().err().map(ToString::to_string);
        synced
    }

    /// Returns the name of the newest records in the bucket.
    /// The directory's leader, or a stopping node, first uploads its own records if they are newer.
    fn find_or_upload_newest_records(
        &self,
        archive: &Archive,
        trigger: Trigger,
    ) -> Result<Option<RecordsName>, Error> {
        let last_seen = self.records_feed.newest();
        let may_upload =
            self.leads_directory() || (trigger == Trigger::Stop && last_seen.is_some());
        let may_upload = may_upload && self.own_records_position().is_some();
        if last_seen.is_none() {
            archive.bucket.check_round_trip()?;
        }
        // `create` makes the cluster's folder in a `file://` bucket. `RequestForBase` is the operator's request for a full backup.
        if last_seen.is_none() || trigger == Trigger::RequestForBase {
            archive.create()?;
        }
        // A listing normally covers only the objects after `last_seen`. `list_after` is `None` for a complete listing, which is needed if:
        // - the call comes from an operator's request, or from `prune_records`;
        // - this node may upload, but has not verified that its records descend from `last_seen`;
        // - the last attempt has failed;
        // - the object `last_seen` has vanished.
        let list_after = last_seen.filter(|last_seen| {
            matches!(trigger, Trigger::Interval | Trigger::Stop)
                && (self.records_feed.descends_from_newest() || !may_upload)
                && self.records_feed.error.lock().is_none()
                && !archive.has_vanished(*last_seen)
        });
        let listed = archive.list_records(list_after)?;
        let newest = listed.last().map(|object| object.name).or(list_after);
        if list_after.is_some() && !may_upload {
            return Ok(newest);
        }
        // The content of the newest readable records, if they are on the newest timeline.
        let stored = match archive.last_records(&listed) {
            Ok((index, records)) => {
                let is_on_newest_timeline =
                    Some(listed[index].name.timeline()) == newest.map(RecordsName::timeline);
                is_on_newest_timeline.then_some(records)
            }
            // A damaged object does not show that this node's settings are wrong, and must not stop all backups.
            Err(Error::Damaged { .. } | Error::NoRecords { .. }) => None,
            Err(error) => return Err(error),
        };
        let mut forces_upload = trigger == Trigger::RequestForBase;
        if list_after.is_none() {
            // `ids` learns from a complete listing which group ids the backup has used.
            self.ids.on_listing(archive, &listed, stored.as_ref())?;
            // Each version of the records is stored in several copies. It is uploaded again if one of them is missing or
            // unreadable.
            let last_objects = listed.iter().rev().take(RECORDS_COPIES);
            let readable_copies = last_objects
                .filter(|copy| Some(copy.name.position) == newest.map(|name| name.position))
                .filter(|copy| archive.read_through(copy).is_ok());
            forces_upload |= readable_copies.count() < RECORDS_COPIES;
        }
        // `timeline` is the timeline to upload to, or `None` if this node must not upload.
        let timeline = match newest {
            _ if !may_upload => None,
            None => Some(0),
            Some(newest) => self.records_timeline(archive, newest, stored.as_ref(), trigger)?,
        };
        let Some((timeline, own)) = timeline.zip(self.own_records_position()) else {
            return Ok(newest);
        };
        let (_, term) = own;
        // The records are uploaded, unless the bucket has enough readable copies of this position or a later one.
        let verified_ancestor = match newest {
            Some(name)
                if !forces_upload && (name.timeline(), name.in_directory()) >= (timeline, own) =>
            {
                name
            }
            Some(_) | None => archive.put_records_on(timeline, &self.own_records(), term)?,
        };
        *self.records_feed.verified_ancestor.lock() = Some(verified_ancestor);
        Ok(Some(verified_ancestor))
    }

    fn own_records(&self) -> Records {
        self.node.gate.backend().catalog().since(0)
    }

    /// Returns the timeline to which this node's records belong. `None` if only the directory's leader can decide that.
    ///
    /// `newest` names the newest records in the bucket, and `stored` is their content.
    fn records_timeline(
        &self,
        archive: &Archive,
        newest: RecordsName,
        stored: Option<&Records>,
        trigger: Trigger,
    ) -> Result<Option<u32>, Error> {
        let stored_version = version_of(newest.in_directory());
        let continues_bucket_history = || {
            self.own_records_position()
                .is_some_and(|own| version_of(own) >= stored_version)
                && stored.is_none_or(|stored| descends(&self.own_records(), stored))
        };
        // `continues_bucket_history` may be false merely because this node's copy is stale. The copy catches up while the node confirms
        // its leadership, so the closure is called again afterwards. `wait` blocks this thread on the future.
        let is_confirmed_leader =
            !continues_bucket_history() && archive.bucket.wait(self.confirm_leadership())?;
        if continues_bucket_history() {
            return Ok(Some(newest.timeline()));
        }
        if !self.leads_directory() {
            return Ok(None);
        }
        if !is_confirmed_leader {
            let (generation, revision) = stored_version;
            return Err(Error::Ahead {
                group: directory_group(generation),
                index: revision,
            });
        }
        // A node that a recovery of the directory has declared lost must not begin a timeline. The lost nodes could start again and
        // elect a leader of their old directory, whose records would then hide those of the recovered cluster.
        let node = self.node.about.node.get();
        if stored.is_some_and(|stored| is_left_out(node, &self.own_records(), stored))
            && trigger != Trigger::RequestForBase
        {
            return Err(Error::Retired);
        }
        tracing::warn!(
            "the bucket has another history of the directory, so a new timeline begins: `multiraft backup list` shows the dropped groups"
        );
        Ok(Some(newest.timeline() + 1))
    }

    /// Whether this node leads the directory with a quorum, and its copy has all records of the log.
    async fn confirm_leadership(&self) -> bool {
        let (node, records) = (&self.node, self.node.gate.backend().records());
        let Some(group) = records.directory().filter(|_| self.leads_directory()) else {
            return false;
        };
        // Each node fetches its copy from the directory's leader, and the leader fetches it from itself. `contact` describes the last
        // response. The copy is complete once that response comes from this node in the current term.
        let has_loaded = || {
            let term = node.events.term(group).map(|term| term.0);
            records.contact().is_some_and(|contact| {
                contact.leader == node.about.node && Some(contact.term) == term
            })
        };
        let loading = async {
            while !has_loaded() {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(QUORUM_TIMEOUT, loading).await.is_ok()
            && node
                .host
                .read_index_within(group, QUORUM_TIMEOUT)
                .await
                .is_ok()
            && has_loaded()
    }

    /// Whether the current directory counts this node's replica as a member of its group.
    /// The result is false if this node's directory has an older generation than the one in the bucket.
    pub(super) fn is_confirmed_member(&self, group: GroupId) -> bool {
        let records = self.node.gate.backend().records();
        let stored_version = self
            .records_feed
            .newest()
            .map(|name| version_of(name.in_directory()));
        let stored_generation = stored_version.map(|(generation, _)| generation);
        // A replica is sealed if its group is deleted, or a quorum recovery has left it out.
        records.recent_leader_contact().is_some()
            && stored_generation <= records.cluster().map(|own| own.generation)
            && !records.is_sealed(group, self.node.about.node)
    }
}
