//! The list of *spares*, which are unused files for later segments, and the names of such files.

use std::collections::BTreeSet;
use std::io;

use crate::segment::SegmentId;

/// The name of a file while it is being created.
pub(super) const TMP: &str = "new.tmp";

/// The spare files and index files on disk. Its lock is held during I/O.
pub(super) struct FilePool {
    pub(super) spares: Vec<String>,
    /// The number in the name of the next new spare.
    pub(super) next_spare: u64,
    /// The account's count of refused requests for space, as of the last round of background work. An increase means that other work
    /// needs the space of the optional spares.
    pub(super) refusals: u64,
    /// The segments that have an index file.
    pub(super) indexed: BTreeSet<SegmentId>,
}

impl FilePool {
    /// Returns an unused file name for a spare.
    pub(super) fn new_name(&mut self) -> String {
        let name = format!("spare-{}.seg", self.next_spare);
        self.next_spare += 1;
        name
    }
}

/// Returns the number in a spare's file name, or `None` for any other file.
pub(crate) fn spare_number(name: &str) -> Option<u64> {
    name.strip_prefix("spare-")?
        .strip_suffix(".seg")?
        .parse()
        .ok()
}

/// Returns whether this is the name of a file whose creation a crash has interrupted.
pub(crate) fn is_half_made(name: &str) -> bool {
    name == TMP
}

/// Treats "not found" as success when a file is removed or recycled. An operator may have deleted it.
pub(super) fn ignore_missing(error: io::Error) -> io::Result<()> {
    if error.kind() == io::ErrorKind::NotFound {
        return Ok(());
    }
    Err(error)
}
