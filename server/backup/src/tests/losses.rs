//! Buckets that have lost objects, or whose uploads have stopped.

use std::fs;

use multiraft_proto::cluster::{ClusterRecord, Records};

use super::*;
use crate::heartbeat::Heartbeat;
use crate::name::HeartbeatName;
use crate::point::Wanted;
use crate::retention::Keep;
use crate::tenants::Tenants;

const DAY: Duration = Duration::from_hours(24);

/// Bases at the revisions 2 and 4, and slices up to 6.
fn shipped() -> Bench {
    let mut bench = Bench::new();
    for streams in [
        Streams::SliceAndBase,
        Streams::Slice,
        Streams::SliceAndBase,
        Streams::Slice,
        Streams::Slice,
    ] {
        bench.put("k");
        bench.ship(streams);
    }
    bench
}

impl Bench {
    pub(super) fn beat(&self, keep: Duration) {
        let position = self.archive.position(self.timeline()).unwrap().unwrap();
        let heartbeat = Heartbeat {
            millis: self.now.0,
            interval_millis: 1000,
            keep_millis: crate::time::millis(keep),
            claims: vec![position.claim(self.timeline(), self.now)],
        };
        let name = HeartbeatName {
            node: 1,
            slot: true,
        };
        self.archive.put_message(name, &heartbeat).unwrap();
    }

    /// The revision and the warnings.
    pub(super) fn read(&self, point: Point, accepts_older: bool) -> Result<(i64, String), Error> {
        let wanted = Wanted {
            groups: vec![GROUP.0],
            point,
            timeline: None,
            accepts_older,
        };
        let tenants = Tenants::unknown(self.archive.clone())?;
        let (choice, _) = tenants.read_point(&wanted, &AtomicU64::new(0))?;
        Ok((choice.plan.moment.revision, choice.warnings.concat()))
    }
}

#[test]
fn no_single_object_keeps_a_tenant_from_coming_back() {
    let bench = shipped();
    bench.beat(10_000 * DAY);
    assert_eq!(bench.read(Point::Newest, true).unwrap(), (6, String::new()));
    // The revision that is left after the loss of each object.
    for (object, left) in bench.objects().iter().zip([6, 6, 6, 6, 4, 5]) {
        let file = bench.file(object.name);
        let good = fs::read(&file).unwrap();
        for is_removed in [false, true] {
            let mut bad = good.clone();
            bad[good.len() - 1] ^= 1;
            let spoiled = if is_removed {
                fs::remove_file(&file)
            } else {
                fs::write(&file, bad)
            };
            spoiled.unwrap();
            let (revision, warnings) = bench.read(Point::Newest, true).unwrap();
            assert_eq!(revision, left, "{object:?}");
            assert!(left == 6 || !warnings.is_empty(), "{object:?}");
            let exact = bench.read(Point::Revision(6), false);
            assert_eq!(exact.is_ok(), left == 6, "{object:?}");
            // A removed later base costs no point.
            let is_harmless = is_removed && object.name.is_base() && object.name.revision == 4;
            assert_eq!(
                bench.problems(Extent::All).is_empty(),
                is_harmless,
                "{object:?}"
            );
        }
        fs::write(&file, good).unwrap();
    }
}

#[test]
fn an_interrupted_deletion_is_no_loss() {
    let mut bench = shipped();
    bench.beat(DAY);
    bench.backdate();
    fs::remove_file(bench.file(bench.objects()[0].name)).unwrap();
    assert_eq!(bench.problems(Extent::All), "");
}

#[test]
fn a_time_after_the_last_heartbeat_is_doubted_and_an_idle_time_is_not() {
    let mut bench = shipped();
    bench.now.0 += 60_000;
    let warnings = |bench: &Bench| bench.read(Point::At(bench.now), false).unwrap().1;
    assert!(warnings(&bench).contains("may lack the writes"));
    bench.beat(DAY);
    assert_eq!(warnings(&bench), "");
}

#[test]
fn slices_wait_for_their_base_and_show_its_loss_only_afterwards() {
    let mut bench = Bench::new();
    bench.put("a");
    let (_, base) = bench.cut();
    let mut position = base.base_position();
    let mut ship = |bench: &mut Bench, lacks_base| {
        bench.put("b");
        let cut = bench
            .machine
            .cut(GROUP, Some(position.revision), Streams::Slice);
        let shipment = Shipment {
            cut: cut.unwrap(),
            lacks_base,
            ..bench.cut().1
        };
        bench.archive.put_slice(&mut position, &shipment).unwrap();
    };
    ship(&mut bench, true);
    assert_eq!(bench.objects(), []);
    bench.archive.put_base(&base).unwrap();
    assert_eq!(bench.restore(Point::Newest).unwrap(), bench.keys(GROUP));
    ship(&mut bench, false);
    fs::remove_file(bench.file(bench.objects()[0].name)).unwrap();
    assert_eq!(bench.objects().len(), 2);
    assert!(bench.problems(Extent::Newest).contains("is missing"));
}

#[test]
fn a_late_upload_is_retracted_only_from_an_erased_group() {
    let mut bench = shipped();
    let (_, late) = bench.cut();
    for left in [7, 0] {
        bench.archive.put_base(&late).unwrap();
        bench.archive.retract(&late).unwrap();
        assert_eq!(bench.objects().len(), left);
        bench.archive.erase(GROUP.0).unwrap();
    }
}

#[test]
fn one_lost_copy_of_the_records_loses_nothing_and_two_are_reported() {
    let bench = shipped();
    for revision in [1, 2] {
        let cluster = Some(ClusterRecord {
            revision,
            ..ClusterRecord::default()
        });
        let records = Records {
            cluster,
            ..Records::default()
        };
        bench.archive.put_records(&records, 1).unwrap();
    }
    let copies = bench.archive.list_records(None).unwrap();
    // The first flip is in the key's id.
    for (copy, place, is_complete) in [(copies[3], 12, true), (copies[2], 60, false)] {
        let mut bytes = fs::read(bench.file(copy.name)).unwrap();
        bytes[place] ^= 1;
        fs::write(bench.file(copy.name), bytes).unwrap();
        let tenants = Tenants::read(bench.archive.clone()).unwrap();
        assert_eq!(tenants.complete_until().is_ok(), is_complete);
    }
}

#[test]
fn a_heartbeat_lets_retention_go_on_in_an_idle_cluster() {
    let mut bench = shipped();
    bench.backdate();
    let count = |bench: &Bench| {
        bench
            .archive
            .thin_group(bench.timeline(), Keep(DAY))
            .unwrap();
        bench.objects().len()
    };
    assert_eq!(count(&bench), 6);
    bench.beat(DAY);
    assert_eq!(count(&bench), 3);
}

#[test]
fn a_time_between_thinned_marks_is_reported() {
    let mut bench = shipped();
    let (began, mut revision) = (bench.now, bench.revision());
    for _ in 0..2 * crate::marks::MAX_MARKS {
        (bench.now.0, revision) = (bench.now.0 + 1000, revision + 1);
        bench.marks.sample(bench.now, Some(revision));
    }
    let mut shipment = bench.cut().1;
    shipment.marks = bench.marks.up_to(i64::MAX);
    let header = crate::object::Header {
        marks: shipment.marks,
        is_thinned: shipment.is_thinned,
        ..Default::default()
    };
    let mut history = bench.objects();
    let mut slice = history[history.len() - 1];
    (slice.name.from, slice.name.revision, slice.name.time) = (6, revision, bench.now);
    history.push(slice);
    let plans = (100..110).map(|second| {
        let point = Point::At(Time(began.0 + 1000 * second));
        let plan = crate::plan::plan(GROUP.0, &history, point, &|_| Ok(header.clone())).unwrap();
        (
            6 + second.cast_signed() - plan.moment.revision,
            plan.is_approximate,
        )
    });
    for (missed, is_approximate) in plans {
        assert!(
            (0..8).contains(&missed) && is_approximate == (missed > 1),
            "{missed}"
        );
    }
}

#[test]
fn a_verdict_accounts_for_each_object_of_its_extent() {
    let bench = shipped();
    let (heartbeats, read) = (bench.archive.heartbeats().unwrap(), AtomicU64::new(0));
    for (extent, objects) in [(Extent::Newest, 3), (Extent::All, bench.objects().len())] {
        let verdict = bench
            .archive
            .verify(GROUP.0, extent, &heartbeats, &read)
            .unwrap();
        assert_eq!(verdict.objects, objects, "{extent:?}");
        assert_eq!(verdict.newest.unwrap().revision, bench.revision());
        assert_eq!(verdict.complete, Some(bench.now));
        assert_eq!(
            verdict.key_ids,
            [bench.archive.bucket.keys.first().id].into()
        );
    }
}
