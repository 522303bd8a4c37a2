//! A group whose history is shorter than the upload of its base. It must catch up after a gap.

use std::collections::VecDeque;
use std::time::Duration;

use multiraft_proto::etcdserverpb::kv_client::KvClient;
use multiraft_proto::etcdserverpb::{CompactionRequest, PutRequest};
use tokio::time::sleep;

use super::super::RETRY;
use super::super::clients::Client;
use super::{BUCKET, Disaster, Site};
use crate::Problem;
use crate::directory::persist_with;

const NAME: &str = "forgetful";
const KEPT_REVISIONS: usize = 6;
const BASE_TIME: Duration = Duration::from_millis(2500);
/// More than memory keeps of a compacted history.
const VALUE_BYTES: usize = 400_000;

/// Puts and compacts for ever.
async fn churn(client: Client) {
    let (mut kv, mut revisions) = (KvClient::new(client.channel.clone()), VecDeque::new());
    loop {
        let put = kv.put(client.request(PutRequest {
            key: "key".into(),
            value: vec![0; VALUE_BYTES].into(),
            ..PutRequest::default()
        }));
        revisions.extend(put.await.ok().and_then(|it| it.get_ref().header));
        if revisions.len() > KEPT_REVISIONS {
            let compaction = CompactionRequest {
                revision: revisions.pop_front().unwrap_or_default().revision,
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
            // A base alone is too old when it arrives.
            let line = format!(
                "backup verify {NAME} --max-age {}ms {BUCKET}",
                BASE_TIME.as_millis()
            );
            // The age counts from the command's start, and the chain that it reads keeps growing.
            let patience = self.patience();
            persist_with(&line, patience, patience, || self.program.run(&line)).await?;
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
}
