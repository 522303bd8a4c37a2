//! What the clients of one group asked and were told.

use std::time::Duration;

use multiraft_kv::Response;
use multiraft_kv::command::Request;
use multiraft_proto::etcdserverpb::request_op::Request as Op;
use multiraft_proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};
use multiraft_proto::mvccpb::Event;

use crate::history::{Record, Serial};

/// All that is known of a group.
#[derive(Debug, Clone, Default)]
pub struct History {
    /// The group.
    pub group: u32,
    /// In the order of the answers.
    pub asked: Vec<Asked>,
    /// What watchers were told.
    pub watched: Vec<Stretch>,
    /// What clients of single keys were told: their answers tell revisions as well.
    pub records: Vec<Record>,
}

/// What a client asked for.
#[derive(Debug, Clone, PartialEq)]
pub enum Ask {
    /// A read that needs no entry in the log.
    Range(RangeRequest),
    /// An entry of the group's log.
    Change(Request),
}

/// What it was told. Headers have nothing but the revision.
#[derive(Debug, Clone, PartialEq)]
pub enum Answer {
    /// The keys.
    Range(RangeResponse),
    /// The outcome.
    Change(Response),
    /// It did not happen, and never will.
    Refused(String),
    /// Nobody knows.
    Unknown(String),
}

/// One operation of one client. Times count from the start of the history.
#[derive(Debug, Clone)]
pub struct Asked {
    /// Who asked.
    pub client: u32,
    /// Which node.
    pub node: u32,
    /// For what.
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

/// One watch, on one node.
#[derive(Debug, Clone)]
pub struct Stretch {
    /// Who watched.
    pub watcher: u32,
    /// Which node.
    pub node: u32,
    /// The first revision that was asked for.
    pub from: i64,
    /// The watcher was told that it has all events before this revision.
    pub end: i64,
    /// Its events and when they came.
    pub told: Vec<(Duration, Event)>,
    /// Why there is no more.
    pub ending: Ending,
}

/// How a watch ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ending {
    /// The stream broke, or the watcher went to another node.
    Left,
    /// The watcher was told that the history before this revision is gone.
    Compacted(i64),
    /// The node canceled it for no good reason.
    Canceled(String),
}

impl Answer {
    /// Leaves out who answered and in which term. Gives the revision, 0 if the answer has none.
    pub fn take_revision(&mut self) -> i64 {
        let header = match self {
            Self::Range(answer) => &mut answer.header,
            Self::Change(Response::Put(answer)) => &mut answer.header,
            Self::Change(Response::DeleteRange(answer)) => &mut answer.header,
            Self::Change(Response::Txn(answer)) => &mut answer.header,
            Self::Change(Response::Compact(answer)) => &mut answer.header,
            Self::Change(Response::LeaseGrant(answer)) => &mut answer.header,
            Self::Change(Response::LeaseRevoke(answer)) => &mut answer.header,
            Self::Change(Response::LeaseRenew(answer)) => &mut answer.header,
            Self::Change(
                Response::None
                | Response::Skipped
                | Response::Named
                | Response::Auth(_)
                | Response::Checked(_)
                | Response::Alarm(_)
                | Response::Unanswered,
            )
            | Self::Refused(_)
            | Self::Unknown(_) => return 0,
        };
        let revision = header.as_ref().map_or(0, |header| header.revision);
        *header = Some(ResponseHeader {
            revision,
            ..ResponseHeader::default()
        });
        revision
    }
}

impl Asked {
    /// Whether there is an answer that tells something.
    pub fn is_answered(&self) -> bool {
        matches!(self.answer, Answer::Range(_) | Answer::Change(_))
    }

    /// Whether the answer must know of all that was answered before the question.
    pub fn is_linearizable(&self) -> bool {
        !matches!(&self.ask, Ask::Range(range) if range.serializable)
    }

    /// The value that it puts, and nobody else does.
    pub fn serial(&self) -> Option<Serial> {
        match &self.ask {
            Ask::Change(Request::Put(put)) => serial(&put.value),
            Ask::Change(Request::Txn(txn)) => {
                let mut ops = txn.success.iter().chain(&txn.failure);
                ops.find_map(|op| match &op.request {
                    Some(Op::RequestPut(put)) => serial(&put.value),
                    Some(_) | None => None,
                })
            }
            Ask::Change(_) | Ask::Range(_) => None,
        }
    }
}

/// The number that a value is; `None`: no client has written it.
pub fn serial(value: &[u8]) -> Option<Serial> {
    std::str::from_utf8(value).ok()?.parse().ok()
}
