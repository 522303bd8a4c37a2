//! A whole run, and its form as a command of a scenario.
//!
//! ```text
//! judge nodes=3 voters=(1,2,3) slow-disk
//! timeout 1
//! write 1
//! deliver 1 2 RequestVote    # a comment
//! ----
//! all rules held
//! ```

use super::Finding;
use crate::caught::caught;
use crate::judge::{Rule, Verdict};
use crate::model::{Setup, Step, World};
use crate::scenario::{Command, parse};

/// The command's name.
pub const COMMAND: &str = "judge";
/// Its text when no rule is broken.
pub const PASSED: &str = "all rules held\n";

/// See the module's documentation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    pub setup: Setup,
    pub steps: Vec<Step>,
}

impl Schedule {
    pub fn new(setup: Setup) -> Self {
        let steps = Vec::new();
        Self { setup, steps }
    }

    /// Takes the steps, and heals the group.
    pub fn run(&self) -> Verdict {
        judged(|| self.play()?.heal())
    }

    /// Takes the steps.
    pub fn play(&self) -> Verdict<World> {
        judged(|| {
            let mut world = World::new(self.setup)?;
            for step in &self.steps {
                world.take(*step)?;
            }
            Ok(world)
        })
    }

    /// The same run, with the steps of its healing as its own.
    pub fn with_healing(mut self) -> Self {
        if let Ok(mut world) = self.play() {
            world.trail = Some(Vec::new());
            drop(judged(|| world.heal()));
            self.steps.extend(world.trail.into_iter().flatten());
        }
        self
    }

    /// The steps that are not possible when their turn comes.
    fn skipped(&self) -> Vec<String> {
        let Ok(mut world) = World::new(self.setup) else {
            return Vec::new();
        };
        let skipped = self
            .steps
            .iter()
            .filter(|step| world.take(**step) == Ok(false));
        skipped.map(ToString::to_string).collect()
    }

    fn parse(command: &Command) -> Result<Self, String> {
        let mut schedule = Self::new(Setup::parse(command)?);
        for (number, line) in (command.line + 1..).zip(command.input.lines()) {
            let words = line.split('#').next().unwrap_or_default().trim();
            if !words.is_empty() {
                let step = Command::of_line(words, number).map_err(|error| error.to_string())?;
                let step = Step::parse(&step)
                    .map_err(|error| format!("the step in line {number}: {error}"));
                schedule.steps.push(step?);
            }
        }
        Ok(schedule)
    }
}

/// A panic of the core is a broken rule too.
pub fn judged<T>(work: impl FnOnce() -> Verdict<T>) -> Verdict<T> {
    caught(work).unwrap_or_else(|message| Rule::Assertion.broken(message))
}

/// Returns the command's text. An error: it does not parse.
pub fn run_command(command: &Command) -> Result<String, String> {
    Ok(match Schedule::parse(command)?.run() {
        Ok(()) => PASSED.to_owned(),
        Err(violation) => format!("{violation}\n"),
    })
}

/// Returns the steps of the command's schedule that are not possible. An error: it does not parse.
pub fn skipped_steps(command: &Command) -> Result<Vec<String>, String> {
    let schedule = Schedule::parse(command)?;
    caught(|| schedule.skipped())
}

/// Whether a text has a schedule.
pub fn is_scenario(text: &str) -> bool {
    text.lines()
        .any(|line| line.split(' ').next() == Some(COMMAND))
}

/// Runs the schedules in a scenario's text. Returns the first finding, or else the steps that were not possible. The outer
/// error: the text does not parse.
pub fn replay(text: &str) -> Result<Result<Vec<String>, Finding>, String> {
    let commands = parse(text).map_err(|error| error.to_string())?;
    let mut skipped = Vec::new();
    for command in commands.iter().filter(|command| command.name == COMMAND) {
        let schedule = Schedule::parse(command)?;
        if let Err(violation) = schedule.run() {
            return Ok(Err(Finding::new(schedule, violation)));
        }
        skipped.extend(schedule.skipped());
    }
    Ok(Ok(skipped))
}
