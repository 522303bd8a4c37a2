//! What the clients were told, and what the operator did. Times count from the start of the history.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use multiraft_tests_harness::machine_of;

use crate::history::Serial;

/// A violation shows no more events of a watch. The whole history shows all.
const SHOWN_EVENTS: usize = 12;

/// The `cluster_id` of a response's header, which identifies the group that answered.
pub type ClusterId = u64;

/// The input of the judge.
#[derive(Debug, Default)]
pub struct History {
    /// The calls in the order of their starts. The serial of a put is its position, from 1.
    pub calls: Vec<Call>,
    pub groups: BTreeMap<ClusterId, Group>,
    pub bindings: Vec<Binding>,
    /// The restarts of nodes.
    pub starts: Vec<(u32, Duration)>,
    /// The start of the operation that is under way.
    pub operating_since: Option<Duration>,
}

/// How a call chooses its group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Selector {
    Name(String),
    /// The certificate that was issued for the group with this id.
    Certificate(u32),
}

/// A selector may lead to a group from the start of the command that binds it to the end of the one that frees it.
#[derive(Debug)]
pub struct Binding {
    pub selector: Selector,
    pub group: ClusterId,
    pub during: Range<Duration>,
}

#[derive(Debug, Default)]
pub struct Group {
    pub id: u32,
    /// A time and a revision from which authentication is enabled.
    pub protected: Option<(Duration, i64)>,
    /// The backup from which it was restored.
    pub backup: Option<Backup>,
}

#[derive(Debug)]
pub struct Backup {
    pub of: ClusterId,
    pub during: Range<Duration>,
    /// An upper bound for the revisions in the file.
    pub revision: i64,
}

/// A request, with the number of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ask {
    Put(u32),
    Get(u32),
    SerializableGet(u32),
    /// A watch of all keys from this revision on; 0: from the next change on.
    Watch(i64),
}

impl Ask {
    pub fn is_linearizable(self) -> bool {
        matches!(self, Self::Put(_) | Self::Get(_))
    }
}

#[derive(Debug, Clone)]
pub struct Call {
    pub serial: Serial,
    pub node: u32,
    pub selector: Selector,
    /// The group that issued its token.
    pub token_of: Option<ClusterId>,
    pub ask: Ask,
    /// The time until the response; for a watch, until the first one.
    pub during: Range<Duration>,
    /// A put that failed may take effect at any later time.
    pub outcome: Result<Reply, String>,
}

#[derive(Debug, Clone)]
pub struct Reply {
    pub group: ClusterId,
    /// The node whose replica answered.
    pub member: u64,
    pub revision: i64,
    /// The value of a get, the previous value of a put, or the events of a watch.
    pub values: Vec<Value>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Value {
    pub key: u32,
    pub serial: Serial,
    pub revision: i64,
}

impl Reply {
    /// The machine whose replica answered.
    pub fn machine(&self) -> u32 {
        u32::try_from(self.member).map_or(0, machine_of)
    }
}

impl History {
    pub fn answered(&self) -> impl Iterator<Item = (&Call, &Reply)> {
        self.calls
            .iter()
            .filter_map(|call| Some((call, call.outcome.as_ref().ok()?)))
    }

    /// Whether a call lacks the token of a group that was protected before the call began. A replacement keeps the tokens of the group
    /// that it replaces.
    pub fn is_intrusion(&self, call: &Call, group: ClusterId) -> bool {
        let protected = self.groups.get(&group).and_then(|it| it.protected);
        let replaced = |group: &ClusterId| Some(self.groups.get(group)?.backup.as_ref()?.of);
        !std::iter::successors(Some(group), replaced).any(|it| call.token_of == Some(it))
            && protected.is_some_and(|(since, _)| since < call.during.start)
    }

    /// The groups and bindings of an operation that failed are unknown, so later responses cannot be judged.
    pub fn forget_unfinished_operation(&mut self) {
        let since = self.operating_since.unwrap_or(Duration::MAX);
        for call in self.calls.iter_mut().filter(|it| it.during.end > since) {
            call.outcome = Err("not judged".to_owned());
        }
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (cluster_id, group) in &self.groups {
            writeln!(f, "{cluster_id}: {group:?}")?;
        }
        self.bindings
            .iter()
            .try_for_each(|it| writeln!(f, "{it:?}"))?;
        self.calls.iter().try_for_each(|it| writeln!(f, "{it:#}"))
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            serial,
            node,
            selector,
            ask,
            during,
            ..
        } = self;
        let token = self.token_of.map_or("", |_| " with a token");
        write!(
            f,
            "{during:.3?}  call {serial}  node {node}  {selector:?}{token}  {ask:?} -> "
        )?;
        match &self.outcome {
            Err(cause) => f.write_str(cause),
            Ok(Reply {
                group,
                member,
                revision,
                values,
            }) => {
                write!(f, "member {member} of {group} at revision {revision}:")?;
                if values.len() > SHOWN_EVENTS && !f.alternate() {
                    return write!(f, " {} events", values.len());
                }
                values
                    .iter()
                    .try_for_each(|it| write!(f, " {}={}@{}", it.key, it.serial, it.revision))
            }
        }
    }
}
