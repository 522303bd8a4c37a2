//! Blank seats get orders to found a cluster at any time, while they crash, lose their disks and miss responses.

use multiraft_server_cluster::internal::seats::{Founding, Waiting, founding};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// The seats that `--join` names. One more exists.
const LISTED: usize = 3;
const FAULT_STEPS: u32 = 300;

#[derive(Default)]
struct Seat {
    has_order: bool,
    /// The responses that a candidate has so far.
    round: Option<Vec<Option<Waiting>>>,
    has_directory: bool,
}

fn number(index: usize) -> u32 {
    u32::try_from(index).unwrap() + 1
}

/// One question or one decision of a seat, which knows the addresses of so many seats.
fn step(seats: &mut [Seat], known: usize, at: usize, is_lost: bool) {
    let mut responses = match seats[at].round.clone() {
        _ if seats[at].has_directory => return,
        None => return seats[at].round = seats[at].has_order.then(Vec::new),
        Some(responses) => responses,
    };
    if let Some(other) = seats[..known].get(responses.len()) {
        let response = Waiting {
            seat: number(responses.len()),
            is_candidate: other.round.is_some(),
        };
        responses.push((!is_lost && !other.has_directory).then_some(response));
        seats[at].round = Some(responses);
        return;
    }
    match founding(number(at), LISTED, &responses) {
        Founding::Found(own) => {
            assert!(
                seats.iter().all(|seat| !seat.has_directory),
                "a second cluster is founded"
            );
            assert_eq!(own, at);
            seats[at].has_directory = true;
        }
        Founding::Yield => seats[at] = Seat::default(),
        Founding::Await(_) | Founding::Unlisted => seats[at].round = Some(Vec::new()),
    }
}

#[test]
fn orders_at_any_seats_found_exactly_one_cluster() {
    for seed in 0..2000 {
        let (mut rng, mut seats) = (
            SmallRng::seed_from_u64(seed),
            <[Seat; LISTED + 1]>::default(),
        );
        let known = rng.random_range(LISTED..=LISTED + 1); // `--join-any` adds the last seat
        for _ in 0..rng.random_range(0..FAULT_STEPS) {
            let at = rng.random_range(0..seats.len());
            match rng.random_range(0..30) {
                0..5 => seats[at].has_order = true,
                5 => seats[at].round = None,
                6 => seats[at] = Seat::default(),
                7 if known > LISTED => {
                    seats[LISTED].has_directory = seats.iter().any(|seat| seat.has_directory);
                }
                draw => step(&mut seats, known, at, draw < 10),
            }
        }
        // Questions from the time of the faults are settled first.
        for turn in 0..2 * FAULT_STEPS {
            seats[rng.random_range(0..LISTED)].has_order |= turn == FAULT_STEPS;
            step(&mut seats, known, rng.random_range(0..=LISTED), false);
        }
        assert!(
            seats.iter().any(|seat| seat.has_directory),
            "seed {seed} founds nothing"
        );
    }
}
