//! The names of snapshot files. They are built only from numbers, so no text from a peer or a state machine becomes a path.
//!
//! ```text
//! 7-12345.snap            a complete and durable snapshot of group 7, up to index 12345
//! 7-12345.snap.damaged    corrupt, and kept for diagnosis; at most one for each group
//! 7-12345-3.snap.tmp      being written; the serial number 3 is unique within the process; a leftover is deleted at the next start
//! ```
//! A complete file's name has no serial number, so a group has at most one for each index. Files with other names are ignored.

use multiraft_engine::types::{GroupId, Index};

const COMPLETE: &str = ".snap";
const DAMAGED: &str = ".snap.damaged";
const TEMPORARY: &str = ".snap.tmp";

/// A parsed file name: the group, the snapshot's last index, and for a temporary file its serial number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Name {
    Temporary(GroupId, Index, u64),
    Damaged(GroupId, Index),
    Complete(GroupId, Index),
}

impl Name {
    /// Parses a file name. Returns `None` if it is not that of a snapshot file.
    pub(crate) fn from_file_name(name: &str) -> Option<Self> {
        let (stem, ending) = name.split_at_checked(name.find('.')?)?;
        let mut numbers = stem.split('-').map(str::parse::<u64>);
        let group = GroupId(u32::try_from(numbers.next()?.ok()?).ok()?);
        let index = Index(numbers.next()?.ok()?);
        let number = numbers.next().transpose().ok()?;
        let parsed = match (ending, number) {
            (COMPLETE, None) => Self::Complete(group, index),
            (DAMAGED, None) => Self::Damaged(group, index),
            (TEMPORARY, Some(number)) => Self::Temporary(group, index, number),
            _ => return None,
        };
        // Only the canonical spelling is accepted: no sign, no leading zeros, and no further parts.
        (parsed.file_name() == name).then_some(parsed)
    }

    /// Formats the file name.
    pub(crate) fn file_name(self) -> String {
        match self {
            Self::Complete(group, index) => format!("{group}-{index}{COMPLETE}"),
            Self::Damaged(group, index) => format!("{group}-{index}{DAMAGED}"),
            Self::Temporary(group, index, number) => {
                format!("{group}-{index}-{number}{TEMPORARY}")
            }
        }
    }
}
