//! Converts between the types of the gRPC API and those of the Raft engine, for the request handlers.
//!
//! The API calls a voter a `Member`, and a learner an `Observer`. A witness votes, but stores no data.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft_engine::error::{BootstrapError, ImportError, JoinError, LeaveError, RecoverError};
use multiraft_engine::raft::RoleName;
use multiraft_engine::raft::formats::Formats;
use multiraft_engine::raft::membership::{Member, MemberRole, Membership};
use multiraft_engine::raft::progress::ProgressState;
use multiraft_engine::raft::recovery::RecoveryRefusal;
use multiraft_engine::shard::{FollowerStatus, GroupStatus};
use multiraft_engine::snapshot::SnapshotError;
use multiraft_engine::state_machine::{GroupError, Withdrawal};
use multiraft_engine::traits::{MAX_HOST_BYTES, PeerAddress};
use multiraft_engine::types::{GroupId, Index, NodeId};
use multiraft_proto::admin;
use multiraft_proto::admin::group_status::Withdrawal as ApiWithdrawal;
use multiraft_proto::node::member_config::Role;
use multiraft_proto::node::{GroupConfig, MemberConfig};
use tonic::Status;

use crate::error::{BackendError, caused_by};
use tonic::codegen::http::HeaderMap;
use tonic::metadata::MetadataMap;

/// Validates a group's configuration, and returns its id and members.
pub fn group(config: Option<GroupConfig>) -> Result<(GroupId, Membership), Status> {
    let Some(config) = config else {
        return Err(invalid(
            "the request has no group: set `group` with its id and members",
        ));
    };
    let group = group_id(config.group_id)?;
    if config.members.is_empty() {
        return Err(invalid(format!(
            "group {group} has no members: list every member"
        )));
    }
    let mut members = BTreeMap::new();
    for config in config.members {
        let (node, member) = self::member(config)?;
        if members.insert(node, member).is_some() {
            return Err(invalid(format!(
                "node {node} is listed twice: list each member once"
            )));
        }
    }
    let membership = Membership::new(members);
    membership
        .check()
        .map_err(|error| invalid(error.to_string()))?;
    Ok((group, membership))
}

/// As [`group`], for a group that is being created.
pub(crate) fn new_group(config: Option<GroupConfig>) -> Result<(GroupId, Membership), Status> {
    group(config).map(|(group, membership)| (group, founding(membership)))
}

/// Records this node's command format in the membership of a group that is being created ("founded"). The command format is the
/// version of the encoding of log entries.
///
/// A group with a recorded format reports its own cluster id to clients, instead of the id of the whole cluster.
pub(crate) fn founding(mut membership: Membership) -> Membership {
    membership.formats = Formats::founding(multiraft_kv::command::FORMAT);
    membership
}

/// Validates a group id.
pub fn group_id(id: u32) -> Result<GroupId, Status> {
    if id == 0 {
        return Err(invalid(
            "group_id must not be 0: groups are numbered from 1",
        ));
    }
    Ok(GroupId(id))
}

/// Validates a node id.
pub fn node_id(id: u32) -> Result<NodeId, Status> {
    NodeId::new(id).ok_or_else(|| invalid("node_id must not be 0: nodes are numbered from 1"))
}

/// Returns a node's role in a group, as this replica knows it.
pub fn role_in(status: &GroupStatus, node: NodeId) -> Option<MemberRole> {
    role_of(&status.membership, node)
}

pub(crate) fn role_of(membership: &Membership, node: NodeId) -> Option<MemberRole> {
    membership.members.get(&node).map(|member| member.role)
}

/// Validates one member's configuration, and returns its node id with its role and address.
fn member(config: MemberConfig) -> Result<(NodeId, Member), Status> {
    let MemberConfig {
        node_id,
        host,
        port,
        role,
    } = config;
    let Some(node) = NodeId::new(node_id) else {
        return Err(invalid(
            "a member's node_id must not be 0: nodes are numbered from 1",
        ));
    };
    if host.is_empty() || host.len() > MAX_HOST_BYTES {
        let bytes = host.len();
        return Err(invalid(format!(
            "node {node}: the host must have 1 to {MAX_HOST_BYTES} bytes, it has {bytes}"
        )));
    }
    let port = u16::try_from(port)
        .ok()
        .filter(|&port| port != 0)
        .ok_or_else(|| {
            invalid(format!(
                "node {node}: port {port} is outside 1..=65535: give its Raft port"
            ))
        })?;
    let role = match Role::try_from(role) {
        Ok(Role::Member) => MemberRole::Voter,
        Ok(Role::Observer) => MemberRole::Learner,
        Ok(Role::Witness) => MemberRole::Witness,
        Ok(Role::Unknown) | Err(_) => {
            return Err(invalid(format!(
                "node {node}: role {role} is none of MEMBER, OBSERVER, WITNESS"
            )));
        }
    };
    let address = PeerAddress { host, port };
    if !address.is_well_formed() {
        let host = address.host;
        return Err(invalid(format!(
            "node {node}: the host {host:?} has a blank or a control character"
        )));
    }
    Ok((node, Member { role, address }))
}

/// Converts a group's members for the API.
pub fn member_configs(membership: &Membership) -> Vec<MemberConfig> {
    let to_config = |(node, member): (&NodeId, &Member)| MemberConfig {
        node_id: node.get(),
        host: member.address.host.clone(),
        port: i32::from(member.address.port),
        role: match member.role {
            MemberRole::Voter => Role::Member,
            MemberRole::Learner => Role::Observer,
            MemberRole::Witness => Role::Witness,
        }
        .into(),
    };
    membership.members.iter().map(to_config).collect()
}

/// Converts a group's status for the API. `log_bytes` is the group's share of the node's log.
pub fn group_status(status: &GroupStatus, log_bytes: u64, name: String) -> admin::GroupStatus {
    use admin::group_status::Role as ApiRole;
    let role = match (status.member_role, status.role) {
        _ if status.is_joining => ApiRole::Joining,
        (Some(MemberRole::Learner), _) => ApiRole::Learner,
        (Some(MemberRole::Witness), _) => ApiRole::Witness,
        (_, RoleName::Leader) => ApiRole::Leader,
        (_, RoleName::Candidate) => ApiRole::Candidate,
        (_, RoleName::PreCandidate) => ApiRole::PreCandidate,
        (_, RoleName::Follower) => ApiRole::Follower,
    };
    admin::GroupStatus {
        group_id: status.group.0,
        role: role.into(),
        term: status.term.0,
        leader_id: status.leader.map_or(0, NodeId::get),
        commit_index: status.commit.0,
        applied_index: status.applied.0,
        first_index: status.first.0,
        last_index: status.last.0,
        members: member_configs(&status.membership),
        snapshot_index: status.snapshot.0,
        // `seen.last` holds the index and the term of the last entry.
        last_term: status.seen.last.1.0,
        membership_index: status.seen.membership.0,
        log_bytes,
        followers: (status.followers.iter())
            .map(|follower| follower_status(follower, status.last))
            .collect(),
        failure: (status.failure.as_ref()).map_or_else(String::new, ToString::to_string),
        withdrawal: api_withdrawal(status.failure.as_ref().and_then(GroupError::withdrawal)).into(),
        awaited_nodes: status.awaited.iter().map(|node| node.get()).collect(),
        name,
        command_format: status.membership.formats.in_force(),
        ..admin::GroupStatus::default()
    }
}

fn api_withdrawal(reason: Option<Withdrawal>) -> ApiWithdrawal {
    match reason {
        None => ApiWithdrawal::NotWithdrawn,
        Some(Withdrawal::Conflict) => ApiWithdrawal::Conflict,
        Some(Withdrawal::Kept) => ApiWithdrawal::Kept,
        Some(Withdrawal::InDoubt) => ApiWithdrawal::RolledBack,
        Some(Withdrawal::Uncounted) => ApiWithdrawal::Uncounted,
    }
}

/// Returns the reason if a replica has *withdrawn*, which means that it has stopped serving but keeps its data. For example, its log
/// has diverged from a peer's.
pub(crate) fn withdrawal(status: &admin::GroupStatus) -> Option<Withdrawal> {
    match status.withdrawal() {
        ApiWithdrawal::NotWithdrawn => None,
        ApiWithdrawal::Conflict => Some(Withdrawal::Conflict),
        ApiWithdrawal::Kept => Some(Withdrawal::Kept),
        ApiWithdrawal::RolledBack => Some(Withdrawal::InDoubt),
        ApiWithdrawal::Uncounted => Some(Withdrawal::Uncounted),
    }
}

/// Converts a follower's progress for the API. `last` is the leader's last log index.
fn follower_status(follower: &FollowerStatus, last: Index) -> admin::FollowerStatus {
    use admin::follower_status::State as ApiState;
    let state = match follower.state {
        ProgressState::Probe => ApiState::Probe,
        ProgressState::Replicate => ApiState::Replicate,
        ProgressState::Snapshot(_) => ApiState::Snapshot,
    };
    admin::FollowerStatus {
        node_id: follower.node.get(),
        match_index: follower.matched.0,
        lag: last.0.saturating_sub(follower.matched.0),
        state: state.into(),
    }
}

/// Converts the error of a bootstrap to a gRPC status.
pub fn bootstrap_status(error: &BootstrapError) -> Status {
    let text = error.to_string();
    match error {
        BootstrapError::Membership(_) => invalid(text),
        BootstrapError::NotAMember => invalid(format!(
            "{text}: send the call to each of the nodes that it lists"
        )),
        BootstrapError::Exists(_) => Status::already_exists(text),
        BootstrapError::ExistsElsewhere(..)
        | BootstrapError::HasLeft(_)
        | BootstrapError::HasState(_) => Status::failed_precondition(text),
        BootstrapError::DiskFull => disk_full(&text),
        _ => Status::unavailable(text),
    }
}

fn disk_full(text: &str) -> Status {
    let message = format!("{text}: free space, the node resumes by itself");
    caused_by(Status::resource_exhausted(message), BackendError::DiskFull)
}

/// Converts the error of a join to a gRPC status.
pub fn join_status(error: &JoinError) -> Status {
    let text = error.to_string();
    match error {
        JoinError::Membership(_) => invalid(text),
        JoinError::NotAMember => invalid(format!(
            "{text}: list the node that gets the call too, with its role and Raft address"
        )),
        JoinError::NobodyToAsk => invalid(format!("{text}: list at least one that runs")),
        JoinError::Refused(_) => Status::failed_precondition(text),
        JoinError::TimedOut => Status::deadline_exceeded(text),
        JoinError::Removed(_) => Status::aborted(text),
        JoinError::DiskFull => disk_full(&text),
        _ => Status::unavailable(text),
    }
}

/// Converts the error of leaving a group to a gRPC status.
pub fn leave_status(error: &LeaveError) -> Status {
    let text = error.to_string();
    match error {
        LeaveError::NotAMember(_) => Status::not_found(text),
        LeaveError::LastVoter => Status::failed_precondition(format!(
            "{text}: let the others leave first, or make one of them a voter"
        )),
        _ => Status::unavailable(text),
    }
}

/// Converts the error of a quorum recovery to a gRPC status.
pub fn recover_status(error: &RecoverError) -> Status {
    let text = error.to_string();
    match error {
        RecoverError::UnknownGroup(_) => Status::not_found(text),
        RecoverError::Refused(RecoveryRefusal::Changed) => Status::aborted(text),
        RecoverError::Refused(_) => Status::failed_precondition(text),
        _ => Status::unavailable(text),
    }
}

/// Converts the error of an import to a gRPC status.
pub fn import_status(error: &ImportError) -> Status {
    let text = error.to_string();
    match error {
        ImportError::Bootstrap(error) => bootstrap_status(error),
        ImportError::Snapshot(SnapshotError::NoRoom { .. }) => Status::resource_exhausted(text),
        ImportError::Snapshot(SnapshotError::Io(source))
            if source.kind() == std::io::ErrorKind::StorageFull =>
        {
            Status::resource_exhausted(text)
        }
        // The data exceeds the group's quota on this node.
        ImportError::Snapshot(SnapshotError::Io(source))
            if source.kind() == std::io::ErrorKind::FileTooLarge =>
        {
            Status::failed_precondition(source.to_string())
        }
        _ => invalid(text),
    }
}

fn invalid(text: impl Into<String>) -> Status {
    Status::invalid_argument(text)
}

/// Returns how long a handler may wait within a call, or `None` if the client sets no limit.
///
/// The limit is 95 % of the client's timeout, so that a response with the cause of the delay still reaches the client.
pub fn patience(metadata: &MetadataMap) -> Option<Duration> {
    timeout(metadata.as_ref()).map(|client_timeout| client_timeout / 20 * 19)
}

/// Parses the client's `grpc-timeout` header: at most eight digits and a unit, as gRPC over HTTP/2 defines it.
/// Returns `None` if the client sets no limit.
pub fn timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let number: u32 = digits.parse().ok().filter(|_| digits.len() <= 8)?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    Some(unit * number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_limit_is_95_percent_of_a_valid_grpc_timeout() {
        let second = Duration::from_secs(1);
        for (text, client_timeout) in [
            ("1H", Some(3600 * second)),
            ("30M", Some(1800 * second)),
            ("60000000u", Some(60 * second)),
            ("20S", Some(20 * second)),
            ("500m", Some(second / 2)),
            ("99999999n", Some(Duration::from_nanos(99_999_999))),
            ("123456789m", None),
            ("S", None),
            ("", None),
            ("1 S", None),
            ("-1S", None),
            ("1\u{fc}", None),
        ] {
            let mut metadata = MetadataMap::new();
            if let Ok(value) = text.parse() {
                metadata.insert("grpc-timeout", value);
            }
            let expected = client_timeout.map(|client_timeout| client_timeout / 20 * 19);
            assert_eq!(patience(&metadata), expected, "{text}");
        }
    }
}
