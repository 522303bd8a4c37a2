//! Buckets that a node with a wrong clock has written to.

use super::*;
use crate::hold::Hold;
use crate::name::HeartbeatName;
use crate::retention::Keep;

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_hours(24);
const DAY_MILLIS: i64 = 24 * 3_600_000;
const OFFSETS: [i64; 4] = [
    -9 * DAY_MILLIS,
    -DAY_MILLIS / 12,
    DAY_MILLIS / 12,
    9 * DAY_MILLIS,
];

impl Bench {
    fn with_offset(&mut self, millis: i64, work: impl FnOnce(&mut Self)) {
        self.now.0 = self.now.0.saturating_add_signed(millis);
        work(self);
        self.now.0 = self.now.0.saturating_add_signed(-millis);
    }

    /// Ships a put after a pause. Only the node's clock has the offset. Returns the true time and the revision.
    fn ship_skewed(&mut self, pause: Duration, offset: i64, streams: Streams) -> (Time, i64) {
        let known = self.objects().len();
        self.now.0 += crate::time::millis(pause);
        self.with_offset(offset, |bench| {
            bench.tick();
            bench.put("k");
            bench.ship(streams);
        });
        for object in &self.objects()[known..] {
            self.set_stored(object.name, self.now);
        }
        (self.now, self.revision())
    }
}

#[test]
fn a_wrong_clock_never_gives_a_wrong_point_in_silence() {
    // The longer pause keeps the times of the smaller offsets in order.
    for pause in [HOUR / 6, 5 * HOUR] {
        for (offset, wrong) in OFFSETS.into_iter().flat_map(|it| [(it, 2..3), (it, 2..5)]) {
            let mut bench = Bench::new();
            let offsets = (0..5).map(|turn| if wrong.contains(&turn) { offset } else { 0 });
            let points: Vec<_> = offsets
                .map(|it| bench.ship_skewed(pause, it, Streams::Slice))
                .collect();
            for (turn, (time, revision)) in points.into_iter().enumerate() {
                for time in [time, Time(time.0 + crate::time::millis(pause))] {
                    let (found, warnings) = bench.read(Point::At(time), false).unwrap();
                    let case = format!("{pause:?} {offset} {wrong:?} {turn}: {found}, {warnings}");
                    assert!(
                        found == revision || warnings.contains("a clock may"),
                        "{case}"
                    );
                    assert!(
                        found == revision || pause > HOUR || turn >= wrong.start,
                        "{case}"
                    );
                }
            }
        }
    }
}

#[test]
fn a_wrong_clock_between_two_uploads_gives_no_later_revision() {
    for offset in OFFSETS {
        let mut bench = Bench::new();
        bench.ship_skewed(HOUR, 0, Streams::Slice);
        bench.put("good");
        let (time, revision) = (bench.now, bench.revision());
        bench.with_offset(offset, |bench| bench.put("bad"));
        bench.ship_skewed(HOUR, 0, Streams::Slice);
        assert_eq!(bench.read(Point::At(time), false).unwrap().0, revision);
    }
}

#[test]
fn a_bucket_that_shares_a_clock_which_is_behind_loses_nothing_and_warns() {
    let mut bench = Bench::new();
    let (time, _) = bench.ship_skewed(HOUR, 0, Streams::SliceAndBase);
    for offset in [0, -9 * DAY_MILLIS, 0] {
        bench.ship_skewed(HOUR, offset, Streams::SliceAndBase);
    }
    bench.backdate();
    let objects = bench.objects();
    bench
        .archive
        .thin_group(bench.timeline(), Keep(DAY))
        .unwrap();
    bench.with_offset(-10 * DAY_MILLIS, |bench| {
        let (_, late) = bench.cut();
        bench.archive.retract(&late).unwrap();
    });
    assert_eq!(bench.objects(), objects);
    assert!(
        bench
            .read(Point::At(time), false)
            .unwrap()
            .1
            .contains("a clock may")
    );
}

#[test]
fn no_wrong_clock_makes_a_stale_backup_look_fresh() {
    let mut bench = Bench::new();
    let (time, _) = bench.ship_skewed(HOUR, 9 * DAY_MILLIS, Streams::Slice);
    bench.with_offset(9 * DAY_MILLIS, |bench| bench.beat(DAY));
    bench.set_stored(
        HeartbeatName {
            node: 1,
            slot: true,
        },
        time,
    );
    let heartbeats = bench.archive.heartbeats().unwrap();
    assert_eq!(
        heartbeats.complete_until(GROUP.0, &bench.objects()),
        Some(time)
    );
    assert!(heartbeats.check_clock(time).is_ok());
    assert!(heartbeats.check_clock(time.minus(HOUR)).is_err());

    bench.with_offset(9 * DAY_MILLIS, |bench| bench.put("unshipped"));
    bench.tick();
    assert_eq!(bench.marks.behind_since(), Some(bench.now));
}

#[test]
fn deletions_wait_after_a_start_and_after_a_step_forwards() {
    let mut hold = Hold::new(Keep(7 * DAY));
    // The wall clock, the uptime and the rest of the hold, in hours.
    for (wall, uptime, rest) in [
        (1000, 0, Some(1)),
        (1001, 1, None),
        (900, 2, None),
        (1200, 3, Some(168)),
        (1367, 170, Some(1)),
        (1368, 171, None),
    ] {
        let found = hold.look(Time(crate::time::millis(wall * HOUR)), uptime * HOUR);
        assert_eq!(found, rest.map(|it: u32| it * HOUR), "{wall}");
    }
}
