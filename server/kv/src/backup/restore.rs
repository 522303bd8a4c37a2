//! Converts a database file into a group's initial state, for a restore or an import. The file comes from etcd 3.4 or newer, or from
//! a group's backup.
//!
//! The whole file is validated before the state is used. If it records an unfinished compaction, the new group completes it.
//!
//! The file is a bbolt database, whose tables are called buckets. A revision's `main` part numbers a write request, and its `sub`
//! part numbers the changes within that request.
//!
//! *Settings* are the state's rows for everything but keys: leases, users, roles, the group's name, alarms and options.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, ErrorKind, Read, Seek};

use bytes::Bytes;
use multiraft_engine::snapshot::SnapshotOut;
use multiraft_engine::types::Index;
use multiraft_proto::mvccpb::KeyValue;
use prost::Message;

use super::state::{BEGINNING, Bump, Imported, Position, Restored, StateWriter};
use super::{
    BUCKET_KEY, BUCKET_LEASE, BUCKET_META, Lease, META_FINISHED, META_INDEX, META_SCHEDULED, Users,
    auth, revision_of,
};
use crate::bolt::{Database, Rows};
use crate::check::MAX_LEASE_SECONDS;
use crate::rows::{FIRST_REVISION, Revision, Setting, encode_change};

/// Reads a database, and writes the initial state of a new group to `out`.
///
/// `file` is the database and its length in bytes, without the trailing SHA-256. `token_key` must be random: the new group signs
/// its users' tokens with it.
///
/// # Errors
/// [`ErrorKind::InvalidData`] if the file is damaged, or the I/O error of `file` or `out`.
pub fn restore<F: Read + Seek>(
    file: (F, u64),
    token_key: [u8; 32],
    out: &mut dyn SnapshotOut,
) -> io::Result<Restored> {
    import(file, token_key, Bump::default(), None, out).map(|imported| imported.restored)
}

/// Works like [`restore`], but can raise the revision, and returns more details.
///
/// A `bump.amount` above zero is added to the revision, and the new revision is marked compacted, as by
/// `etcdutl snapshot restore --bump-revision --mark-compacted`. `kept` are the users of the group that the import replaces.
///
/// # Errors
/// The errors of [`restore`], and [`ErrorKind::InvalidInput`] for a bump that raises the revision too close to its maximum.
pub fn import<F: Read + Seek>(
    (file, bytes): (F, u64),
    token_key: [u8; 32],
    bump: Bump,
    kept: Option<&Users>,
    out: &mut dyn SnapshotOut,
) -> io::Result<Imported> {
    let mut file = Database::open(file, bytes)?;
    let position = read_position(&mut file)?;
    let mut settings = read_leases(&mut file)?;
    auth::restore(&mut file, token_key, &mut settings)?;
    let mut writer = StateWriter::begin(out, position, bump)?;
    let mut changes = Changes {
        rows: bucket(&mut file, BUCKET_KEY)?,
        newest: HashMap::new(),
        previous_revision: Revision::default(),
    };
    while let Some((revision, row)) = changes.next()? {
        writer.change(revision, &row)?;
    }
    writer.end(settings, kept)
}

fn bucket<'a, F: Read + Seek>(file: &'a mut Database<F>, name: &str) -> io::Result<Rows<'a, F>> {
    let bucket = file.bucket(name)?;
    bucket.ok_or_else(|| invalid("it is a database, but not of etcd: a bucket is missing"))
}

/// Reads the applied index, the current revision and the compacted revision of the database. The current revision is that of the
/// newest change or of the last compaction, whichever is higher.
fn read_position<F: Read + Seek>(file: &mut Database<F>) -> io::Result<Position> {
    let (mut compacted, mut index) = (0, 0);
    let mut meta = bucket(file, BUCKET_META)?;
    while let Some((key, value)) = meta.next()? {
        // etcd records the revisions of its last scheduled and its last finished compaction.
        if key == META_SCHEDULED || key == META_FINISHED {
            let revision = revision_of(value).ok_or_else(|| invalid("no revision"))?;
            compacted = compacted.max(revision.0.main);
        } else if key == META_INDEX {
            index = value.try_into().map_or(0, u64::from_be_bytes);
        }
    }
    let last = bucket(file, BUCKET_KEY)?.last_key()?;
    let last = last.map(|key| revision_of(&key).ok_or_else(|| invalid("no revision")));
    let revision = last.transpose()?.map_or(0, |(last, _)| last.main);
    Ok(Position {
        index: Index(index),
        revision: revision.max(compacted).max(FIRST_REVISION),
        compacted,
    })
}

/// Reads the leases, and returns them as settings rows. Each lease starts again with its full TTL.
fn read_leases<F: Read + Seek>(file: &mut Database<F>) -> io::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let mut settings = BTreeMap::new();
    let mut leases = bucket(file, BUCKET_LEASE)?;
    while let Some((_, value)) = leases.next()? {
        let lease = Lease::decode(value).ok();
        let lease = lease.filter(|lease| lease.id != 0 && lease.ttl <= MAX_LEASE_SECONDS);
        let Lease { id, ttl } = lease.ok_or_else(|| invalid("a lease is damaged"))?;
        let lease = Setting::Lease {
            id,
            ttl: ttl.max(1),
            // The lease counts as renewed at `BEGINNING`, the log index at which an imported group starts.
            renewal_index: BEGINNING.0,
        };
        settings.insert(Setting::lease_key(id), lease.encode());
    }
    Ok(settings)
}

/// Reads the changes of keys in revision order.
struct Changes<'a, F> {
    rows: Rows<'a, F>,
    /// The revision of each key's latest change so far. It is needed because each encoded change points to the key's previous change.
    newest: HashMap<Bytes, Revision>,
    /// The revision of the last row that was read, for checking the order.
    previous_revision: Revision,
}

impl<F: Read + Seek> Changes<'_, F> {
    /// Returns the next change, encoded as a row of the store's table `revisions`.
    fn next(&mut self) -> io::Result<Option<(Revision, Bytes)>> {
        loop {
            let Some((key, value)) = self.rows.next()? else {
                return Ok(None);
            };
            let (revision, is_deletion) =
                revision_of(key).ok_or_else(|| invalid("a change has no revision"))?;
            if revision <= self.previous_revision {
                return Err(invalid("a revision is there twice"));
            }
            self.previous_revision = revision;
            // `etcdutl snapshot restore --bump-revision` leaves a row with an empty value.
            if value.is_empty() {
                continue;
            }
            let kv = KeyValue::decode(value).map_err(|_| invalid("a change does not decode"))?;
            // A deletion keeps only its key and revision. A put must have a version, and a creation revision no later than its own.
            let kv = if is_deletion {
                KeyValue {
                    key: kv.key,
                    mod_revision: revision.main,
                    ..KeyValue::default()
                }
            } else if kv.version > 0 && (1..=revision.main).contains(&kv.create_revision) {
                kv
            } else {
                return Err(invalid("a key has no version"));
            };
            let previous = self.newest.insert(kv.key.clone(), revision);
            let row = encode_change(previous.unwrap_or_default(), &kv);
            return Ok(Some((revision, row)));
        }
    }
}

/// An error in the contents of the database.
#[derive(Debug, thiserror::Error)]
#[error("no whole snapshot of etcd: {0}")]
struct Invalid(&'static str);

pub(super) fn invalid(what: &'static str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, Invalid(what))
}
