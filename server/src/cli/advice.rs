//! What to try after a failed call.
//!
//! One gRPC code has many causes, so the message decides first. An unknown cause gets no advice rather than a guess.

use multiraft_kv::Refusal;
use multiraft_kv::auth::AuthRefusal;
use multiraft_server_service::error::BackendError;
use tonic::{Code, Status};

const UNKNOWN_OUTCOME: &str =
    "a write may have taken effect, or may do so later: read before you repeat it";
const NO_QUORUM: &str =
    "look at `multiraft group status`: are most members of the group running and connected?";
pub(super) const SEE_HELP: &str = "see the command's --help";
const COMPACTED_ALREADY: &str = "the history is already compacted up to that revision. To free more space, delete keys and compact again";
const OTHER_NODE: &str = "name another node in --endpoint";
const WRONG_PROTOCOL: &str = "check that --endpoint is the address of the node's API, not that for Raft; a node with TLS needs --cacert";
const LOG_IN: &str = "the group has authentication enabled: give a valid --user NAME:PASSWORD";
/// etcd's API has one error for the quota and for the disk.
const NO_SPACE: &str = "the group is at its quota, unless `multiraft cluster status` shows a full disk or an alarm. Delete keys and run \
    `multiraft kv compact`, or raise the quota with `multiraft group set GROUP --quota SIZE` (without a directory: \
    `serve --group-quota`)";
const BUSY: &str = "the group is at its rate limit, or the node is busy: try again later. `multiraft group set GROUP \
    --rate UNITS` changes the limit (without a directory: `serve --group-rate`)";

pub(super) fn for_connection(cause: &str) -> &'static str {
    if cause.contains("certificate") {
        return "check that --cacert is the nodes' CA, and that their certificates are valid for the host in --endpoint";
    }
    "check that the node runs and that --endpoint is its API address (the nodes of `multiraft dev` begin at 127.0.0.1:7401)"
}

pub(super) fn for_timeout(what: &str) -> &'static str {
    match what {
        "put" | "del" | "txn" => UNKNOWN_OUTCOME,
        _ => {
            "try again, or raise --timeout; `multiraft cluster status` shows nodes that are down and groups without a leader"
        }
    }
}

pub(super) fn for_status(what: &str, status: &Status) -> Option<&'static str> {
    let message = status.message();
    if message.starts_with("etcdserver: ") {
        return for_etcd_error(what, message);
    }
    // The node's message has the advice already.
    if message.contains("`multiraft ") || message.ends_with("replaced: try again") {
        return None;
    }
    let concerns_directory = what.starts_with("cluster ") || what.starts_with("node ");
    Some(match status.code() {
        Code::Unavailable
            if message.contains("ask another node") || message.contains("ask a node") =>
        {
            OTHER_NODE
        }
        Code::Unavailable | Code::NotFound if concerns_directory => "look at `multiraft node list`",
        // Nodes do not send this code: the other end is no node, or speaks Raft or TLS there.
        Code::Unknown => WRONG_PROTOCOL,
        _ if message.contains("frame with invalid size") => WRONG_PROTOCOL,
        _ if concerns_directory => return None,
        Code::Unavailable => NO_QUORUM,
        Code::DeadlineExceeded => for_timeout(what),
        Code::NotFound if what == "undelete" => {
            "`multiraft group list --deleted` shows the groups whose data is still kept"
        }
        Code::NotFound | Code::AlreadyExists => {
            "`multiraft group list` shows the groups with their names, members and ports"
        }
        Code::InvalidArgument => SEE_HELP,
        Code::Unimplemented => {
            "compare the versions: `multiraft cluster version`, `multiraft --version`"
        }
        _ => return None,
    })
}

/// etcd's clients compare these messages, so a node cannot add advice to them.
fn for_etcd_error(what: &str, message: &str) -> Option<&'static str> {
    let compacted = match what {
        "compact" => COMPACTED_ALREADY,
        _ => "name a later revision",
    };
    let causes: [(&dyn ToString, _); _] = [
        (&Refusal::NoSpace, NO_SPACE),
        (&BackendError::Busy, BUSY),
        (&BackendError::Timeout, UNKNOWN_OUTCOME),
        (&BackendError::NoLeader, NO_QUORUM),
        (&BackendError::Stopped, OTHER_NODE),
        (&AuthRefusal::UserEmpty, LOG_IN),
        (&AuthRefusal::AuthFailed, LOG_IN),
        (&Refusal::Compacted, compacted),
        (&Refusal::Corrupt, "look at `multiraft cluster status`"),
    ];
    let is_cause = |(cause, _): &(&dyn ToString, _)| cause.to_string() == message;
    causes.into_iter().find(is_cause).map(|(_, advice)| advice)
}

#[cfg(test)]
mod tests {
    use multiraft_server_service::groups::status::refused;

    use super::*;

    #[test]
    fn causes_that_share_a_code_get_their_own_advice() {
        for (status, want) in [
            (refused(Refusal::NoSpace), Some(NO_SPACE)),
            (BackendError::Busy.into(), Some(BUSY)),
            (Status::resource_exhausted("it has taken effect"), None),
            (BackendError::NoLeader.into(), Some(NO_QUORUM)),
            (BackendError::Fenced.into(), Some(OTHER_NODE)),
            (BackendError::Timeout.into(), Some(UNKNOWN_OUTCOME)),
            (Status::deadline_exceeded(""), Some(UNKNOWN_OUTCOME)),
            (refused(Refusal::Auth(AuthRefusal::UserEmpty)), Some(LOG_IN)),
            (
                Status::internal("frame with invalid size"),
                Some(WRONG_PROTOCOL),
            ),
            (Status::unavailable("deleted or replaced: try again"), None),
            (refused(Refusal::TooLarge), None),
            (refused(Refusal::LeaseNotFound), None),
            (BackendError::UnknownName("a".to_owned()).into(), None),
        ] {
            assert_eq!(for_status("put", &status), want, "{status}");
        }
        assert!(for_timeout("get").starts_with("try again"));
        assert!(for_connection("invalid peer certificate: UnknownIssuer").contains("--cacert"));
    }
}
