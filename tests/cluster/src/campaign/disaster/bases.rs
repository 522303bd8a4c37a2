//! A group whose history is shorter than the upload of its base. It must catch up after a gap.
//!
//! Slices must therefore go on during that upload. The bucket accepts the base only after such a slice, so a node without that rule fails
//! at any speed of the machine.

use std::collections::VecDeque;
use std::time::Duration;

use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::{CompactionRequest, PutRequest};
use tokio::time::sleep;
use tonic::Status;

use super::super::RETRY;
use super::super::clients::Client;
use super::bucket::{Bases, Mood};
use super::{BUCKET, Disaster, Site};
use crate::Problem;
use crate::directory::{persist, persist_with, require};

const NAME: &str = "forgetful";
const KEPT_REVISIONS: usize = 6;
const BASE_TIME: Duration = Duration::from_millis(2500);
/// More than memory keeps of a compacted history.
const VALUE_BYTES: usize = 400_000;

/// Overwrites the group's one key, and returns the new revision.
async fn put(client: &Client) -> Result<i64, Status> {
    let request = client.request(PutRequest {
        key: "key".into(),
        value: vec![0; VALUE_BYTES].into(),
        ..PutRequest::default()
    });
    let response = KvClient::new(client.channel.clone()).put(request).await?;
    Ok(response.get_ref().header.unwrap_or_default().revision)
}

/// Puts and compacts for ever.
async fn churn(client: Client) {
    let (mut kv, mut revisions) = (KvClient::new(client.channel.clone()), VecDeque::new());
    loop {
        revisions.extend(put(&client).await.ok());
        if revisions.len() > KEPT_REVISIONS {
            let compaction = CompactionRequest {
                revision: revisions.pop_front().unwrap_or_default(),
                physical: true,
            };
            drop(kv.compact(client.request(compaction)).await);
        }
        sleep(RETRY).await;
    }
}

impl Disaster {
    pub(super) async fn check_bases(&self, site: &Site) -> Result<(), Problem> {
        self.insist(site, &format!("group create {NAME}")).await?;
        self.insist(site, "backup now").await?;
        let usual = self.bucket.mood.lock().clone();
        let shows = |words| self.await_top(site, words);
        let check = async {
            self.bucket.mood.lock().bases = Bases::Denied;
            drop(
                site.command(&self.program, &format!("backup now {NAME} --base"))
                    .await,
            );
            shows("cannot maintain its backup").await?;
            self.cause_gap(site, &usual).await?;
            shows("All is well").await
        };
        tokio::select! {
            checked = check => checked?,
            () = churn(site.client(NAME)) => unreachable!("it has no end"),
        }
        *self.bucket.mood.lock() = usual;
        let deletion = format!("group delete {NAME} --confirm {NAME} --now");
        self.insist(site, &deletion).await.map(drop)
    }

    /// Repeats ever longer outages of the bucket until one leaves a gap. The backup must catch up after each.
    ///
    /// A leader drops compacted changes in the background, so a short outage may leave none.
    async fn cause_gap(&self, site: &Site, usual: &Mood) -> Result<(), Problem> {
        let (client, mut outage) = (site.client(NAME), 2 * BASE_TIME);
        loop {
            self.bucket.mood.lock().denies_uploads = true;
            sleep(outage).await;
            let missed = persist(NAME, self.patience(), || put(&client)).await?;
            *self.bucket.mood.lock() = Mood {
                bases: Bases::Slow(BASE_TIME),
                ..usual.clone()
            };
            self.await_backup_beyond(missed).await?;
            let line = format!("backup list {NAME} {BUCKET}");
            let gaps = self.program.run(&line).await?.matches("gap:").count();
            if gaps > 0 {
                self.report.lock().count("gaps", gaps);
                return Ok(());
            }
            if outage > self.patience() {
                return Err(Problem(format!("bases: no gap after {outage:?}")));
            }
            outage *= 2;
        }
    }

    async fn await_backup_beyond(&self, revision: i64) -> Result<(), Problem> {
        let has_caught_up = || async {
            let verified = self.verify(NAME).await;
            let row = verified.row(NAME);
            let is_beyond = row["revision"].as_i64() > Some(revision);
            require(verified.is_success && is_beyond, row)
        };
        // One attempt reads the whole chain, which keeps growing.
        let what = format!("a backup beyond revision {revision}");
        persist_with(&what, self.patience(), self.patience(), has_caught_up).await
    }
}
