//! A group whose history is shorter than the upload of its base. It must catch up after a gap.

use std::collections::VecDeque;
use std::time::Duration;

use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::{CompactionRequest, PutRequest};
use tokio::time::sleep;
use tonic::Status;

use super::super::RETRY;
use super::super::clients::Client;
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
        let shows = |words| self.await_top(site, words);
        let check = async {
            self.bucket.mood.lock().denies_bases = true;
            drop(
                site.command(&self.program, &format!("backup now {NAME} --base"))
                    .await,
            );
            shows("cannot maintain its backup").await?;
            self.bucket.mood.lock().denies_uploads = true;
            sleep(2 * BASE_TIME).await;
            {
                let mut mood = self.bucket.mood.lock();
                (mood.denies_uploads, mood.denies_bases, mood.base_time) =
                    (false, false, BASE_TIME);
            }
            self.await_slices_after_base(site).await?;
            shows("All is well").await
        };
        tokio::select! {
            checked = check => checked?,
            () = churn(site.client(NAME)) => unreachable!("it has no end"),
        }
        self.bucket.mood.lock().base_time = Duration::ZERO;
        let listed = self
            .program
            .run(&format!("backup list {NAME} {BUCKET}"))
            .await?;
        self.report
            .lock()
            .count("gaps", listed.matches("gap:").count());
        let deletion = format!("group delete {NAME} --confirm {NAME} --now");
        self.insist(site, &deletion).await.map(drop)
    }

    /// Waits until the backup has a write from after this call, and ends with a slice. A backup of bases alone never does.
    async fn await_slices_after_base(&self, site: &Site) -> Result<(), Problem> {
        let (client, patience) = (site.client(NAME), self.patience());
        let earlier = persist(NAME, patience, || put(&client)).await?;
        let has_caught_up = || async {
            let verified = self.verify(NAME).await;
            let row = verified.row(NAME);
            // The bases are listed last, so they include each one that the command has read.
            let base = self.bucket.newest_base().map(|it| it.revision);
            let is_later = base.is_some_and(|it| row["revision"].as_i64() > Some(it.max(earlier)));
            require(verified.is_success && is_later, &(earlier, base, row))
        };
        // One attempt reads the whole chain, which keeps growing.
        persist_with("slices follow the base", patience, patience, has_caught_up).await
    }
}
