//! Reads committed entries from a node's log.

use std::sync::Arc;

use multiraft_engine::block::{Block, Entry};
use multiraft_engine::error::ReadError;
use multiraft_engine::state_machine::StateMachine;
use multiraft_engine::traits::{Log, LogError};
use multiraft_engine::types::{GroupId, Index};
use tokio::task::spawn_blocking;

use crate::error::EntriesError;
use crate::node::Node;

/// The size after which one call stops reading.
const MAX_BYTES: usize = 1 << 20;

/// Reading the log.
impl<M: StateMachine> Node<M> {
    /// Returns a group's committed entries from the index `from` on, as [`StateMachine::apply`] has received them. They include no-ops
    /// and configuration changes. The first entry of a log has the index 1.
    ///
    /// A command of a [session](Self::propose_once) appears with a prefix that has its session id and sequence number. It appears once for
    /// each attempt that was logged. Pass the payloads of the whole log to [`apply_once`](crate::apply_once) with a store of your own to
    /// get each command once.
    ///
    /// The result ends at this node's applied index, or after about 1 MiB. It is empty if `from` is not applied yet. To follow a log,
    /// [wait](Self::wait_applied) for the next index, and call again.
    ///
    /// The log keeps only recent entries: see [`Config::retain_entries`](crate::settings::Config::retain_entries). A member that has
    /// joined lacks the entries before its first snapshot.
    ///
    /// # Errors
    /// [`EntriesError::Compacted`] if the log no longer has the entry at `from`.
    pub async fn entries(&self, group: u32, from: Index) -> Result<Vec<Entry>, EntriesError> {
        let (group, index) = (GroupId(group), from.max(Index(1)));
        let status = self.host.serving_status(group).await?;
        let compacted = |first| EntriesError::Compacted { index, first };
        if index < status.first {
            return Err(compacted(status.first));
        }
        // The commit index would be too high: the write that replaces a deposed leader's entries may not have reached the log yet.
        if index > status.applied {
            return Ok(Vec::new());
        }
        let log = Arc::clone(&self.log);
        let reading = spawn_blocking(move || log.read(group, index, status.applied, MAX_BYTES));
        let blocks = match reading.await.map_err(|_| ReadError::Stopped)? {
            Ok(blocks) => blocks,
            Err(LogError::Compacted { first, .. }) => return Err(compacted(first)),
            Err(error) => return Err(EntriesError::Log(error)),
        };
        // A former witness has stored these entries without their payloads.
        if let Some(block) = blocks.iter().rfind(|block| block.is_headers_only()) {
            return Err(compacted(block.last().next()));
        }
        Ok(blocks.iter().flat_map(Block::entries).collect())
    }
}
