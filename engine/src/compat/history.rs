//! Stores and sends a [`HistorySummary`] inside a [`Membership`], so that earlier releases can still decode the data.
//!
//! Two logs can have different entries at the same index and term, for example if a group was created twice. Replicas detect that
//! by comparing summaries of their logs ([`crate::raft::extensions::lineage`]). A summary has the replica's commit index, and a
//! **mark** for each recent term: the term, its first index, the previous term, and a random number that its leader has drawn.
//!
//! A summary is stored in the group's metadata on disk, and is sent to peers in `Message::Removed`. Neither encoding can gain a
//! field without breaking earlier releases, but both contain a membership. The summary therefore travels with that membership:
//!
//! 1. `Membership::with_history_summary` attaches the summary.
//! 2. The membership's encoder adds it as a [note](super::notes): an optional text field, which earlier releases skip.
//! 3. After decoding, `Membership::take_history_summary` detaches it.
//!
//! The note's text is hexadecimal numbers, separated by spaces: a head of six numbers, and then four for each mark.

use std::hash::{Hash, Hasher};

use bytes::Bytes;

use super::notes::Note;
use crate::raft::extensions::lineage::{HistorySummary, Lineage, MAX_MARKS, Mark, RETAINED_MARKS};
use crate::raft::membership::Membership;
use crate::types::{Index, Term};

/// A summary that is attached to a membership for storage or transmission. Comparisons of memberships ignore it.
#[derive(Debug, Clone, Default)]
pub(crate) struct AttachedSummary {
    summary: Option<Box<HistorySummary>>,
}

impl PartialEq for AttachedSummary {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for AttachedSummary {}

impl Hash for AttachedSummary {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl AttachedSummary {
    /// Adds the summary to an encoded membership.
    pub(crate) fn write(&self, encoded: Bytes) -> Bytes {
        match &self.summary {
            Some(summary) => Note::History.add_text(encoded, summary.encode()),
            None => encoded,
        }
    }

    /// Reads what [`Self::write`] added.
    pub(crate) fn read(encoded: &[u8]) -> Self {
        let text = Note::History.find_text(encoded);
        let summary = text.and_then(|text| HistorySummary::decode(&text));
        Self {
            summary: summary.map(Box::new),
        }
    }
}

impl Membership {
    /// Attaches a summary.
    ///
    /// A new private field in `Membership` itself would break the public API. The summary is therefore kept inside the existing field
    /// `formats`, whose other contents are unrelated to it.
    pub(crate) fn with_history_summary(mut self, summary: HistorySummary) -> Self {
        self.formats.history_summary.summary = Some(Box::new(summary));
        self
    }

    pub(crate) fn history_summary(&self) -> Option<&HistorySummary> {
        self.formats.history_summary.summary.as_deref()
    }

    pub(crate) fn take_history_summary(&mut self) -> Option<HistorySummary> {
        self.formats
            .history_summary
            .summary
            .take()
            .map(|summary| *summary)
    }

    /// Replaces a stored membership by a newer one, and keeps the attached summary.
    pub(crate) fn replace_keeping_history(&mut self, mut newer: Self) {
        newer.formats.history_summary = std::mem::take(&mut self.formats.history_summary);
        *self = newer;
    }
}

impl HistorySummary {
    /// Returns the text of the note.
    pub(crate) fn encode(&self) -> String {
        let (commit_index, commit_term) = self.commit;
        let head = [
            // The random number of the leader that wrote entry 1, or `u64::MAX` if it is unknown.
            self.lineage.founding.map_or(u64::MAX, u64::from),
            commit_index.0,
            commit_term.0,
            // Whether the replica that sends the summary is the leader.
            u64::from(self.leads),
            // The nonce of the request to which the summary responds, or 0.
            self.nonce,
            // If the sender is the leader, the last index that the receiver has acknowledged to it.
            self.acknowledged.0,
        ];
        // Release 0.4.0 reads only the first `RETAINED_MARKS` marks, and must get the newest ones. Those are therefore written first,
        // and the older ones follow. `decode` restores the order.
        let marks = &self.lineage.marks;
        let (older, newest) = marks.split_at(marks.len().saturating_sub(RETAINED_MARKS));
        let marks = newest.iter().chain(older).flat_map(|mark| {
            [
                mark.term.0,
                mark.first_index.0,
                mark.previous_term.0,
                u64::from(mark.random),
            ]
        });
        let numbers = head.into_iter().chain(marks);
        let words: Vec<String> = numbers.map(|number| format!("{number:x}")).collect();
        words.join(" ")
    }

    /// Reads what [`Self::encode`] wrote.
    pub(crate) fn decode(text: &str) -> Option<Self> {
        let words = text.split(' ');
        let mut numbers = words.map(|word| u64::from_str_radix(word, 16).ok());
        let mut next = || numbers.next().flatten();
        let founding = u32::try_from(next()?).ok(); // `u64::MAX` becomes `None`
        let commit = (Index(next()?), Term(next()?));
        let (leads, nonce, acknowledged) = (next()? == 1, next()?, Index(next()?));
        let marks = std::iter::from_fn(|| {
            Some(Mark {
                term: Term(next()?),
                first_index: Index(next()?),
                previous_term: Term(next()?),
                random: u32::try_from(next()?).ok()?,
            })
        });
        let mut marks: Box<[Mark]> = marks.take(MAX_MARKS).collect();
        marks.sort_by_key(|mark| mark.term);
        Some(Self {
            lineage: Lineage { founding, marks },
            commit,
            leads,
            nonce,
            acknowledged,
        })
    }
}
