//! Two judges of a history, and the smallest part of it that they still refuse.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::history::{self, Record, Register};
use multiraft_judges::linearize::{self, Call, Operation, Verdict};

/// What the judges say of a history.
#[derive(Debug, Default)]
pub struct Judgement {
    /// Registers that were judged.
    pub registers: u64,
    /// Registers of which at least one judge could not decide.
    pub undecided: u64,
    /// Registers whose history no order of the operations explains.
    pub violations: BTreeSet<Register>,
    /// Registers of which the judges say the opposite: one of them is wrong.
    pub disagreements: BTreeSet<Register>,
}

/// Porcupine, built from `tests/cluster/porcupine`.
#[derive(Debug, Clone)]
pub struct Porcupine {
    program: PathBuf,
}

/// Why porcupine does not judge.
#[derive(Debug, thiserror::Error)]
pub enum PorcupineError {
    /// Go is not there, or the program does not run.
    #[error("{program}: {source}")]
    Start {
        /// What was started.
        program: String,
        /// Why it does not run.
        source: std::io::Error,
    },
    /// It ended with an error.
    #[error("{program}: {text}")]
    Failed {
        /// What was started.
        program: String,
        /// What it said.
        text: String,
    },
}

fn output(command: &mut Command) -> Result<String, PorcupineError> {
    let program = command.get_program().to_string_lossy().into_owned();
    match command.output() {
        Err(source) => Err(PorcupineError::Start { program, source }),
        Ok(output) if output.status.success() => {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        }
        Ok(output) => Err(PorcupineError::Failed {
            program,
            text: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        }),
    }
}

impl Porcupine {
    /// Builds it into `dir`.
    ///
    /// # Errors
    /// Go is not there, or cannot fetch the module.
    pub fn build(dir: &Path) -> Result<Self, PorcupineError> {
        let program = dir.join("porcupine");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/porcupine");
        let mut build = Command::new("go");
        build.current_dir(source).args(["build", "-o"]);
        output(build.arg(&program).arg("."))?;
        Ok(Self { program })
    }

    /// Its verdict on each register.
    ///
    /// # Errors
    /// It does not run, or says nothing of one.
    pub fn judge(
        &self,
        registers: &BTreeMap<Register, Vec<Call>>,
    ) -> Result<BTreeMap<Register, Verdict>, PorcupineError> {
        let failed = |text: String| PorcupineError::Failed {
            program: self.program.display().to_string(),
            text,
        };
        let file = tempfile::NamedTempFile::new().map_err(|error| failed(error.to_string()))?;
        std::fs::write(file.path(), history::json_lines(registers))
            .map_err(|error| failed(error.to_string()))?;
        let text = output(Command::new(&self.program).arg(file.path()))?;
        let told: BTreeMap<&str, &str> = text.lines().filter_map(|l| l.split_once(' ')).collect();
        let verdict = |&register: &Register| {
            let verdict = match told.get(register.to_string().as_str()) {
                Some(&"linearizable") => Verdict::Linearizable,
                Some(&"violation") => Verdict::Violation,
                Some(&"undecided") => Verdict::TooHard,
                other => return Err(failed(format!("{register}: {other:?}"))),
            };
            Ok((register, verdict))
        };
        registers.keys().map(verdict).collect()
    }
}

/// Judges a history by the checker of this crate, and by porcupine if it is there.
///
/// # Errors
/// Porcupine was there, and failed.
pub fn judge(
    records: &[Record],
    porcupine: Option<&Porcupine>,
) -> Result<Judgement, PorcupineError> {
    let registers = history::calls(records);
    let second = match porcupine {
        Some(porcupine) => porcupine.judge(&registers)?,
        None => BTreeMap::new(),
    };
    let mut judgement = Judgement::default();
    for (&register, calls) in &registers {
        let first = linearize::check(&relevant(calls));
        let second = second.get(&register).copied().unwrap_or(first);
        judgement.registers += 1;
        match (first, second) {
            (Verdict::Linearizable, Verdict::Linearizable) => {}
            (Verdict::Linearizable, Verdict::Violation)
            | (Verdict::Violation, Verdict::Linearizable) => {
                judgement.disagreements.insert(register);
            }
            (Verdict::Violation, _) | (_, Verdict::Violation) => {
                judgement.violations.insert(register);
            }
            (Verdict::TooHard, _) | (_, Verdict::TooHard) => judgement.undecided += 1,
        }
    }
    Ok(judgement)
}

fn found(operation: Operation) -> Option<u64> {
    match operation {
        Operation::Get(found) => Some(found),
        Operation::Put(found, _) | Operation::Swap(_, _, found) => found,
    }
}

/// Without the unknown writes whose value nobody ever saw: whether they happened explains nothing, and each would
/// double the search.
fn relevant(calls: &[Call]) -> Vec<Call> {
    let seen: BTreeSet<u64> = calls
        .iter()
        .filter_map(|call| found(call.operation))
        .collect();
    let is_relevant = |call: &&Call| match call.operation {
        Operation::Put(_, new) => call.end.is_some() || seen.contains(&new),
        Operation::Get(_) | Operation::Swap(..) => true,
    };
    calls.iter().filter(is_relevant).copied().collect()
}

/// What shrinking tries, one after the other.
#[derive(Debug, Clone, Copy)]
enum Step {
    /// Writes no longer tell what they found.
    Forget,
    /// Operations are left out.
    LeaveOut,
}

/// The smallest part of a register's history that no order explains, as far as single steps lead.
///
/// No step can make a sound history unsound: left out are only reads, and writes whose value none of the operations
/// that remain can have seen. So the part explains the violation of the whole.
pub fn smallest(records: &[Record], register: Register) -> Vec<Record> {
    let of_register = records.iter().filter(|record| record.register == register);
    let with_call = |record: &Record| Some((record.clone(), record.call()?));
    let mut left: Vec<(Record, Call)> = of_register.filter_map(with_call).collect();
    for step in [Step::Forget, Step::LeaveOut] {
        let mut chunk = left.len().div_ceil(2);
        while chunk > 0 {
            let mut first = 0;
            while first < left.len() {
                let range = first..(first + chunk).min(left.len());
                let smaller = match step {
                    Step::Forget => forget(&left, range),
                    Step::LeaveOut => leave_out(&left, &range),
                };
                let calls: Vec<Call> = smaller.iter().map(|(_, call)| *call).collect();
                let is_explained = linearize::check(&relevant(&calls)) != Verdict::Violation;
                if is_explained || smaller.len() == left.len() {
                    first += chunk;
                }
                if !is_explained {
                    left = smaller;
                }
            }
            chunk /= 2;
        }
    }
    left.into_iter().map(|(record, _)| record).collect()
}

fn forget(calls: &[(Record, Call)], range: std::ops::Range<usize>) -> Vec<(Record, Call)> {
    let mut calls = calls.to_vec();
    for (_, call) in &mut calls[range] {
        if let Operation::Put(_, new) = call.operation {
            call.operation = Operation::Put(None, new);
        }
    }
    calls
}

fn leave_out(calls: &[(Record, Call)], range: &std::ops::Range<usize>) -> Vec<(Record, Call)> {
    let mut kept: Vec<(usize, &(Record, Call))> = calls.iter().enumerate().collect();
    kept.retain(|(at, (_, call))| {
        !(range.contains(at) && matches!(call.operation, Operation::Get(_)))
    });
    // Each write that goes may free the one that it found.
    loop {
        let others: Vec<Call> = kept.iter().map(|(_, (_, call))| *call).collect();
        kept.retain(|(at, (_, call))| !range.contains(at) || may_be_seen(call, &others));
        if kept.len() == others.len() {
            return kept.into_iter().map(|(_, call)| call.clone()).collect();
        }
    }
}

/// Whether one of these calls may have found what this write wrote. Only deletions write the same as others: what one
/// has found after a later write has ended was not theirs.
fn may_be_seen(write: &Call, others: &[Call]) -> bool {
    let (Operation::Put(_, new) | Operation::Swap(_, new, _)) = write.operation else {
        return false;
    };
    let mut seen_by = others
        .iter()
        .filter(|other| found(other.operation) == Some(new));
    if new != 0 {
        return seen_by.next().is_some();
    }
    let is_later = |other: &&Call| {
        let is_write = !matches!(other.operation, Operation::Get(_));
        is_write && write.end.is_some_and(|end| end < other.start)
    };
    let later = others.iter().filter(is_later);
    let overwritten = later.filter_map(|later| later.end).min();
    seen_by.any(|other| {
        other.end.is_none_or(|end| end > write.start)
            && overwritten.is_none_or(|overwritten| other.start <= overwritten)
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use std::time::Duration;

    use super::super::history::{Answer, Ask};
    use super::*;

    const REGISTER: Register = Register { group: 1, key: 2 };

    fn record(ask: Ask, found: u64, start: u64) -> Record {
        Record {
            client: 1,
            node: 1,
            register: REGISTER,
            ask,
            answer: Answer::Found(found),
            revision: 1,
            start: Duration::from_nanos(start),
            end: Duration::from_nanos(start + 5),
        }
    }

    /// Writes one after the other, each with a read behind it; then a read of what was there before the last.
    fn stale_read() -> Vec<Record> {
        let mut records = Vec::new();
        for serial in 1..100 {
            let start = 20 * serial;
            let deletes = serial % 10 == 0;
            let ask = if deletes {
                Ask::Delete
            } else {
                Ask::Put(serial)
            };
            let before = if serial % 10 == 1 { 0 } else { serial - 1 };
            records.push(record(ask, before, start));
            records.push(record(
                Ask::Get,
                if deletes { 0 } else { serial },
                start + 10,
            ));
        }
        records.push(record(Ask::Get, 98, 5_000));
        records
    }

    #[test]
    fn a_stale_read_is_explained_by_three_operations() {
        let records = stale_read();
        assert_eq!(judge(&records, None).unwrap().violations, [REGISTER].into());
        let shown = smallest(&records, REGISTER);
        let asked: Vec<Ask> = shown.iter().map(|record| record.ask).collect();
        assert_eq!(asked, [Ask::Put(98), Ask::Put(99), Ask::Get], "{shown:?}");
    }

    #[test]
    fn a_read_of_nothing_is_explained_by_the_write_before_it() {
        let mut records = stale_read();
        records.push(record(Ask::Put(100), 99, 6_000));
        records.push(record(Ask::Get, 0, 7_000));
        records.remove(records.len() - 3); // the other stale read
        let shown = smallest(&records, REGISTER);
        let asked: Vec<Ask> = shown.iter().map(|record| record.ask).collect();
        assert_eq!(asked, [Ask::Put(100), Ask::Get], "{shown:?}");
    }
}
