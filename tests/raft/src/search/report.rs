//! A finding as a story for a person, and as a scenario for the tests.

use std::fmt::Write;

use multiraft_engine::description::Standing;
use multiraft_engine::raft::RoleName;
use multiraft_engine::types::Index;

use super::schedule::{COMMAND, PASSED, Schedule, judged};
use super::shrink::shrink;
use crate::judge::{Configuration, Rule, Verdict, Violation};
use crate::model::{Fate, Replica, Step, World};
use crate::scenario::show;

/// A schedule that breaks a rule.
#[derive(Debug, Clone)]
pub struct Finding {
    /// The broken rule.
    pub violation: Violation,
    schedule: Schedule,
}

/// Steps that show what a group does in place of serving.
const STUCK_STEPS: usize = 24;

impl Finding {
    pub(super) fn new(schedule: Schedule, violation: Violation) -> Self {
        Self {
            violation,
            schedule,
        }
    }

    /// The shortest schedule that was found for the same rule.
    #[must_use]
    pub fn shrunk(self) -> Self {
        let (schedule, violation) = shrink(self.schedule, self.violation);
        Self::new(schedule, violation)
    }

    /// The number of its steps.
    pub fn steps(&self) -> usize {
        self.schedule.steps.len()
    }

    /// Numbered steps, the replicas at the end, and the broken rule.
    pub fn explanation(&self) -> String {
        let setup = self.schedule.setup;
        let Ok(mut world) = judged(|| World::new(setup)) else {
            return format!("A group with {setup} is founded.\n\n{}", self.verdict());
        };
        let mut lines = Vec::new();
        let mut steps = self.schedule.steps.iter();
        let verdict = steps.try_for_each(|step| tell(&mut world, *step, &mut lines));
        if verdict.is_ok()
            && let Err(violation) = judged(|| world.heal())
        {
            lines.push((
                "All faults end, and the clocks run.".to_owned(),
                String::new(),
            ));
            if violation.rule == Rule::Progress {
                tell_stuck(&mut world, &mut lines);
            }
        }
        let mut text = format!(
            "A group with {}. An entry is index@term.\n\n",
            self.schedule.setup
        );
        let width = lines
            .iter()
            .map(|(step, _)| step.chars().count())
            .max()
            .unwrap_or(0);
        for (number, (step, changes)) in (1..).zip(&lines) {
            let line = format!("{number:>3}. {step:width$}  {changes}");
            writeln!(text, "{}", line.trim_end()).expect("into a string");
        }
        let replicas: Vec<String> = world.replicas[1..].iter().map(state).collect();
        format!("{text}\n{}\n\n{}", replicas.join("\n"), self.verdict())
    }

    /// A scenario that fails as long as the rule is broken.
    pub fn scenario(&self) -> String {
        let mut text = String::new();
        for line in self.verdict().lines() {
            writeln!(text, "# {line}").expect("into a string");
        }
        writeln!(text, "{COMMAND} {}", self.schedule.setup).expect("into a string");
        for step in &self.schedule.steps {
            writeln!(text, "{step}").expect("into a string");
        }
        text + "----\n" + PASSED
    }

    fn verdict(&self) -> String {
        let [name, statement, source] = self.violation.rule.text();
        format!(
            "{name} ({source}): {statement}\nBroken: {}.\n",
            self.violation.detail
        )
    }
}

/// Takes a step, and notes it with the replicas that it has changed.
fn tell(world: &mut World, step: Step, lines: &mut Vec<(String, String)>) -> Verdict {
    let summaries = |world: &World| world.replicas[1..].iter().map(summary).collect::<Vec<_>>();
    let (before, what) = (summaries(world), describe(world, step));
    let verdict = judged(|| world.take(step));
    let mut changed = summaries(world);
    changed.retain(|line| !before.contains(line));
    lines.push((what, changed.join("; ")));
    verdict.map(drop)
}

fn tell_stuck(world: &mut World, lines: &mut Vec<(String, String)>) {
    let start = lines.len();
    for _ in 0..STUCK_STEPS {
        let step = world.due().unwrap_or(Step::Tick(world.setup.all(), 1));
        if tell(world, step, lines).is_err() {
            break;
        }
    }
    let mut stuck = lines.split_off(start);
    stuck.dedup();
    lines.extend(stuck);
}

fn describe(world: &World, step: Step) -> String {
    let Step::Message(fate, address) = step else {
        return step.to_string();
    };
    let Some(at) = world.network.find(address) else {
        return step.to_string();
    };
    let message = show::message(&world.network[at].envelope);
    match fate {
        Fate::Deliver => message,
        Fate::Drop => format!("{message} is lost"),
        Fate::Repeat => format!("{message}, and a copy stays"),
    }
}

/// `n1 leader term=3 last=2@3 commit=1`
fn summary(replica: &Replica) -> String {
    let node = replica.node;
    let Some(raft) = replica.core() else {
        let state = if replica.process.is_none() {
            "is down"
        } else {
            "has no replica"
        };
        return format!("n{node} {state}");
    };
    let role = match (raft.standing(), raft.role()) {
        (Standing::Joining, _) => "joining",
        (Standing::Quarantined, _) => "quarantined",
        (_, RoleName::Follower) => "follower",
        (_, RoleName::PreCandidate) => "pre-candidate",
        (_, RoleName::Candidate) => "candidate",
        (_, RoleName::Leader) => "leader",
    };
    let log = raft.log();
    let mut text = format!(
        "n{node} {role} term={} last={}@{} commit={}",
        raft.term(),
        log.last(),
        log.last_term(),
        log.commit()
    );
    if raft.membership().index > Index::ZERO && !raft.is_joining() {
        write!(text, " {}", Configuration::of(raft.membership())).expect("into a string");
    }
    text
}

/// The summary, with the vote, the log, the state and the snapshots on the disk.
fn state(replica: &Replica) -> String {
    let log = &replica.disk.log;
    if !replica.exists() {
        return summary(replica);
    }
    let (index, term) = log.compacted;
    let snapshot = (index > Index::ZERO).then(|| format!("..{index}@{term}"));
    let entries = log
        .entries
        .iter()
        .map(|it| format!("{}@{}", it.index, it.term));
    let entries: Vec<String> = snapshot.into_iter().chain(entries).collect();
    let vote = log
        .hard_state
        .vote
        .map_or("none".to_owned(), |id| format!("n{id}"));
    let term = log.hard_state.term;
    let contents = replica.storage.contents();
    let mut text = format!(
        "{:40}  disk: term={term} vote={vote} log=[{}] state={}",
        summary(replica),
        entries.join(" "),
        contents.durable.applied
    );
    for file in &contents.files {
        write!(text, " snapshot={}", file.snapshot.index).expect("into a string");
    }
    text
}
