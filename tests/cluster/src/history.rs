//! What clients asked real nodes and what they were told.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::time::Duration;

use serde_json::json;

use multiraft_judges::linearize::{Call, Operation};

/// A value: the serial of the put that wrote it; 0: there is no such key.
pub type Serial = u64;

/// What is read where the value is none that a client can have written.
pub const FOREIGN: Serial = u64::MAX;

/// A key of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Register {
    /// The group.
    pub group: u32,
    /// The key's number.
    pub key: u32,
}

/// What a client asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ask {
    /// The value, linearizable.
    Get,
    /// To write this one.
    Put(Serial),
    /// To delete the key.
    Delete,
}

/// What it was told.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// Done: this was there (a write: before it).
    Found(Serial),
    /// It did not happen, and never will.
    Refused(String),
    /// Nobody knows.
    Unknown(String),
}

/// One operation of one client. Times count from the start of the history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// Who asked.
    pub client: u32,
    /// Which node.
    pub node: u32,
    /// About what.
    pub register: Register,
    /// What.
    pub ask: Ask,
    /// What came of it.
    pub answer: Answer,
    /// The group's revision that the answer told; 0: there was none.
    pub revision: i64,
    /// When it was asked.
    pub start: Duration,
    /// When it was answered, or given up.
    pub end: Duration,
}

impl fmt::Display for Register {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "group-{}/key-{}", self.group, self.key)
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).expect("a history is shorter than centuries")
}

impl Record {
    /// As the judges see it; `None`: it shows nothing.
    pub fn call(&self) -> Option<Call> {
        let found = match self.answer {
            Answer::Found(found) => Some(found),
            Answer::Refused(_) => return None,
            Answer::Unknown(_) => None,
        };
        let operation = match self.ask {
            Ask::Get => Operation::Get(found?),
            Ask::Put(new) => Operation::Put(found, new),
            Ask::Delete => Operation::Put(found, 0),
        };
        Some(Call {
            operation,
            start: nanos(self.start),
            end: found.map(|_| nanos(self.end)),
        })
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = |serial: Serial| match serial {
            0 => "no such key".to_owned(),
            FOREIGN => "a value that nobody wrote".to_owned(),
            serial => serial.to_string(),
        };
        let ask = match self.ask {
            Ask::Get => "get".to_owned(),
            Ask::Put(serial) => format!("put {serial}"),
            Ask::Delete => "delete".to_owned(),
        };
        let answer = match &self.answer {
            Answer::Found(found) if self.ask == Ask::Get => value(*found),
            Answer::Found(found) => format!("done, before: {}", value(*found)),
            Answer::Refused(why) => format!("refused: {why}"),
            Answer::Unknown(why) => format!("unknown: {why}"),
        };
        let (start, end) = (self.start.as_secs_f64(), self.end.as_secs_f64());
        write!(
            f,
            "{start:10.6} to {end:10.6} s  client {:<3} node {}  {}  {ask:<12} -> {answer}",
            self.client, self.node, self.register
        )
    }
}

/// The calls of each register that show something.
pub fn calls(records: &[Record]) -> BTreeMap<Register, Vec<Call>> {
    let mut registers: BTreeMap<Register, Vec<Call>> = BTreeMap::new();
    for record in records {
        if let Some(call) = record.call() {
            registers.entry(record.register).or_default().push(call);
        }
    }
    registers
}

/// The calls as JSON lines, for the second judge.
pub fn json_lines(registers: &BTreeMap<Register, Vec<Call>>) -> String {
    let mut lines = String::new();
    for (register, calls) in registers {
        for (client, call) in calls.iter().enumerate() {
            let (found, write) = match call.operation {
                Operation::Get(found) => (Some(found), None),
                Operation::Put(found, new) => (found, Some(new)),
                Operation::Swap(..) => unreachable!("no client of a cluster swaps"),
            };
            let line = json!({
                "register": register.to_string(), "client": client, "start": call.start,
                "end": call.end, "write": write, "found": found,
            });
            writeln!(lines, "{line}").expect("a string takes all");
        }
    }
    lines
}
