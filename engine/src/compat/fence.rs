//! The released form of a node's failure. The errors of requests carry each failure as [`LogError::Fenced`], even if the log is intact.

use std::io;
use std::sync::Arc;

use crate::error::NodeFailure;
use crate::traits::LogError;

/// Returns the error with which a failed node refuses requests.
pub(crate) fn to_log_error(failure: NodeFailure) -> LogError {
    match failure {
        NodeFailure::Log(error) => error,
        failure => LogError::Fenced(Arc::new(io::Error::other(failure))),
    }
}

/// Returns the beginning of the message of [`LogError::Fenced`], which blames the log only if the log has failed.
pub(crate) fn reason(cause: &io::Error) -> &'static str {
    match cause.get_ref() {
        Some(cause) if cause.is::<NodeFailure>() => "this node has stopped serving",
        _ => "the log is fenced after a failed write or sync",
    }
}
