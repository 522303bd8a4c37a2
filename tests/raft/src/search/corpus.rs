//! The prefixes of earlier runs from which a search goes on.
//!
//! The corpus has a shelf for each rare situation, and one for new abstract states. A run draws a shelf first, and
//! prefers one that few runs have reached. A situation thus gets its share of the runs however seldom chance reaches it.

use std::rc::Rc;

use rand::RngExt;

use super::dice::pick;
use super::mutate::mutate;
use super::schedule::Schedule;
use crate::judge::Situation;

/// The shelf of new abstract states.
const NEW_STATES: usize = Situation::NAMES.len();
/// The share of the draws that go to that shelf.
const NEW_STATES_ONE_IN: u32 = 4;
/// The situations of which a draw takes the rarest.
const RIVAL_SHELVES: usize = 3;
/// Prefixes on a shelf.
const SHELF_SIZE: usize = 256;
/// Those of one setup. The descendants of the first arrival would otherwise fill the shelf.
const FAMILY_SIZE: usize = 4;
/// Steps of a prefix at most.
const LONGEST_PREFIX: usize = 500;

/// A schedule, and the length of its prefix.
type Prefix = (Rc<Schedule>, usize);

/// See the module's documentation.
pub struct Corpus([Shelf; NEW_STATES + 1]);

#[derive(Default)]
struct Shelf {
    prefixes: Vec<Prefix>,
    /// The runs that have reached it.
    arrivals: u64,
}

impl Shelf {
    /// A prefix that finds no room replaces a random one, more readily if it is shorter.
    fn put(&mut self, prefix: Prefix, rng: &mut impl RngExt) {
        self.arrivals += 1;
        let places = 0..self.prefixes.len();
        let family: Vec<usize> = places
            .filter(|&at| self.prefixes[at].0.setup == prefix.0.setup)
            .collect();
        let at = if family.len() >= FAMILY_SIZE {
            pick(rng, &family)
        } else if self.prefixes.len() >= SHELF_SIZE {
            rng.random_range(0..SHELF_SIZE)
        } else {
            return self.prefixes.push(prefix);
        };
        if prefix.1 <= self.prefixes[at].1 || rng.random_ratio(1, 3) {
            self.prefixes[at] = prefix;
        }
    }
}

impl Default for Corpus {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Shelf::default()))
    }
}

impl Corpus {
    /// The shelves for a prefix that ends in these situations.
    pub fn marks(
        situations: impl Iterator<Item = usize>,
        is_new_state: bool,
    ) -> impl Iterator<Item = usize> {
        situations.chain(is_new_state.then_some(NEW_STATES))
    }

    /// Keeps one of a run's prefixes for each shelf. A mark is a shelf and a length.
    pub fn keep(&mut self, schedule: Schedule, marks: &[(usize, usize)], rng: &mut impl RngExt) {
        let schedule = Rc::new(schedule);
        for (number, shelf) in self.0.iter_mut().enumerate() {
            let mut lengths = marks
                .iter()
                .filter(|it| it.0 == number && it.1 <= LONGEST_PREFIX);
            let count = lengths.clone().count();
            let Some(&(_, length)) = lengths.nth(rng.random_range(0..count.max(1))) else {
                continue;
            };
            shelf.put((Rc::clone(&schedule), length), rng);
        }
    }

    /// The shelf of new states, or the rarest of a few situations.
    fn shelf(&self, rng: &mut impl RngExt) -> Option<&Shelf> {
        if rng.random_ratio(1, NEW_STATES_ONE_IN) {
            return Some(&self.0[NEW_STATES]);
        }
        let drawn = (0..RIVAL_SHELVES).map(|_| &self.0[rng.random_range(0..NEW_STATES)]);
        let reached = drawn.filter(|shelf| shelf.arrivals > 0);
        reached.min_by_key(|shelf| shelf.arrivals)
    }

    /// A mutated prefix.
    pub fn draw(&self, rng: &mut impl RngExt) -> Option<Schedule> {
        let prefixes = &self.shelf(rng)?.prefixes;
        let (schedule, length) = prefixes.get(rng.random_range(0..prefixes.len().max(1)))?;
        let mut prefix = Schedule {
            setup: schedule.setup,
            steps: schedule.steps[..*length].to_vec(),
        };
        for _ in 0..pick(rng, &[0, 0, 1, 1, 1, 2, 3]) {
            mutate(&mut prefix, rng);
        }
        Some(prefix)
    }
}
