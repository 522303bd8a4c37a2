//! All changes of an etcd, through broken connections.

use multiraft_proto::mvccpb::Event;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::{RETRY_PERIOD, Source, Target, refused};
use crate::Error;

/// Responses read ahead; one has 1,000 revisions at most.
const RESPONSES_QUEUED: usize = 4;

/// What the etcd has told at once.
pub(super) struct Changes {
    /// All of each of their revisions.
    pub events: Vec<Event>,
    /// The newest revision of the etcd.
    pub newest: i64,
}

/// The task that listens. Dropping it ends it.
pub(super) struct Watch {
    changes: mpsc::Receiver<Result<Changes, Error>>,
    _listener: JoinSet<()>,
}

impl Watch {
    /// Listens from this revision on.
    pub fn start(source: Source, mut revision: i64, target: Target) -> Self {
        let (sender, changes) = mpsc::channel(RESPONSES_QUEUED);
        let listening = async move {
            let mut is_told = false;
            while let Err(failure) = listen(&source, &mut revision, &mut is_told, &sender).await {
                if !is_told {
                    target.warn(&format!("{failure}; trying again"));
                    is_told = true;
                }
                tokio::time::sleep(RETRY_PERIOD).await;
            }
        };
        Self {
            changes,
            _listener: JoinSet::from_iter([listening]),
        }
    }

    /// What it has told next. Dropping the future loses nothing.
    ///
    /// # Errors
    /// The history that is needed is gone.
    pub async fn next(&mut self) -> Result<Changes, Error> {
        let next = self.changes.recv().await;
        next.unwrap_or_else(|| Err(refused("the watch has ended".to_owned())))
    }
}

/// Listens until the connection breaks, or there is nothing more to say.
async fn listen(
    source: &Source,
    next: &mut i64,
    is_told: &mut bool,
    to: &mpsc::Sender<Result<Changes, Error>>,
) -> Result<(), Error> {
    let link = source.connect().await?;
    // From the one before: older etcds (before 3.4.34 and 3.5.16) forget with a compaction at a revision also what that very
    // revision has deleted, and tell the rest of it as if it were all. So that compaction must count.
    let mut watched = link.watch((*next - 1).max(1)).await?;
    loop {
        let response = watched.next().await;
        let response = response.map_err(|status| link.failure(&status))?;
        if response.compact_revision > 0 {
            let message = format!(
                "the etcd may have forgotten a part of revision {next}, its history begins at {}: delete the group and \
                 begin anew",
                response.compact_revision
            );
            to.send(Err(refused(message))).await.ok(); // nobody listens any more
            return Ok(());
        }
        if response.canceled {
            return Err(link.refusal(&response.cancel_reason));
        }
        *is_told = false;
        let newest = response.header.map_or(0, |header| header.revision);
        let events = response.events;
        if let Some(last) = events.last().and_then(|event| event.kv.as_ref()) {
            *next = last.mod_revision + 1;
        }
        if to.send(Ok(Changes { events, newest })).await.is_err() {
            return Ok(());
        }
    }
}
