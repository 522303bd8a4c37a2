//! Random points of random histories. `SEEDS=0..100` runs more of them.

use std::collections::BTreeMap;

use multiraft_engine::raft::recovery::TERM_LEAP;
use multiraft_proto::etcdserverpb::DeleteRangeRequest;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::plan::ranges;
use crate::retention::Keep;

const STEPS: usize = 400;
const POINTS: usize = 40;
const KEEP: Keep = Keep(Duration::from_secs(120));

/// The group at the end of one step.
#[derive(Clone, Copy)]
struct Seen {
    time: Time,
    timeline: Timeline,
    revision: i64,
    /// The leader has uploaded its marks for this time.
    is_marked: bool,
}

#[derive(Default)]
struct Model {
    /// The keys that a client has read at each revision.
    states: BTreeMap<(Timeline, i64), Vec<KeyValue>>,
    seen: Vec<Seen>,
    /// The first step whose marks the leader still holds.
    unshipped: usize,
    /// The upload of a deposed leader, which arrives late.
    late: Option<(Option<Position>, Shipment)>,
}

impl Model {
    fn ship(&mut self, bench: &mut Bench, streams: Streams) {
        bench.ship(streams);
        self.seen[self.unshipped..]
            .iter_mut()
            .for_each(|seen| seen.is_marked = true);
        self.unshipped = self.seen.len();
    }

    fn elect(&mut self, bench: &mut Bench) {
        (bench.marks, self.unshipped) = (Marks::default(), self.seen.len());
        bench.term += 1;
    }

    fn step(&mut self, mut bench: Bench, rng: &mut SmallRng, is_outage: bool) -> Bench {
        let (key, lease) = (
            format!("k{}", rng.random_range(0..30)),
            rng.random_range(1..4),
        );
        match rng.random_range(0..100) {
            0..8 => bench.apply(Request::DeleteRange(DeleteRangeRequest {
                range_end: format!("{key}~").into(),
                key: key.into(),
                prev_kv: false,
            })),
            8..13 => bench.grant(lease, 100),
            13..16 => bench.revoke(lease),
            16..24 => bench.put_with(&key, Vec::new(), lease),
            24..30 => bench.compact((bench.revision() - rng.random_range(0..8)).max(1)),
            30..34 => {
                self.late = None;
                bench = bench.restart();
                self.elect(&mut bench);
            }
            34..46 if !is_outage => self.ship(&mut bench, Streams::Slice),
            46..48 if !is_outage => self.ship(&mut bench, Streams::SliceAndBase),
            48..51 => {
                self.late = Some(bench.cut());
                self.elect(&mut bench);
            }
            51..58 => self
                .late
                .take()
                .into_iter()
                .for_each(|late| bench.upload(late, Streams::Slice)),
            58..61 => {
                bench.backdate();
                bench.archive.thin_group(bench.timeline(), KEEP).unwrap();
            }
            _ => bench.put_with(&key, vec![rng.random(); rng.random_range(0..1500)], 0),
        }
        self.note(&mut bench);
        bench
    }

    fn note(&mut self, bench: &mut Bench) {
        bench.marks.sample(bench.now, Some(bench.revision()));
        let (timeline, revision) = (bench.timeline(), bench.revision());
        self.states
            .entry((timeline, revision))
            .or_insert_with(|| bench.keys(GROUP));
        self.seen.push(Seen {
            time: bench.now,
            timeline,
            revision,
            is_marked: false,
        });
    }

    /// A survivor that lacks the last entries goes on alone, and uses their revisions again.
    fn recover_quorum(&mut self, bench: &mut Bench) {
        self.ship(bench, Streams::Slice);
        bench.log.truncate(bench.log.len() - 15);
        bench.machine.remove_group(GROUP).unwrap();
        bench.machine.apply(&bench.log).unwrap();
        self.elect(bench);
        bench.term += TERM_LEAP;
        bench.put("recovered");
        self.note(bench);
        self.ship(bench, Streams::Slice);
    }

    /// Returns whether the point could be restored.
    fn check(&self, bench: &Bench, seen: Seen, point: Point) -> bool {
        let mut line = bench.objects();
        line.retain(|object| object.name.timeline == seen.timeline);
        let is_listed = ranges(&line)
            .iter()
            .any(|range| (range.first.revision..=range.last.revision).contains(&seen.revision));
        let is_kept = seen.time >= bench.now.minus(KEEP.0);
        let (planned, is_exact) = match point {
            Point::At(_) => (bench.plan(point), seen.is_marked && is_kept),
            Point::Revision(_) | Point::Newest => (bench.archive.plan(GROUP.0, &line, point), true),
        };
        match planned {
            Ok(plan) => {
                let (found, wanted) = (
                    (plan.timeline, plan.moment.revision),
                    (seen.timeline, seen.revision),
                );
                assert!(
                    found == wanted || (found < wanted && !is_exact),
                    "{point}: {found:?} for {wanted:?}"
                );
                assert_eq!(bench.import(&plan).unwrap(), self.states[&found], "{point}");
                let leases = bench.leases();
                assert!(
                    self.states[&found]
                        .iter()
                        .all(|kv| kv.lease == 0 || leases.iter().any(|(id, _)| *id == kv.lease)),
                    "{point}"
                );
                return true;
            }
            Err(Error::Gap { .. }) if !(is_listed && is_exact) => {}
            Err(Error::TooOld { .. } | Error::NoBase { .. }) if !is_kept => {}
            Err(error) => panic!("{point}, revision {}: {error}", seen.revision),
        }
        false
    }
}

/// Returns how many points were restored, and how many refused.
fn restore_random_points(seed: u64) -> (usize, usize) {
    let (mut restored, mut refused) = (0, 0);
    let (mut rng, mut bench, mut model) = (
        SmallRng::seed_from_u64(seed),
        Bench::new(),
        Model::default(),
    );
    model.note(&mut bench);
    model.ship(&mut bench, Streams::Slice);
    let (recovery, outage) = (rng.random_range(100..STEPS), rng.random_range(100..STEPS));
    for step in 0..STEPS {
        if step == recovery {
            model.recover_quorum(&mut bench);
        }
        bench = model.step(bench, &mut rng, (outage..outage + 40).contains(&step));
    }
    model.ship(&mut bench, Streams::Slice);
    assert_eq!(bench.problems(Extent::All), "");
    assert_eq!(bench.restore(Point::Newest).unwrap(), bench.keys(GROUP));
    for _ in 0..POINTS {
        let moment = model.seen[rng.random_range(STEPS / 4..model.seen.len())];
        let point = if rng.random() {
            Point::At(Time(moment.time.0 + rng.random_range(0..1000)))
        } else {
            Point::Revision(moment.revision)
        };
        *(if model.check(&bench, moment, point) {
            &mut restored
        } else {
            &mut refused
        }) += 1;
    }
    (restored, refused)
}

#[test]
fn random_points_equal_the_history() {
    let outcomes = multiraft_tests_seeds::sweep(0..5, restore_random_points);
    let restored: usize = outcomes.iter().map(|it| it.0).sum();
    let refused: usize = outcomes.iter().map(|it| it.1).sum();
    println!("{restored} points were restored, and {refused} refused");
    if multiraft_tests_seeds::requires_common_events() {
        assert!(restored >= 20 * outcomes.len() && refused > 0);
    }
}
