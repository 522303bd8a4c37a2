//! Chooses the advice that `Failure::report` prints below the error message when a call to a node has failed.
//!
//! One gRPC code has many causes, so specific causes are checked before the code. An unknown cause gets no advice.
//!
//! `what` is the name of the failed operation, such as `put` or `cluster init`. The directory is the cluster's metadata group.

use std::error::Error as _;

use multiraft_server_client::etcd_error::EtcdError;
use multiraft_server_client::refusal::Advice;
use tonic::{Code, Status};

use super::failure::chain;

const UNKNOWN_OUTCOME: &str =
    "a write may have taken effect, or may do so later: read before you repeat it";
const NO_QUORUM: &str =
    "look at `multiraft group status`: are most members of the group running and connected?";
pub(super) const SEE_HELP: &str = "see the command's --help";
const COMPACTED_ALREADY: &str = "the history is already compacted up to that revision. To free more space, delete keys and compact again";
const OTHER_NODE: &str = "name another node in --endpoint";
const WRONG_PROTOCOL: &str = "check that --endpoint is the address of the node's API, not that for Raft; a node with TLS needs --cacert";
const REFUSED_CERTIFICATE: &str = "the node has refused the client's certificate: check that --cert is given, is signed by a CA \
    that the node trusts, and is neither expired nor revoked";
/// A closed connection can also mean a refused certificate: the node's TLS alert is lost if the connection closes while the client
/// is writing. This advice therefore mentions certificates.
const CONNECTION_CLOSED: &str = "the connection was closed. A node with TLS does that without --cacert, or if it refuses the \
    certificate in --cert. Also check that --endpoint is the address of the node's API, not that for Raft";
const CLOSED_DURING_WRITE: &str = "the connection was closed, so a write may have taken effect: read before you repeat it. A node \
    with TLS closes it without --cacert, or if it refuses the certificate in --cert. Also check that --endpoint is the address \
    of the node's API, not that for Raft";
const NO_TLS: &str = "the endpoint does not use TLS: write it without https://, and omit --cacert and MULTIRAFT_CACERT";
const LOG_IN: &str = "the group has authentication enabled: give a valid --user NAME:PASSWORD";
/// etcd's API has one error for an exhausted quota, a full disk and a lack of memory.
const NO_SPACE: &str = "the group is at its quota, unless `multiraft cluster status` shows a full disk, a lack of memory or an alarm. Delete keys and run \
    `multiraft kv compact`, or raise the quota with `multiraft group set GROUP --quota SIZE` (without a directory: \
    `serve --group-quota`)";
const BUSY: &str = "the group is at its rate limit, or the node is busy: try again later. `multiraft group set GROUP \
    --rate UNITS` changes the limit (without a directory: `serve --group-rate`)";

/// Returns the advice for a failed connection. `cause` is the error chain as text, which includes the TLS library's message.
pub(super) fn for_connection(cause: &str) -> &'static str {
    if is_refused_certificate(cause) {
        return REFUSED_CERTIFICATE;
    }
    // The first byte of the response is not the start of a TLS record.
    if cause.contains("InvalidContentType") {
        return NO_TLS;
    }
    if cause.contains("certificate") {
        return "check that --cacert is the nodes' CA, and that their certificates are valid for the host in --endpoint";
    }
    "check that the node runs and that --endpoint is its API address (the nodes of `multiraft dev` begin at 127.0.0.1:7401)"
}

/// Whether the cause is one of the TLS alerts with which a server refuses a client's certificate.
fn is_refused_certificate(cause: &str) -> bool {
    let names = ["Certificate", "UnknownCA", "DecryptError", "AccessDenied"];
    let alert = cause.split_once("received fatal alert: ");
    alert.is_some_and(|(_, alert)| names.iter().any(|name| alert.contains(name)))
}

/// Whether the HTTP/2 library has rejected a frame, as it does when the server speaks another protocol. The text is that library's.
fn is_invalid_frame(status: &Status) -> bool {
    status.message().contains("frame with invalid size")
}

fn is_write(what: &str) -> bool {
    matches!(what, "put" | "del" | "txn")
}

pub(super) fn for_timeout(what: &str) -> &'static str {
    if is_write(what) {
        return UNKNOWN_OUTCOME;
    }
    "try again, or raise --timeout; `multiraft cluster status` shows nodes that are down and groups without a leader"
}

/// Returns the advice for an error response, if there is any.
pub(super) fn for_status(what: &str, status: &Status) -> Option<&'static str> {
    if let Some(error) = EtcdError::of(status) {
        return for_etcd_error(what, error);
    }
    if status
        .source()
        .is_some_and(|cause| is_refused_certificate(&chain(cause)))
    {
        return Some(REFUSED_CERTIFICATE);
    }
    match Advice::of(status) {
        Some(Advice::InMessage) => return None,
        Some(Advice::OtherNode) => return Some(OTHER_NODE),
        _ => {}
    }
    let concerns_directory = what.starts_with("cluster ") || what.starts_with("node ");
    Some(match status.code() {
        Code::Unavailable | Code::NotFound if concerns_directory => "look at `multiraft node list`",
        // These two codes come from the transport: the server has stopped, is not a node, or expects Raft or TLS on that port.
        Code::Unknown | Code::Cancelled if is_write(what) => CLOSED_DURING_WRITE,
        Code::Unknown | Code::Cancelled => CONNECTION_CLOSED,
        _ if is_invalid_frame(status) => WRONG_PROTOCOL,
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

/// Returns the advice for an error of etcd's API. A node cannot add advice itself, because etcd's clients compare the exact text.
fn for_etcd_error(what: &str, error: EtcdError) -> Option<&'static str> {
    Some(match error {
        EtcdError::NoSpace => NO_SPACE,
        EtcdError::Busy => BUSY,
        EtcdError::Timeout => UNKNOWN_OUTCOME,
        EtcdError::NoLeader => NO_QUORUM,
        EtcdError::Stopped => OTHER_NODE,
        EtcdError::UserEmpty | EtcdError::AuthFailed => LOG_IN,
        EtcdError::Compacted if what == "compact" => COMPACTED_ALREADY,
        EtcdError::Compacted => "name a later revision",
        EtcdError::Corrupt => "look at `multiraft cluster status`",
        EtcdError::LeaseExists | EtcdError::LeaseNotFound | EtcdError::Other => return None,
    })
}

#[cfg(test)]
mod tests {
    use multiraft_engine::types::GroupId;
    use multiraft_kv::Refusal;
    use multiraft_kv::auth::AuthRefusal;
    use multiraft_server_service::error::BackendError;
    use multiraft_server_service::groups::status::refused;

    use super::*;

    #[test]
    fn causes_that_share_a_code_get_their_own_advice() {
        for (status, want) in [
            (refused(Refusal::NoSpace), Some(NO_SPACE)),
            (BackendError::Busy.into(), Some(BUSY)),
            (Status::resource_exhausted("it has taken effect"), None),
            (BackendError::NoLeader.into(), Some(NO_QUORUM)),
            // A fenced node is one whose log or store has failed.
            (BackendError::Fenced.into(), Some(OTHER_NODE)),
            (BackendError::Timeout.into(), Some(UNKNOWN_OUTCOME)),
            (Status::deadline_exceeded(""), Some(UNKNOWN_OUTCOME)),
            (refused(Refusal::Auth(AuthRefusal::UserEmpty)), Some(LOG_IN)),
            (
                Status::internal("frame with invalid size"),
                Some(WRONG_PROTOCOL),
            ),
            (Advice::InMessage.attach(Status::unavailable("")), None),
            (BackendError::Elsewhere(GroupId(7)).into(), Some(OTHER_NODE)),
            // The text decides nothing.
            (Status::unavailable("ask another node"), Some(NO_QUORUM)),
            (refused(Refusal::TooLarge), None),
            (refused(Refusal::LeaseNotFound), None),
            (BackendError::UnknownName("a".to_owned()).into(), None),
        ] {
            assert_eq!(for_status("put", &status), want, "{status}");
        }
        assert!(for_timeout("get").starts_with("try again"));
        assert!(for_connection("invalid peer certificate: UnknownIssuer").contains("--cacert"));
    }

    #[test]
    fn failures_of_tls_get_advice_on_tls() {
        for alert in ["UnknownCA", "CertificateRequired", "BadCertificate"] {
            let cause = format!("received fatal alert: {alert}");
            assert_eq!(for_connection(&cause), REFUSED_CERTIFICATE);
            let status = Status::from_error(cause.into());
            assert_eq!(for_status("put", &status), Some(REFUSED_CERTIFICATE));
        }
        for status in [Status::cancelled(""), Status::unknown("transport error")] {
            assert_eq!(for_status("get", &status), Some(CONNECTION_CLOSED));
            assert_eq!(for_status("put", &status), Some(CLOSED_DURING_WRITE));
        }
    }
}
