//! The list of *spares*, and their file names. The log is a sequence of files, called *segments*. A spare is an unused file that will
//! become a segment. A segment may have an *index file*, a summary that recovery reads instead of the segment.

use std::collections::BTreeSet;
use std::io;

use crate::segment::SegmentId;

/// The name of a file while it is being created.
pub(super) const TMP: &str = "new.tmp";

/// The spares and index files that exist on disk. The mutex around this struct stays locked during the I/O on those files.
pub(super) struct FilePool {
    /// The file names of the spares.
    pub(super) spares: Vec<String>,
    /// The number in the name of the next new spare.
    pub(super) next_spare: u64,
    /// The volume's count of refused requests for disk space, as last read. If that count has risen at the next check, space is short,
    /// and all spares but one are deleted.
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
