//! A shorter and plainer schedule that breaks the same rule.

use super::schedule::Schedule;
use crate::judge::{Nodes, Rule, Violation};
use crate::model::{Act, Address, Fate, Flag, Setup, Step};

/// Schedules that are tried for one finding.
const MOST_TRIES: usize = 200_000;

struct Shrinker {
    best: Schedule,
    violation: Violation,
    tries: usize,
}

/// Each change that is kept makes the schedule smaller, so the search ends.
pub fn shrink(schedule: Schedule, violation: Violation) -> (Schedule, Violation) {
    let mut shrinker = Shrinker {
        // Only a lack of progress needs the healing. Any other story should show its last steps.
        best: if violation.rule == Rule::Progress {
            schedule
        } else {
            schedule.with_healing()
        },
        violation,
        tries: 0,
    };
    loop {
        let before = shrinker.best.clone();
        shrinker.remove_runs();
        shrinker.simplify_setup();
        shrinker.remove_nodes();
        shrinker.simplify_steps();
        if shrinker.best == before {
            shrinker.remove_pairs();
        }
        if shrinker.best == before {
            return (shrinker.best, shrinker.violation);
        }
    }
}

impl Shrinker {
    /// Keeps a changed schedule if it breaks the same rule.
    fn accepts(&mut self, change: impl FnOnce(&mut Schedule)) -> bool {
        let mut schedule = self.best.clone();
        change(&mut schedule);
        self.tries += 1;
        if self.tries > MOST_TRIES || schedule == self.best || !schedule.setup.is_valid() {
            return false;
        }
        let verdict = if self.violation.rule == Rule::Progress {
            schedule.run()
        } else {
            schedule.play().map(drop)
        };
        match verdict {
            Err(violation) if violation.rule == self.violation.rule => {
                (self.best, self.violation) = (schedule, violation);
                true
            }
            Err(_) | Ok(()) => false,
        }
    }

    /// Removes runs of steps, long ones first.
    fn remove_runs(&mut self) {
        let mut length = self.best.steps.len();
        while length > 0 {
            let mut start = self.best.steps.len().saturating_sub(length);
            loop {
                self.accepts(|it| {
                    drop(
                        it.steps
                            .drain(start.min(it.steps.len())..(start + length).min(it.steps.len())),
                    );
                });
                if start == 0 {
                    break;
                }
                start = start.saturating_sub(length.div_ceil(4));
            }
            length = if length > 8 { length / 2 } else { length - 1 };
        }
    }

    /// Removes two steps that only work together, such as a fault and the step that undoes it.
    fn remove_pairs(&mut self) {
        let count = self.best.steps.len();
        for (first, second) in
            (0..count).flat_map(|second| (0..second).map(move |first| (first, second)))
        {
            let remove = |it: &mut Schedule| {
                it.steps.remove(second);
                it.steps.remove(first);
            };
            if self.accepts(remove) {
                return;
            }
        }
    }

    fn simplify_setup(&mut self) {
        for (flag, _) in Flag::NAMES {
            if self.best.setup.has(flag) {
                self.accepts(|it| it.setup = it.setup.toggled(flag));
            }
        }
        self.accepts(|it| it.setup.witnesses = Nodes::default());
        self.accepts(|it| it.setup.group = 0);
    }

    /// Takes a node out of the founders, and the last node out of the run.
    fn remove_nodes(&mut self) {
        for node in self.best.setup.all().iter() {
            let without = |setup: Setup| Setup {
                nodes: setup.nodes - usize::from(node == setup.nodes),
                voters: setup.voters - Nodes::of(node),
                learners: setup.learners - Nodes::of(node),
                witnesses: setup.witnesses - Nodes::of(node),
                ..setup
            };
            self.accepts(|it| it.setup = without(it.setup));
        }
    }

    fn simplify_steps(&mut self) {
        for at in 0..self.best.steps.len() {
            for step in plainer(self.best.steps[at]) {
                self.accepts(|it| it.steps[at] = step);
            }
        }
    }
}

/// Steps that do a part of what this one does.
fn plainer(step: Step) -> Vec<Step> {
    match step {
        Step::Message(Fate::Repeat, address) => vec![Step::Message(Fate::Deliver, address)],
        Step::Message(fate, address) => (0..address.skip)
            .rev()
            .map(|skip| Step::Message(fate, Address { skip, ..address }))
            .collect(),
        Step::Tick(nodes, times) => {
            let fewer = nodes
                .iter()
                .map(|node| Step::Tick(nodes - Nodes::of(node), times));
            let alone = nodes.iter().map(|node| Step::At(node, Act::Timeout));
            let shorter = (times > 1).then(|| Step::Tick(nodes, times - 1));
            fewer
                .chain(shorter)
                .chain(alone.filter(|_| times > 1))
                .collect()
        }
        Step::At(node, Act::Change(changes)) => {
            let without = |at: usize| {
                let mut fewer = changes;
                fewer.members[at] = None;
                Step::At(node, Act::Change(fewer))
            };
            (0..changes.members.len())
                .filter(|&at| changes.members[at].is_some())
                .map(without)
                .collect()
        }
        Step::At(node, Act::Stop | Act::Interrupt) => vec![Step::At(node, Act::Crash)],
        Step::At(..) => Vec::new(),
    }
}
