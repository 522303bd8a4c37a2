//! Backups in etcd's format: the database file that `etcdctl snapshot save` downloads, and from which a new group can start.
//!
//! The file is a bbolt database (see `bolt`) with the following buckets. Numbers are big endian. In a transfer, the file is
//! followed by its SHA-256.
//!
//! ```text
//! bucket    key                                            value                   counterpart in a group
//! key       revision u64, '_', sub u64, 't' if deleted     KeyValue                one change of a key
//! lease     id u64                                         leasepb.Lease           one lease
//! auth …                                                                           users and roles (module `auth`)
//! meta      scheduledCompactRev, finishedCompactRev        a revision, as above    the compacted revision
//!           consistent_index, term                         u64, u64                the source's last entry
//! alarm, cluster, members, members_removed                                         none: these buckets stay empty
//! ```
//! A revision's `main` part numbers a write request, and its `sub` part numbers the changes within that request.
//!
//! etcd 3.6 also writes a `storageVersion` in `meta`, which keeps etcd 3.4 from starting. This module omits it, so the file has
//! the format of 3.5, which all three versions accept.
//!
//! The submodules:
//! - `save` writes such a file from a group, and `restore` reads one.
//! - [`migrate`] reads `MRBACKUP` files, whose format is no longer written.
//! - `state` writes the new group's snapshot for both readers. `users` gives it the users of the group that it replaces.
//! - `slice` writes the streams of the continuous backup: full copies of a group, and its later changes. `join` merges them for a
//!   restore.
//! - `salvage` writes a backup from a damaged store.

use std::io::{self, Read, Seek};

use super::rows::Revision;

mod auth;
pub mod join;
pub mod migrate;
mod restore;
mod salvage;
mod save;
pub mod slice;
mod state;
mod users;

pub use restore::{import, restore};
pub use salvage::{Salvaged, salvage};
pub use save::Backup;
pub use state::{BEGINNING, Bump, Imported, Restored};
pub use users::Users;

/// The first bytes of the file that `multiraft etcd`, the drop-in replacement for etcd, keeps in the place of etcd's database.
pub const PLACEHOLDER: &str =
    "this file is a placeholder of multiraft, and no backup: take one with `etcdctl snapshot save`";

const BUCKET_KEY: &str = "key";
const BUCKET_LEASE: &str = "lease";
const BUCKET_META: &str = "meta";
/// The buckets that describe etcd's cluster. A restored cluster fills them itself.
const EMPTY_BUCKETS: [&str; 4] = ["alarm", "cluster", "members", "members_removed"];

const META_SCHEDULED: &[u8] = b"scheduledCompactRev";
const META_FINISHED: &[u8] = b"finishedCompactRev";
const META_INDEX: &[u8] = b"consistent_index";
const META_TERM: &[u8] = b"term";

/// The length of a revision as a bucket key, in bytes.
const REVISION_BYTES: usize = 17;
/// The suffix of a bucket key that marks a deletion.
const DELETED: u8 = b't';

/// A row of the bucket `lease`: etcd's protobuf message `leasepb.Lease`.
#[derive(Clone, PartialEq, prost::Message)]
struct Lease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
}

/// Encodes a revision as a key of the bucket `key`.
pub(crate) fn revision_bytes(revision: Revision) -> [u8; REVISION_BYTES] {
    let mut bytes = [b'_'; REVISION_BYTES];
    bytes[..8].copy_from_slice(&revision.main.to_be_bytes());
    bytes[9..].copy_from_slice(&u64::from(revision.sub).to_be_bytes());
    bytes
}

/// Decodes a bucket key into its revision, and whether it marks a deletion.
fn revision_of(key: &[u8]) -> Option<(Revision, bool)> {
    let (revision, suffix) = key.split_first_chunk::<REVISION_BYTES>()?;
    let (main, sub) = (revision.first_chunk()?, revision.last_chunk()?);
    let revision = Revision {
        main: i64::from_be_bytes(*main),
        sub: u32::try_from(u64::from_be_bytes(*sub)).ok()?,
    };
    let is_valid = key[8] == b'_' && revision.main > 0 && matches!(suffix, [] | [DELETED]);
    is_valid.then_some((revision, !suffix.is_empty()))
}

/// Whether a file begins with [`PLACEHOLDER`].
pub fn is_placeholder(mut file: impl Read + Seek) -> io::Result<bool> {
    let mut head = Vec::new();
    file.rewind()?;
    file.take(PLACEHOLDER.len() as u64).read_to_end(&mut head)?;
    Ok(head == PLACEHOLDER.as_bytes())
}
