//! One call of a runner's client: its group, its deadline, and what its failure says about a write.

use std::error::Error;
use std::time::Duration;

use multiraft_proto::etcdserverpb::RangeRequest;
use rand::RngExt;
use rand::rngs::SmallRng;
use tonic::{Code, Request, Status};

/// The deadlines from which a client draws.
const DEADLINES_MS: [u64; 4] = [300, 1_000, 3_000, 8_000];
/// The pause of a client after a refusal.
pub const AFTER_REFUSAL: Duration = Duration::from_millis(100);
/// The time for which a client waits beyond the deadline that its library keeps.
const GRACE: Duration = Duration::from_millis(500);

/// A call without a result, and the cause.
pub enum Failure {
    /// The request has no effect, and never will.
    Refused(String),
    /// The request may take effect at any time.
    Unknown(String),
}

pub fn draw_deadline(rng: &mut SmallRng) -> Duration {
    Duration::from_millis(DEADLINES_MS[rng.random_range(0..DEADLINES_MS.len())])
}

/// A request with a deadline.
pub fn within<T>(deadline: Duration, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(deadline);
    request
}

/// A request to a group that is given up after the deadline.
pub fn to_group<T>(group: u32, deadline: Duration, message: T) -> Request<T> {
    let mut request = address(&group.to_string(), message);
    request.set_timeout(deadline);
    request
}

/// A request to a group's id or name, without a deadline.
pub fn address<T>(group: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let group = group.parse().expect("ids and names are ASCII");
    request.metadata_mut().insert("multiraft-group", group);
    request
}

/// A linearizable read of all keys.
pub fn all_keys() -> RangeRequest {
    RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..RangeRequest::default()
    }
}

/// Awaits a call that has this deadline, and classifies its failure.
pub async fn attempt<T>(
    deadline: Duration,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Failure> {
    let Ok(outcome) = tokio::time::timeout(deadline + GRACE, call).await else {
        return Err(Failure::Unknown("no answer".to_owned()));
    };
    outcome.map_err(|status| {
        let text = format!("{:?}: {}", status.code(), status.message());
        if is_refusal(&status) {
            Failure::Refused(text)
        } else {
            Failure::Unknown(text)
        }
    })
}

/// Whether an error promises that the request never happens. If it does all the same, the judges see a value that nobody
/// wrote.
fn is_refusal(status: &Status) -> bool {
    match status.code() {
        Code::ResourceExhausted
        | Code::NotFound
        | Code::FailedPrecondition
        | Code::InvalidArgument
        | Code::OutOfRange => true,
        Code::Unavailable => {
            let text = status.message();
            text == "etcdserver: no leader" || text.contains("not accepted") || was_not_sent(status)
        }
        _ => false,
    }
}

/// No process listened.
fn was_not_sent(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        let io = error.downcast_ref::<std::io::Error>();
        if io.is_some_and(|io| io.kind() == std::io::ErrorKind::ConnectionRefused) {
            return true;
        }
        source = error.source();
    }
    false
}
