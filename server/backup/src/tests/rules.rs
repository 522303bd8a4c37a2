//! One test for each rule of shipping and retention. Most of these failures are known from other backup tools.

use std::fs;

use multiraft_proto::cluster::group_record::State;
use multiraft_proto::cluster::{ClusterRecord, GroupRecord, Policy, Records};
use multiraft_proto::etcdserverpb::LeaseKeepAliveRequest;

use super::*;
use crate::marks::MAX_MARKS;
use crate::name::{Kind, Piece, RecordsName};
use crate::retention::Keep;
use crate::ship::{MAX_SLICES, MIN_SLICE_BYTES};
use crate::tenants::Tenants;

const HOUR: u64 = 3_600_000;
const DAY: Keep = Keep(Duration::from_millis(24 * HOUR));

/// A group with a base at revision 2.
fn begun() -> Bench {
    let mut bench = Bench::new();
    bench.put("first");
    bench.ship(Streams::Slice);
    bench
}

#[test]
fn a_compaction_before_the_upload_leaves_a_gap_and_the_backup_goes_on() {
    let mut bench = begun();
    bench.tick();
    let quiet = bench.now;
    for key in ["a", "b", "c", "d"] {
        bench.put(key);
    }
    bench.compact(5);
    let marks = std::mem::take(&mut bench.marks);
    let mut bench = Bench {
        marks,
        ..bench.restart()
    };
    bench.ship(Streams::Slice);
    bench.put("e");
    bench.ship(Streams::Slice);
    for point in [
        Point::Revision(3),
        Point::Revision(4),
        Point::At(Time(quiet.0 + 1500)),
    ] {
        let error = bench.restore(point).unwrap_err();
        assert!(
            matches!(error, Error::Gap { before, after, .. } if (before.revision, after.revision) == (2, 5)),
            "{error}"
        );
    }
    for (point, keys) in [
        (Point::At(quiet), 1),
        (Point::Revision(5), 4),
        (Point::Newest, 6),
    ] {
        assert_eq!(bench.restore(point).unwrap().len(), keys, "{point}");
    }
    assert!(matches!(
        bench.plan(Point::Revision(8)),
        Err(Error::TooNew { .. })
    ));
    assert!(matches!(
        bench.plan(Point::At(Time(1))),
        Err(Error::TooOld { .. })
    ));
    assert_eq!(bench.problems(Extent::All), "");
}

#[test]
fn a_base_has_the_revision_of_its_name_whatever_happens_during_its_upload() {
    let mut bench = begun();
    bench.put("a");
    let (cut, keys) = (bench.cut(), bench.keys(GROUP));
    bench.put("a");
    bench.compact(4);
    bench.machine.flush().unwrap();
    bench.upload(cut, Streams::SliceAndBase);
    assert_eq!(bench.restore(Point::Newest).unwrap(), keys);
}

#[test]
fn each_key_comes_back_with_a_lease_however_old_the_point_is() {
    let mut bench = begun();
    bench.grant(1, 5);
    bench.ship(Streams::Slice);
    bench.grant(2, 700);
    bench.grant(3, 800);
    for lease in 1..=3 {
        bench.put_with(&format!("k{lease}"), Vec::new(), lease);
    }
    let keys = bench.keys(GROUP);
    bench.revoke(1);
    bench.revoke(2);
    bench.ship(Streams::Slice);
    assert_eq!(bench.restore(Point::Revision(5)).unwrap(), keys);
    assert_eq!(bench.leases(), [(1, 5), (2, 60), (3, 800)]);
}

#[test]
fn renewals_compactions_and_restarts_upload_nothing() {
    let mut bench = begun();
    bench.grant(1, 5);
    bench.ship(Streams::Slice);
    bench.apply(Request::LeaseRenew(LeaseKeepAliveRequest { id: 1 }));
    bench.compact(2);
    let mut bench = bench.restart();
    bench.ship(Streams::Slice);
    assert_eq!(bench.objects().len(), 2);
}

#[test]
fn changes_from_before_a_restart_are_shipped_from_the_store() {
    let mut bench = begun();
    bench.put_with("long", noise(5000), 0);
    let keys = bench.keys(GROUP);
    let mut bench = bench.restart();
    bench.put("later");
    bench.ship(Streams::Slice);
    assert_eq!(bench.objects()[1].name.kind, Kind::Slice);
    assert_eq!(bench.restore(Point::Revision(3)).unwrap(), keys);
}

#[test]
fn leftovers_in_the_bucket_are_ignored() {
    let mut bench = begun();
    let later = bench.file(Piece {
        revision: 9,
        ..bench.objects()[0].name
    });
    for ending in ["#1", ".tmp", "0"] {
        fs::write(format!("{}{ending}", later.display()), "half").unwrap();
    }
    bench.put("a");
    bench.ship(Streams::Slice);
    assert_eq!(bench.restore(Point::Newest).unwrap(), bench.keys(GROUP));
    assert_eq!(bench.problems(Extent::All), "");
}

#[test]
fn the_next_listing_mends_a_hole() {
    let mut bench = begun();
    for key in ["a", "b"] {
        bench.put(key);
        bench.ship(Streams::Slice);
    }
    fs::remove_file(bench.file(bench.objects()[1].name)).unwrap();
    bench.ship(Streams::Slice);
    assert_eq!(bench.restore(Point::Revision(3)).unwrap().len(), 2);
    assert_eq!(bench.problems(Extent::All), "");
}

#[test]
fn slices_of_a_diverged_replica_fail_the_digest() {
    let mut bench = begun();
    bench.machine.remove_group(GROUP).unwrap();
    bench.log.clear();
    bench.put("other");
    bench.put("a");
    bench.ship(Streams::Slice);
    assert!(
        bench
            .restore(Point::Newest)
            .unwrap_err()
            .to_string()
            .contains("digest")
    );
}

/// Lets time pass, ships a change, and applies the retention. Returns the revisions of the bases.
fn age(bench: &mut Bench, millis: u64, streams: Streams) -> Result<Vec<i64>, Error> {
    bench.now.0 += millis;
    bench.put("k");
    bench.ship(streams);
    bench.backdate();
    bench.archive.thin_group(bench.timeline(), DAY)?;
    Ok(bench
        .objects()
        .iter()
        .filter(|object| object.name.is_base())
        .map(|object| object.name.revision)
        .collect())
}

/// The test's clock is years behind the machine's, which thus plays a node whose clock is ahead.
#[test]
fn retention_spares_a_running_restore_of_the_oldest_point() {
    let mut bench = begun();
    age(&mut bench, HOUR, Streams::Slice).unwrap();
    age(&mut bench, HOUR, Streams::SliceAndBase).unwrap();
    assert_eq!(
        age(&mut bench, 24 * HOUR - 10_000, Streams::Slice).unwrap(),
        [2, 4]
    );
    let plan = bench.plan(Point::At(bench.now.minus(DAY.0))).unwrap();
    assert_eq!(
        age(&mut bench, HOUR - 10_000, Streams::Slice).unwrap(),
        [2, 4]
    );
    assert_eq!(bench.import(&plan).unwrap()[1].mod_revision, 3);
    assert_eq!(age(&mut bench, 60_000, Streams::Slice).unwrap(), [4]);
    assert!(matches!(bench.import(&plan), Err(Error::Missing { .. })));
    assert_eq!(bench.restore(Point::Newest).unwrap(), bench.keys(GROUP));
}

#[test]
fn retention_keeps_the_only_base_and_trusts_no_damaged_one() {
    let mut bench = begun();
    assert_eq!(age(&mut bench, 100 * HOUR, Streams::Slice).unwrap(), [2]);
    age(&mut bench, HOUR, Streams::SliceAndBase).unwrap();
    let base = bench.file(bench.objects().pop().unwrap().name);
    age(&mut bench, HOUR, Streams::Slice).unwrap();
    fs::write(&base, "damaged").unwrap();
    assert!(matches!(
        age(&mut bench, 100 * HOUR, Streams::Slice),
        Err(Error::Damaged { .. })
    ));
    fs::remove_file(base).unwrap();
    assert_eq!(bench.restore(Point::Newest).unwrap(), bench.keys(GROUP));
}

#[test]
fn a_group_is_erased_only_when_the_oldest_kept_records_show_it_as_purged() {
    let bench = begun();
    let (mut revision, keep) = (0, Keep(Duration::ZERO));
    let mut record = |state: Option<State>| {
        revision += 1;
        let policy = Some(Policy {
            oldest_credential_generation: revision,
            ..Policy::default()
        });
        let group = state.map(|state| GroupRecord {
            group_id: 7,
            tenant_id: 7,
            state: state.into(),
            policy,
            ..GroupRecord::default()
        });
        let cluster = Some(ClusterRecord {
            revision: revision.into(),
            ..ClusterRecord::default()
        });
        let name = bench
            .archive
            .put_records(
                &Records {
                    cluster,
                    groups: Vec::from_iter(group),
                    ..Records::default()
                },
                1,
            )
            .unwrap();
        // The next copy must be later by the bucket's clock too, which is coarse.
        std::thread::sleep(Duration::from_millis(30));
        let time = Time(name.time.0 - 1);
        bench.set_stored(name, time);
        bench.set_stored(RecordsName { time, ..name }, time);
    };
    for state in [
        None,
        None,
        Some(State::Active),
        Some(State::Deleted),
        Some(State::Purged),
    ] {
        record(state);
        bench.archive.thin_records(keep).unwrap();
        assert_eq!(bench.objects().len(), 1, "{state:?}");
    }
    let tenants = Tenants::read(bench.archive.clone()).unwrap();
    let settings = tenants
        .settings(tenants.groups().next().unwrap())
        .unwrap()
        .unwrap();
    assert_eq!(
        (
            tenants.copies.len(),
            settings.policy.unwrap().oldest_credential_generation
        ),
        (4, 4)
    );
    record(Some(State::Purged));
    bench.archive.thin_records(keep).unwrap();
    assert_eq!(bench.archive.groups().unwrap(), [0_u32; 0]);
}

const WEEK: Keep = Keep(Duration::from_millis(7 * 24 * HOUR));

fn slice(time: u64) -> Piece {
    Piece {
        timeline: Timeline::of_term(7, 1),
        revision: 2,
        index: 2,
        kind: Kind::Slice,
        time: Time(time),
        from: 1,
    }
}

#[test]
fn a_base_is_due_by_the_number_the_size_or_the_age_of_its_slices() {
    let (now, large) = (1000 * HOUR, 2 * MIN_SLICE_BYTES);
    for (base_bytes, count, bytes, hours, want) in [
        (0, MAX_SLICES - 1, 1, 0, false),
        (0, MAX_SLICES, 1, 0, true),
        (0, 2, MIN_SLICE_BYTES, 0, true),
        (large, 2, MIN_SLICE_BYTES, 0, false),
        (0, 1, 1, 24, true),
        (large, 1, 1, 24, false),
        (large, 1, 1, 7 * 24, true),
    ] {
        let mut position = Position::default();
        position.on_base(base_bytes);
        (0..count).for_each(|_| position.advance(slice(now - hours * HOUR), bytes));
        assert_eq!(position.is_base_due(WEEK, Time(now)), want, "{position:?}");
    }
}

/// Sixty days with default flags. The bases of 100 MiB are compressed not at all, or to a tenth.
#[test]
fn a_large_tenant_with_small_writes_keeps_at_most_ten_bases() {
    for base_bytes in [100 << 20, 10 << 20] {
        let (mut position, mut bases, mut most) = (Position::default(), Vec::new(), 0);
        for now in (1000 * HOUR..1000 * HOUR + 60 * 24 * HOUR).step_by(20_000) {
            position.advance(slice(now), 20 * 300);
            if bases.is_empty() || position.is_base_due(WEEK, Time(now)) {
                position.on_base(base_bytes);
                bases.push(Listed {
                    name: Piece {
                        kind: Kind::Base,
                        ..slice(now)
                    },
                    bytes: base_bytes,
                    stored: Time(now),
                });
            }
            most = most.max(bases.len());
            if now % (24 * HOUR) == 0 {
                let anchor = WEEK.anchor(&bases, slice(0).timeline, Time(now));
                bases.drain(..anchor.unwrap_or(0));
            }
        }
        assert!((6..=10).contains(&most), "{most}");
    }
}

#[test]
fn a_long_outage_thins_the_marks_and_keeps_its_beginning() {
    let mut marks = Marks::default();
    (1..100_000).for_each(|second| marks.sample(Time(second), Some(second.cast_signed())));
    assert!((MAX_MARKS / 4..=MAX_MARKS).contains(&marks.up_to(i64::MAX).len()));
    let kept = marks.up_to(i64::MAX);
    assert!(kept.windows(2).all(|it| it[1].millis - it[0].millis <= 256));
    assert_eq!(marks.behind_since(), Some(Time(1)));
    marks.on_shipped(Time(99_998), 99_998);
    assert_eq!(marks.behind_since(), Some(Time(99_999)));
}

#[test]
fn a_replaced_group_does_not_stand_in_for_a_successor_without_a_base() {
    let bench = begun();
    let plan = |point| bench.archive.plan(COPY.0, &bench.objects(), point);
    for point in [Point::Newest, Point::At(Time::now())] {
        assert!(
            matches!(plan(point), Err(Error::Replaced { .. })),
            "{point}"
        );
    }
    assert!(plan(Point::Revision(2)).is_ok());
}

#[test]
fn a_time_that_an_election_has_lost_is_reported() {
    let mut bench = begun();
    bench.put("a");
    bench.put("b");
    let lost = bench.now;
    let mut bench = bench.restart();
    bench.ship(Streams::Slice);
    let plan = bench.plan(Point::At(lost)).unwrap();
    assert_eq!((plan.moment.revision, plan.is_approximate), (2, true));
}
