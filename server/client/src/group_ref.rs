//! Parses and formats a reference to a Raft group, by id or by name. Commands and requests use it to select one of a node's groups.

use multiraft_engine::types::GroupId;
use multiraft_kv::name::check_name;
use multiraft_proto::admin::GroupStatus;
use tonic::Status;

/// The gRPC metadata key that selects a group by its decimal id or by its name.
pub const GROUP_METADATA: &str = "multiraft-group";

/// A reference to a group, as a user or a client gives it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupRef {
    /// The group's id.
    Id(GroupId),
    /// The group's name.
    Name(String),
}

impl GroupRef {
    /// Whether this is the empty name. The node then chooses the group from the client's certificate or the request's host name, or
    /// uses its default group.
    pub fn is_unspecified(&self) -> bool {
        matches!(self, Self::Name(name) if name.is_empty())
    }

    /// Whether this reference names the group of `replica`.
    pub(crate) fn refers_to(&self, replica: &GroupStatus) -> bool {
        match self {
            Self::Id(group) => replica.group_id == group.0,
            Self::Name(name) => replica.name == *name,
        }
    }

    /// Parses the first label of a host name: `g7` selects a group by id, and `orders` by name.
    pub fn from_label(label: &str) -> Result<Self, Status> {
        let label = label.to_ascii_lowercase();
        match Self::digits_of_label(&label) {
            Some(digits) => parse_id(digits).map(Self::Id),
            None => parse_name(&label),
        }
    }

    /// Returns the digits of a label such as `g7`.
    pub fn digits_of_label(label: &str) -> Option<&str> {
        label
            .strip_prefix(['g', 'G'])
            .filter(|digits| is_number(digits))
    }
}

impl From<u32> for GroupRef {
    fn from(id: u32) -> Self {
        Self::Id(GroupId(id))
    }
}

impl std::fmt::Display for GroupRef {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Id(group) => group.fmt(f),
            Self::Name(name) => f.write_str(name),
        }
    }
}

impl std::str::FromStr for GroupRef {
    type Err = Status;

    /// Parses a decimal id or a name.
    fn from_str(text: &str) -> Result<Self, Status> {
        if is_number(text) {
            return parse_id(text).map(Self::Id);
        }
        parse_name(text)
    }
}

fn parse_name(text: &str) -> Result<GroupRef, Status> {
    check_name(text).map_err(|refusal| Status::invalid_argument(refusal.to_string()))?;
    Ok(GroupRef::Name(text.to_owned()))
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit())
}

fn parse_id(digits: &str) -> Result<GroupId, Status> {
    let id = digits.parse().ok().filter(|id| *id > 0);
    id.map(GroupId).ok_or_else(|| {
        Status::invalid_argument(format!(
            "{digits} is no group: ids go from 1 to {}",
            u32::MAX
        ))
    })
}
