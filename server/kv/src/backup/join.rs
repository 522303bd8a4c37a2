//! Rebuilds a group's state at one revision, the restore point, from the streams of the continuous backup.
//!
//! The streams are a *base*, which is a full copy, and the *slices* that follow it, which hold later changes (see `slice`). Merging
//! them is called a *join*. A restore has four steps, and a verification of the backup needs only the first two:
//! 1. `Join::add` reads the base, and then each slice. The index of keys stays in memory, and the values go to a scratch file.
//! 2. `Join::check` verifies that the streams are complete and intact.
//! 3. `Join::finish` selects the changes that the restored state keeps.
//! 4. `Joined::write_to` copies those changes from the scratch file into an etcd database.
//!
//! A stream has two kinds of rows:
//! - The *changes* of keys are the puts and deletions. Each has a revision.
//! - The *settings* are the leases, users, roles, alarms, options and the group's name. They have no revisions, and a stream holds only
//!   the settings that applied at its end. For a restore point within a slice, the join must thus choose between two versions: those
//!   of the previous stream, and those of the slice.
//!
//! A stream may come with a *digest*: the sum of the hashes of all changes that the group still stored at the stream's end.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Seek, Write};

use bytes::Bytes;
use multiraft_engine::snapshot::SnapshotIn;
use multiraft_engine::types::Index;

use super::save::{Source, fill};
use super::slice::Cut;
use crate::auth::AuthRow;
use crate::bolt;
use crate::digest::Sum;
use crate::keys::{Key, Keys};
use crate::rows::{
    FIRST_REVISION, GroupState, Revision, RowKind, Setting, checksum, decode_change, revision_key,
    revision_of,
};
use crate::settings::Rows;
use crate::snapshot::Reader;
use crate::span::Span;

/// The TTL for a lease that began and ended within one slice, and is therefore in no stream's settings. The restore recreates such
/// a lease, because its keys would otherwise never expire.
const UNKNOWN_LEASE_SECONDS: i64 = 60;
const BUFFER_BYTES: usize = 256 << 10;

/// The position of a stream's end relative to the restore point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// The stream ends at or before the point. Its settings replace the earlier ones.
    Before,
    /// The stream's last revision is the point. Its settings may still be newer than the point, because a change of settings creates
    /// no revision. They replace the earlier settings, except that a stream which disables authentication is treated like `After`.
    AtRevision,
    /// The stream ends after the point. The earlier settings stay and its leases are added, unless it enables authentication.
    After,
}

/// The effect of a stream on the users, roles and authentication at the restore point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Users {
    /// They are the same at both ends of the stream.
    Unchanged,
    /// The stream has changed them, and the restore uses the version at the stream's end.
    Changed,
    /// The stream has changed them, and it is unknown whether that happened before or after the restore point.
    Uncertain,
}

/// A change that was written ("spooled") to the scratch file.
struct Spooled {
    revision: Revision,
    lease: i64,
    /// The length of the change in the scratch file.
    bytes: u32,
    /// Whether the change is written to the database. The restored state is compacted at the restore point, so most history is not.
    is_kept: bool,
}

/// The data for verifying a join against a stream's digest.
///
/// The join's index keeps every change, while the digest lacks the changes that the group's compactions have removed. The index's sum of
/// hashes therefore exceeds the digest. If the streams are intact, that excess equals the sum of the changes that a compaction at
/// `compacted` would remove from the index.
#[derive(Clone, Copy)]
struct DigestCheck {
    /// The group's compacted revision at the end of the stream.
    compacted: i64,
    /// The sum of the hashes in the index at the end of the stream, minus the digest.
    excess: Sum,
}

/// A restore in progress, to which the base and then each slice is added.
pub struct Join {
    /// The revision to restore.
    point: i64,
    /// The group's state at the end of the last stream.
    state: Option<GroupState>,
    /// The index of all changes that were read so far.
    keys: Keys,
    /// The settings that apply at the restore point, according to the streams so far.
    settings: Rows,
    /// The effect of the last stream on users and roles.
    users: Users,
    /// The check for the last stream that had a digest.
    digest_check: Option<DigestCheck>,
    scratch: Option<BufWriter<File>>,
    /// The changes in the scratch file, in revision order.
    spooled: Vec<Spooled>,
}

fn invalid(text: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, text.into())
}

/// Whether these settings enable authentication. They then contain the key that signs tokens.
fn is_auth_enabled(rows: &Rows) -> bool {
    rows.iter().any(|(key, value)| {
        matches!(
            Setting::decode(key, value),
            Some(Setting::Auth(AuthRow::State { key: Some(_), .. }))
        )
    })
}

fn auth_rows(rows: &Rows) -> impl Iterator<Item = (&Vec<u8>, &Vec<u8>)> {
    rows.iter()
        .filter(|(key, value)| matches!(Setting::decode(key, value), Some(Setting::Auth(_))))
}

/// Returns the settings for a restore point within a slice, from those at the slice's start and end. The result has the leases of both,
/// and all other settings of the start.
///
/// If the slice enables authentication, the other settings come from its end instead. Without this rule:
/// 1. A client runs `auth enable`.
/// 2. It puts a secret within the same slice.
/// 3. A restore to that revision shows the secret to everyone.
fn settings_within_slice(at_start: Rows, at_end: Rows) -> Rows {
    let enables_auth = is_auth_enabled(&at_end) && !is_auth_enabled(&at_start);
    let (chosen, mut merged) = if enables_auth {
        (at_end, at_start)
    } else {
        (at_start, at_end)
    };
    merged.retain(|key, value| matches!(Setting::decode(key, value), Some(Setting::Lease { .. })));
    merged.extend(chosen);
    merged
}

impl Join {
    /// Begins a join for the revision `point`. A join without a scratch file only checks its streams.
    pub fn new(point: i64, scratch: Option<File>) -> Self {
        Self {
            point,
            state: None,
            keys: Keys::default(),
            settings: Rows::new(),
            users: Users::Unchanged,
            digest_check: None,
            scratch: scratch.map(|file| BufWriter::with_capacity(BUFFER_BYTES, file)),
            spooled: Vec::new(),
        }
    }

    /// Reads the base, or the next slice. Returns the revision and the log index at the stream's end. A damaged stream gives
    /// [`ErrorKind::InvalidData`].
    pub fn add(
        &mut self,
        stream: &mut dyn Read,
        digest: Option<u64>,
        ending: Ending,
    ) -> io::Result<(i64, u64)> {
        let mut stream = StateOnly(stream);
        let mut reader = Reader::open(&mut stream)?;
        let state = reader.state();
        // `previous_end` is the last revision of the preceding stream. It is `None` for the base.
        let previous_end = self.state.map(|state| state.revision);
        if previous_end.is_none() && self.point < state.compacted {
            return Err(invalid(format!("revision {} is compacted", self.point)));
        }
        // `newest` is the last revision so far, for the check that a slice has no gap. It stays `None` for the base, in which compaction
        // may have left gaps.
        let (mut newest, mut settings) = (previous_end, Rows::new());
        while let Some(row) = reader.next()? {
            if row.kind == RowKind::Setting {
                settings.insert(row.key.to_vec(), row.value.to_vec());
                continue;
            }
            // A revision's `main` part numbers the write request. One request can have several changes.
            let revision = revision_of(row.key).expect("the reader has checked it");
            // A change is skipped if an earlier stream had it, because the slices of a deposed leader overlap those of the next leader.
            if previous_end.is_some_and(|end| revision.main <= end) {
                continue;
            }
            if let Some(newest) = &mut newest {
                if revision.main - 1 > *newest {
                    return Err(invalid(format!("revision {} is absent", *newest + 1)));
                }
                *newest = revision.main;
            }
            self.add_change(revision, row.value)?;
        }
        if newest.is_some_and(|newest| newest != state.revision) {
            return Err(invalid(format!(
                "its changes do not end at revision {}",
                state.revision
            )));
        }
        if let Some(digest) = digest {
            let mut excess = self.keys.sum();
            excess -= Sum(digest);
            let compacted = state.compacted;
            self.digest_check = Some(DigestCheck { compacted, excess });
        }
        self.add_settings(settings, ending);
        self.state = Some(state);
        Ok((state.revision, state.applied.0))
    }

    /// Returns the effect of the last stream on users and roles.
    pub fn users(&self) -> Users {
        self.users
    }

    /// Chooses the settings for the restore point, given those at the end of the stream that was just read.
    fn add_settings(&mut self, at_end: Rows, ending: Ending) {
        let at_start = std::mem::take(&mut self.settings);
        let takes_end_settings = match ending {
            Ending::Before => true,
            Ending::AtRevision => is_auth_enabled(&at_end) || !is_auth_enabled(&at_start),
            Ending::After => false,
        };
        self.users = if auth_rows(&at_start).eq(auth_rows(&at_end)) {
            Users::Unchanged
        } else if takes_end_settings {
            Users::Changed
        } else {
            Users::Uncertain
        };
        // The base has no settings at its start, so those at its end are the only choice.
        let is_base = self.state.is_none();
        self.settings = if takes_end_settings || is_base {
            at_end
        } else {
            settings_within_slice(at_start, at_end)
        };
    }

    /// Adds a change to the index and, unless it is after the restore point, to the scratch file.
    fn add_change(&mut self, revision: Revision, row: &[u8]) -> io::Result<()> {
        let (_, kv) =
            decode_change(&Bytes::copy_from_slice(row)).expect("the reader has checked it");
        self.keys.record(&kv.key, |_| {
            Key::new(revision, &kv, row.len(), checksum(row))
        });
        if let Some(scratch) = self
            .scratch
            .as_mut()
            .filter(|_| revision.main <= self.point)
        {
            scratch.write_all(row)?;
            self.spooled.push(Spooled {
                revision,
                lease: kv.lease,
                bytes: u32::try_from(row.len()).expect("the reader limits a row"),
                // A compaction keeps the changes of its own revision, for watchers. `finish` marks the older changes that are kept.
                is_kept: revision.main == self.point,
            });
        }
        Ok(())
    }

    /// Checks that the streams reach the restore point, and match the last digest. Streams that were added after that digest do not
    /// affect the check, because their changes are newer than the digest's compacted revision.
    pub fn check(&self) -> io::Result<()> {
        if self.state.is_none_or(|state| state.revision < self.point) {
            return Err(invalid(format!("revision {} is absent", self.point)));
        }
        if let Some(DigestCheck { compacted, excess }) = self.digest_check {
            let mut removed_by_compaction = self.keys.sum();
            removed_by_compaction -= self.keys.sum_when_compacted(None, compacted);
            if removed_by_compaction != excess {
                return Err(invalid(
                    "the changes up to its end do not match the group's digest",
                ));
            }
        }
        Ok(())
    }

    /// Whether the live group continues the history in the backup.
    ///
    /// `cut` is a point-in-time view of the live group, with its recent changes and its digest. Those changes are added to the join,
    /// which must then have the same digest.
    pub fn leads_to(mut self, cut: &Cut) -> io::Result<bool> {
        cut.each_change(|change| self.add_change(change.revision, change.row()))?;
        Ok(cut.digest == Some(self.keys.sum_when_compacted(None, cut.compacted()).0))
    }

    /// Returns the state at the restore point. The join must have a scratch file, and must have passed [`Self::check`].
    pub fn finish(mut self) -> io::Result<Joined> {
        // Each key that exists at the restore point keeps the change that holds its value there.
        let live = self
            .keys
            .range(Span::From(b""))
            .filter_map(|(_, key)| key.revision_at(self.point));
        for revision in live {
            let at = self
                .spooled
                .binary_search_by_key(&revision, |row| row.revision);
            let row = &mut self.spooled[at.expect("each change up to the point is spooled")];
            row.is_kept = true;
            // The key's lease is recreated if the settings lack it. A lease id of 0 means that the key has no lease.
            if row.lease != 0 {
                let lease = Setting::Lease {
                    id: row.lease,
                    ttl: UNKNOWN_LEASE_SECONDS,
                    renewal_index: Index::ZERO,
                };
                self.settings
                    .entry(Setting::lease_key(row.lease))
                    .or_insert_with(|| lease.encode());
            }
        }
        Ok(Joined {
            state: GroupState {
                revision: self.point,
                compacted: if self.point == FIRST_REVISION {
                    0
                } else {
                    self.point
                },
                ..self.state.expect("the join is checked")
            },
            settings: self.settings,
            scratch: self
                .scratch
                .expect("the join has a scratch file")
                .into_inner()?,
            spooled: self.spooled,
        })
    }
}

/// A group's state at the restore point, compacted at that revision.
pub struct Joined {
    state: GroupState,
    settings: Rows,
    scratch: File,
    spooled: Vec<Spooled>,
}

impl Joined {
    /// Writes the state as an etcd database, without the trailing SHA-256.
    pub fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        // The first pass computes the layout of the bbolt file, and the second pass writes the file.
        let layout = bolt::measure(&mut io::sink(), |buckets| fill(self, buckets))?;
        bolt::write(out, layout, |buckets| fill(self, buckets))
    }
}

impl Source for Joined {
    fn summary(&self) -> (GroupState, &Rows) {
        (self.state, &self.settings)
    }

    fn each_row(&self, mut take: impl FnMut(&[u8], &[u8]) -> io::Result<()>) -> io::Result<()> {
        let (mut file, mut bytes) = (
            BufReader::with_capacity(BUFFER_BYTES, &self.scratch),
            Vec::new(),
        );
        file.rewind()?;
        for row in &self.spooled {
            if row.is_kept {
                bytes.resize(row.bytes as usize, 0);
                file.read_exact(&mut bytes)?;
                take(&revision_key(row.revision), &bytes)?;
            } else {
                file.seek_relative(row.bytes.into())?;
            }
        }
        Ok(())
    }
}

/// Reads the term and the compacted revision from the header of a base or a slice. Both describe the end of that stream.
pub fn term_and_compaction(stream: &mut dyn Read) -> io::Result<(u64, i64)> {
    let state = Reader::open(&mut StateOnly(stream))?.state();
    Ok((state.term.0, state.compacted))
}

/// Presents a plain reader as a snapshot that has no additional files.
struct StateOnly<'a>(&'a mut dyn Read);

impl Read for StateOnly<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl SnapshotIn for StateOnly<'_> {
    fn next_file(&mut self) -> io::Result<Option<String>> {
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::TokenKey;

    #[test]
    fn a_point_within_a_slice_has_authentication_if_either_end_has() {
        let [off, on, later] = [
            (2, None),
            (3, Some(TokenKey([1; 32]))),
            (4, Some(TokenKey([1; 32]))),
        ]
        .map(|(revision, key)| {
            let row = AuthRow::State { revision, key };
            Rows::from([(row.key(), row.encode())])
        });
        for (earlier, later) in [(&off, &on), (&on, &off), (&on, &later)] {
            assert_eq!(settings_within_slice(earlier.clone(), later.clone()), on);
        }
    }
}
