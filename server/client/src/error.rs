//! The errors and warnings of this client library. A call is one gRPC request, and a procedure is an operation that takes several calls.

use std::time::Duration;

use tonic::codegen::StdError;
use tonic::{Code, Status};

use crate::{NOT_ENROLLED, text};

/// Why a call or a procedure has failed. `what` names the operation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages name the fields")]
pub enum Error {
    /// An option or an argument is invalid.
    #[error("{message}")]
    Usage { message: String },
    /// A certificate or a key cannot be used.
    #[error("connect: {0}")]
    Tls(#[source] StdError),
    // The connection to the endpoint could not be established.
    #[error("{}", text::connect_failure(endpoint, source))]
    Connect {
        endpoint: String,
        source: tonic::transport::Error,
    },
    /// The node has responded with an error.
    #[error("{}", text::call_failure(what, endpoint, status))]
    Status {
        what: &'static str,
        endpoint: String,
        status: Box<Status>,
    },
    /// No response has arrived in time. The call may still take effect.
    #[error("{}", text::call_timeout(what, endpoint, *timeout))]
    Timeout {
        what: &'static str,
        endpoint: String,
        timeout: Duration,
    },
    /// The procedure has failed after a part of it has taken effect. `left` describes the state that remains.
    #[error("{what}: {left}")]
    Incomplete { what: &'static str, left: String },
    /// The procedure was refused, and has changed nothing.
    #[error("{what}: {message}")]
    Refused { what: &'static str, message: String },
}

impl Error {
    pub(crate) fn no_endpoint() -> Self {
        let message = "--endpoint is empty".to_owned();
        Self::Usage { message }
    }

    /// Returns the gRPC code of the node's response, if there was one.
    pub fn code(&self) -> Option<Code> {
        match self {
            Self::Status { status, .. } => Some(status.code()),
            _ => None,
        }
    }

    /// Whether a node has refused a call to the directory, the Raft group that stores the cluster's metadata. The node either is
    /// not enrolled (registered) there, or the endpoint serves only etcd's API.
    pub fn is_without_directory(&self) -> bool {
        matches!(self, Self::Status { status, .. }
            if status.code() == Code::Unimplemented || status.metadata().contains_key(NOT_ENROLLED))
    }

    /// Whether the failure may be due to the node rather than to the request or the credentials. Another node may then succeed.
    pub fn is_node_specific(&self) -> bool {
        match self {
            Self::Timeout { .. } => true,
            Self::Status { status, .. } => !matches!(
                status.code(),
                Code::InvalidArgument
                    | Code::OutOfRange
                    | Code::FailedPrecondition
                    | Code::AlreadyExists
                    | Code::PermissionDenied
                    | Code::Unauthenticated
            ),
            _ => false,
        }
    }
}

/// A failure that is reported in addition to a procedure's result.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the message names the fields")]
pub enum Warning {
    /// One step or one node has failed.
    #[error(transparent)]
    Failed(Error),
    /// An endpoint was skipped after a failure. This is reported only if no other endpoint has succeeded.
    #[error(transparent)]
    Skipped(Error),
    // The next two warnings say that one node could not be asked whether another group already has this name, or this port.
    #[error("node {node} does not answer: a group that it alone has may be called {name} too")]
    NameUnchecked { node: u32, name: String },
    #[error("node {node} does not answer: a group that it alone has may have port {port} too")]
    PortUnchecked { node: u32, port: u16 },
    // A node cannot listen on a group's dedicated port.
    #[error(
        "{cause}; it keeps trying, and nodes that share an address need `serve --group-port-offset`"
    )]
    PortNotServed { cause: String },
    // The cluster reports this node as down, so its status was not requested.
    #[error("warning: node {node} is silent: its replicas are not shown")]
    NodeSilent { node: u32 },
    /// A node was asked for its status, but the request has failed.
    #[error("warning: {0}; its replicas are not shown")]
    NodeUnasked(Error),
    // Adoption enrols a running node in the directory, together with its existing groups.
    #[error("node {node} is not enrolled, and is adopted first")]
    Adopting { node: u32 },
    /// A message about the progress or the result of an import.
    #[error("{0}")]
    Import(String),
    /// A warning that the exported data may be wrong or incomplete.
    #[error("warning: {0}")]
    Export(&'static str),
}
