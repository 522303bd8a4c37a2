//! Checks whether a group's current state descends from its backup. The group's leader runs this check, because it may continue the
//! backup with an incremental upload only in that case.
//!
//! A backup starts with a full copy of the group, a *base*. Each later upload is a *slice*, with the changes since the previous
//! one. A base and its slices form a *chain*. All chains of one history of the group are stored in one *timeline*, and a different
//! history starts a new timeline.
//!
//! Ids, terms and indexes cannot prove descent, as this sequence shows:
//!
//! 1. All volumes are rolled back to earlier copies.
//! 2. The group uses the same terms, indexes and revisions for other writes.
//! 3. Its next slice has the revision and the index that continue the chain.
//! 4. A restore mixes the two histories.
//!
//! The check therefore compares digests (checksums) of the content, which the backup's objects carry:
//!
//! 1. `Archive::tip` finds the end of the backup in the bucket.
//! 2. `Tip::descent` compares the digest at that end with the group's state.
//! 3. If that is not possible directly, `Archive::descent_by_join` downloads the chain and computes a comparable digest.

use std::sync::atomic::AtomicU64;

use multiraft_kv::backup::join::{Join, term_and_compaction};
use multiraft_kv::backup::slice::Cut;

use crate::Error;
use crate::archive::Archive;
use crate::name::{Kind, Listed, Piece, Timeline, group_folder};
use crate::plan::{Plan, chain};
use crate::restore::Verdict;
use crate::ship::Position;

/// The end of a timeline in the bucket.
pub struct Tip {
    /// The timeline that ends here.
    pub timeline: Timeline,
    /// The end of the last chain. `None` means that the timeline needs a base: it has none, or its chain's last object is unreadable.
    pub position: Option<Position>,
    /// The newest base, if there is one, and the slices from its revision on.
    objects: Vec<Listed>,
    /// The group's term at `position`, or 0 if there is no position.
    term: u64,
    /// The group's compacted revision (as in etcd) when it was at `position`.
    compacted: i64,
    /// The group's digest at `position`, if the object has one.
    digest: Option<u64>,
}

/// How a group's state relates to a [`Tip`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Descent {
    /// The group's history includes the chain's content, so a slice may follow.
    Proven,
    /// The digests are not directly comparable. [`Archive::descent_by_join`] must read the chain, and merge ("join") its objects.
    NeedsJoin,
    /// The data for the comparison is compacted or unreadable. A base may follow, because it does not depend on earlier objects.
    Unknown,
    /// The bucket has later entries: either this replica is stale, or the group has lost them.
    Behind,
    /// The group has a different history.
    Diverged,
}

impl Descent {
    /// Returns `Proven` if the digests match, and `Diverged` if they differ.
    fn of_comparison(digests_match: std::io::Result<bool>) -> Result<Self, Error> {
        Ok(if digests_match.map_err(Error::Source)? {
            Self::Proven
        } else {
            Self::Diverged
        })
    }
}

impl Tip {
    /// Returns the revision at which the chain ends.
    pub fn revision(&self) -> Option<i64> {
        self.position.map(|position| position.revision)
    }

    /// Returns the highest log index of the tip's objects.
    pub fn index(&self) -> u64 {
        self.objects
            .iter()
            .map(|it| it.name.index)
            .fold(0, u64::max)
    }

    /// Returns the timeline in which a different history starts.
    pub fn next_timeline(&self) -> Timeline {
        Timeline {
            number: self.timeline.number.saturating_add(1),
            ..self.timeline
        }
    }

    /// Whether the chain has seen more quorum recoveries (forced recoveries from a lost quorum) than a group that is in `term`.
    pub fn follows_recovery_after(&self, term: u64) -> bool {
        self.recovery_count(self.term) > self.recovery_count(term)
    }

    /// Returns the number of quorum recoveries up to this term. Each recovery raises the term by a fixed, large step, and
    /// `Timeline::of_term` divides the term by that step.
    fn recovery_count(&self, term: u64) -> u64 {
        Timeline::of_term(self.timeline.group, term).number
    }

    /// Compares the group's state with this tip by their digests, without a request to the bucket.
    ///
    /// `cut` is a consistent view of that state. It must hold the changes after [`Self::revision`].
    pub fn descent(&self, cut: &Cut) -> Result<Descent, Error> {
        let (revision, index) = cut.end();
        let is_later = |it: &Listed| it.name.revision > revision || it.name.index > index;
        if self.term > cut.term() || self.objects.iter().any(is_later) {
            return Ok(Descent::Behind);
        }
        let Some(chain_end) = self.revision() else {
            return Ok(Descent::Unknown);
        };
        // The history differs if the group has had a quorum recovery since the chain's end, or lacks a compaction that the chain has.
        let was_recovered_since = self.recovery_count(self.term) < self.recovery_count(cut.term());
        let lacks_compaction = cut.compacted() < self.compacted;
        if was_recovered_since || lacks_compaction {
            return Ok(Descent::Diverged);
        }
        // A compaction beyond the chain's end can drop changes that the chain lacks, so the two digests cannot be compared.
        if cut.compacted() > chain_end {
            return Ok(Descent::Unknown);
        }
        // The stored digest is directly comparable only if the group has had no compaction since the chain's end.
        // `follows_digest` checks that the stored digest plus the cut's changes gives the group's current digest.
        match self.digest.filter(|_| cut.compacted() == self.compacted) {
            Some(digest) => Descent::of_comparison(cut.follows_digest(digest)),
            None => Ok(Descent::NeedsJoin),
        }
    }
}

impl Archive {
    /// Returns the end of a group's newest timeline. `lowest` is the earliest timeline that the group can be in, because each of its
    /// quorum recoveries has started a new one. `lowest` is used if the bucket has no later timeline.
    pub fn tip(&self, lowest: Timeline) -> Result<Tip, Error> {
        let timeline_numbers = self
            .bucket
            .folders(&self.path(group_folder(lowest.group)))?;
        let timeline = Timeline {
            number: timeline_numbers.into_iter().fold(lowest.number, u64::max),
            ..lowest
        };
        let base: Option<Listed> = self.list(&timeline.folder(Kind::Base), None)?.pop();
        let folder = timeline.folder(Kind::Slice);
        // Object names begin with the zero-padded revision, so the listing can skip the slices that precede the base.
        let after = base.map(|base| format!("{folder}/{:020}", base.name.revision));
        let slices = self.list::<Piece>(&folder, after)?;
        let mut tip = Tip {
            timeline,
            position: None,
            objects: base.into_iter().chain(slices).collect(),
            term: 0,
            compacted: 0,
            digest: None,
        };
        let Some(mut last) = base else {
            return Ok(tip);
        };
        let mut position = Position::default();
        for object in chain(&tip.objects) {
            position.advance(object.name, object.bytes);
            last = *object;
        }
        // The last object of the chain has the term, the compacted revision and the digest.
        let read = self.read(self.download(&last), |mut opened| {
            Ok((term_and_compaction(&mut opened)?, opened.header))
        });
        if let Some(((term, compacted), header)) = unless_unreadable(read)? {
            position.settings_sum = header.settings_sum;
            (tip.term, tip.compacted, tip.digest) = (term, compacted, header.digest);
            tip.position = Some(position);
        }
        Ok(tip)
    }

    #[cfg(test)]
    pub(crate) fn position(&self, lowest: Timeline) -> Result<Option<Position>, Error> {
        Ok(self.tip(lowest)?.position)
    }

    /// Resolves [`Descent::NeedsJoin`]: reads the whole chain, compacts it like the group, and compares the digests.
    pub fn descent_by_join(&self, tip: &mut Tip, cut: &Cut) -> Result<Descent, Error> {
        // The plan lists the objects that a restore to the chain's end would read.
        let plan = Plan::of_run(&tip.objects);
        // Without a scratch file (`None`), the join only checks the objects, and produces no snapshot.
        let mut join = Join::new(plan.moment.revision, None);
        // The last two arguments collect verification results and progress, which this check does not need.
        let joined = self.join(
            &plan,
            &mut join,
            &mut Verdict::default(),
            &AtomicU64::new(0),
        );
        if unless_unreadable(joined)?.is_none() {
            return Ok(Descent::Unknown);
        }
        // `needs_digest` makes the next slice record a current digest, so that the next leader need not read the chain again.
        if let Some(position) = &mut tip.position {
            position.needs_digest = true;
        }
        // `leads_to` applies the cut's changes to the merged chain, and compares the result with the group's digest.
        Descent::of_comparison(join.leads_to(cut))
    }
}

/// Logs a warning and returns `None` if `read` has failed on a permanently unreadable object. Other errors are passed on.
fn unless_unreadable<T>(read: Result<T, Error>) -> Result<Option<T>, Error> {
    match read {
        Err(error) if error.is_unreadable() => {
            tracing::warn!(%error, "the backup goes on with a new base");
            Ok(None)
        }
        read => read.map(Some),
    }
}
