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
        let mut world = World::new(self.setup);
        judged(|| {
            self.steps
                .iter()
                .try_for_each(|step| world.take(*step).map(drop))?;
            world.heal()
        })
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

/// Runs the schedules in a scenario's text, and returns the first one that breaks a rule. An error: the text has none.
pub fn replay(text: &str) -> Result<Option<Finding>, String> {
    let mut commands = parse(text).map_err(|error| error.to_string())?;
    commands.retain(|command| command.name == COMMAND);
    if commands.is_empty() {
        return Err(format!(
            "the scenario has no command `{COMMAND}`; raftscript runs the others"
        ));
    }
    for command in &commands {
        let schedule = Schedule::parse(command)?;
        if let Err(violation) = schedule.run() {
            return Ok(Some(Finding::new(schedule, violation)));
        }
    }
    Ok(None)
}
