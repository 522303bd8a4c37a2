//! Watches all keys of an etcd, and resumes the watch after a broken connection. `import --follow` replays the events in a group.

use multiraft_proto::mvccpb::Event;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::{RETRY_PERIOD, Source, Target, refused};
use crate::Error;

/// The number of responses that are read ahead. Each has at most 1,000 revisions.
const RESPONSES_QUEUED: usize = 4;

/// The content of one watch response.
pub(super) struct Changes {
    /// The events. A revision is never split between two responses.
    pub events: Vec<Event>,
    /// The source etcd's current revision when it sent the response.
    pub newest: i64,
}

/// A background task that runs the watch. Dropping this handle stops the task.
pub(super) struct Watch {
    changes: mpsc::Receiver<Result<Changes, Error>>,
    _listener: JoinSet<()>,
}

impl Watch {
    /// Starts to watch `source` at this revision. `target` is only used to report warnings.
    pub fn start(source: Source, mut revision: i64, target: Target) -> Self {
        let (sender, changes) = mpsc::channel(RESPONSES_QUEUED);
        let listening = async move {
            let mut has_warned = false;
            while let Err(failure) =
                forward_changes(&source, &mut revision, &mut has_warned, &sender).await
            {
                if !has_warned {
                    target.warn(&format!("{failure}; trying again"));
                    has_warned = true;
                }
                tokio::time::sleep(RETRY_PERIOD).await;
            }
        };
        Self {
            changes,
            _listener: JoinSet::from_iter([listening]),
        }
    }

    /// Returns the next changes. This method is cancel-safe.
    ///
    /// # Errors
    /// The etcd has compacted a revision that is still needed.
    pub async fn next(&mut self) -> Result<Changes, Error> {
        let next = self.changes.recv().await;
        next.unwrap_or_else(|| Err(refused("the watch has ended".to_owned())))
    }
}

/// Opens one watch, and passes its responses to `sender`. `next` is the first revision that is still needed, and advances with the
/// events. Each response clears `has_warned`, so that the caller warns once per outage.
///
/// Returns an error if the watch breaks and should be reopened, and `Ok` if it has ended for good.
async fn forward_changes(
    source: &Source,
    next: &mut i64,
    has_warned: &mut bool,
    sender: &mpsc::Sender<Result<Changes, Error>>,
) -> Result<(), Error> {
    // `link` is a connection to one etcd member. Its `fail_over` methods build an error, and select another member for the retry.
    let link = source.connect().await?;
    // Start one revision early, so that the watch also fails if etcd has compacted exactly at `next`. Older versions (before
    // 3.4.34 and 3.5.16) would otherwise silently omit the deletions of that revision. The replay skips the repeated revision.
    let mut stream = link.watch((*next - 1).max(1)).await?;
    loop {
        let response = stream.next().await;
        let response = response.map_err(|status| link.fail_over(&status))?;
        if response.compact_revision > 0 {
            let message = format!(
                "the etcd may have forgotten a part of revision {next}, its history begins at {}: delete the group and \
                 begin anew",
                response.compact_revision
            );
            // An error only means that the receiver was dropped.
            sender.send(Err(refused(message))).await.ok();
            return Ok(());
        }
        if response.canceled {
            return Err(link.fail_over_with(&response.cancel_reason));
        }
        *has_warned = false;
        let newest = response.header.map_or(0, |header| header.revision);
        let events = response.events;
        if let Some(last) = events.last().and_then(|event| event.kv.as_ref()) {
            *next = last.mod_revision + 1;
        }
        if sender.send(Ok(Changes { events, newest })).await.is_err() {
            return Ok(());
        }
    }
}
