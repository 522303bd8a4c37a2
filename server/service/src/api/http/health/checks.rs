//! Serves the named health checks below `/livez` and `/readyz`, with etcd's query parameters `exclude` and `verbose`.
//! Both the API port and the metrics port use these checks.

use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use multiraft_engine::types::GroupId;
use multiraft_proto::etcdserverpb::AlarmType;
use tonic::Status;

use super::{Query, check_quorum, has_alarm};
use crate::error::BackendError;
use crate::groups::backend::Backend;
use crate::groups::gate::Gate;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    /// The node needs no restart. The check also passes if the group is absent, or if its replica has no state yet.
    Alive,
    /// The group has no CORRUPT alarm.
    Intact,
    /// The local replica can serve a serializable read.
    Local,
    /// A linearizable read succeeds.
    Quorum,
    /// This member is a voter.
    Voter,
}

/// Each check, with its page and its name. `/readyz/non_learner` runs one check, and `/readyz` runs all checks of that page.
const CHECKS: [(&str, &str, Check); 5] = [
    ("livez", "serializable_read", Check::Alive),
    ("readyz", "linearizable_read", Check::Quorum),
    ("readyz", "serializable_read", Check::Local),
    ("readyz", "data_corruption", Check::Intact),
    ("readyz", "non_learner", Check::Voter),
];

impl Check {
    async fn run<B: Backend>(self, gate: &Gate<B>, group: GroupId) -> Result<(), Status> {
        let backend = gate.backend();
        let fail_if = |has_failed: bool, reason: &str| {
            if has_failed {
                Err(Status::unavailable(reason))
            } else {
                Ok(())
            }
        };
        match self {
            // `check_local` checks that the local replica is readable. `Fenced` means that the node's log or store has failed.
            Self::Alive => match backend.check_local(group) {
                Err(error @ BackendError::Fenced) => Err(error.into()),
                Ok(_) | Err(_) => Ok(()),
            },
            Self::Intact => fail_if(
                has_alarm(gate, group, AlarmType::Corrupt).await?,
                "alarm activated: CORRUPT",
            ),
            Self::Local => Ok(backend.check_local(group).map(drop)?),
            Self::Quorum => check_quorum(gate, group).await,
            Self::Voter => fail_if(
                !backend
                    .voters(group)
                    .contains(&backend.header_info().member_id),
                "not supported for learner",
            ),
        }
    }
}

/// Runs the checks that the path selects. Responds with 404 if the path selects no check.
pub(in crate::api::http) async fn page<B: Backend>(
    gate: &Gate<B>,
    group: GroupId,
    uri: &Uri,
) -> Response {
    let (path, query) = (uri.path().trim_start_matches('/'), Query::of(uri));
    let path = if path == "healthz" { "livez" } else { path };
    let (mut is_known_path, mut has_failed, mut lines) = (false, false, Vec::new());
    for (page_name, name, check) in CHECKS {
        let is_selected_by_name = path.split_once('/') == Some((page_name, name));
        is_known_path |= is_selected_by_name || path == page_name;
        // A node that hosts many groups, instead of replacing an etcd member, skips the voter check. On such a node, a learner is a
        // permanent member that serves clients.
        let is_excluded = query.has_pair(&format!("exclude={name}"))
            || (check == Check::Voter && gate.mode().member().is_none());
        if is_selected_by_name || (path == page_name && !is_excluded) {
            let result = check.run(gate, group).await;
            has_failed |= result.is_err();
            lines.push(match result {
                Ok(()) => format!("[+]{name} ok\n"),
                Err(status) => format!("[-]{name} failed: {}\n", status.message()),
            });
        }
    }
    if !is_known_path {
        StatusCode::NOT_FOUND.into_response()
    } else if has_failed {
        (StatusCode::SERVICE_UNAVAILABLE, lines.concat() + "\n").into_response()
    } else if query.has_key("verbose") {
        (lines.concat() + "ok\n").into_response()
    } else {
        "ok\n".into_response()
    }
}
