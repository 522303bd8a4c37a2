//! The HTTP routes. Each works at any node. They have no authentication, so they belong on a private address.
//!
//! | Route | Effect |
//! |---|---|
//! | `GET /keys/KEY` | Returns the value. The read is linearizable. |
//! | `PUT /keys/KEY` | Sets the value to the request's body. |
//! | `POST /keys/KEY/sessions` | Begins a session with the key's group, and returns its id. |
//! | `POST /keys/KEY/sessions/ID/SEQUENCE` | Appends the body to the value exactly once, and returns the new length. |
//! | `DELETE /members/ID` | Removes a dead node from all groups. |
//! | `GET /status` | Returns a line for each group. |
//! | `GET /metrics` | Returns the metrics, for Prometheus. |
//!
//! After the status 503, a write may or may not have taken effect. A client repeats the request, at any node.

use std::fmt::Display;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{delete, get, post};
use multiraft::error::{ProposeError, Refusal};
use multiraft::{Bytes, Node, SessionError};

use crate::GROUPS;
use crate::store::{Command, Store};

type Service = State<Node<Store>>;
type Failure = (StatusCode, String);

pub fn routes(node: Node<Store>) -> Router {
    Router::new()
        .route("/keys/{key}", get(read).put(set))
        .route("/keys/{key}/sessions", post(begin_session))
        .route("/keys/{key}/sessions/{id}/{sequence}", post(append))
        .route("/members/{id}", delete(remove_member))
        .route("/status", get(status))
        .route("/metrics", get(metrics))
        .with_state(node)
}

/// Returns a key's group. The hash must be the same in each version of the program, which that of the standard library is not.
fn group_of(key: &str) -> u32 {
    crc32fast::hash(key.as_bytes()) % GROUPS
}

fn unavailable(error: impl Display) -> Failure {
    (StatusCode::SERVICE_UNAVAILABLE, error.to_string())
}

fn refusal(error: ProposeError) -> Failure {
    match error {
        ProposeError::Refused(Refusal::TooLarge) => {
            (StatusCode::PAYLOAD_TOO_LARGE, error.to_string())
        }
        error => unavailable(error),
    }
}

async fn read(State(node): Service, Path(key): Path<String>) -> Result<Vec<u8>, Failure> {
    let group = group_of(&key);
    let read_index = node.read_index(group).await.map_err(unavailable)?;
    let reading = tokio::task::spawn_blocking(move || node.machine().get(group, &key));
    let (applied, value) = reading.await.map_err(unavailable)?.map_err(unavailable)?;
    if applied < read_index {
        return Err(unavailable("the replica was removed during the read"));
    }
    value.ok_or((StatusCode::NOT_FOUND, "no such key".to_owned()))
}

async fn set(State(node): Service, Path(key): Path<String>, value: Bytes) -> Result<(), Failure> {
    let command = Command::Set.encode(&key, &value);
    let proposal = node.propose(group_of(&key), command);
    proposal.await.map(drop).map_err(refusal)
}

async fn begin_session(State(node): Service, Path(key): Path<String>) -> Result<String, Failure> {
    let id = node.begin_session(group_of(&key)).await.map_err(refusal)?;
    Ok(id.to_string())
}

async fn append(
    State(node): Service,
    Path((key, session, sequence)): Path<(String, u64, u64)>,
    suffix: Bytes,
) -> Result<Vec<u8>, Failure> {
    let command = Command::Append.encode(&key, &suffix);
    let proposal = node.propose_once(group_of(&key), session, sequence, command);
    proposal.await.map_err(|error| match error {
        SessionError::Refused(error) | SessionError::Unknown(error) => refusal(error),
        error => (StatusCode::CONFLICT, error.to_string()),
    })
}

async fn remove_member(State(node): Service, Path(id): Path<u32>) -> Result<(), Failure> {
    for group in 0..GROUPS {
        node.remove_member(group, id).await.map_err(unavailable)?;
    }
    Ok(())
}

async fn status(State(node): Service) -> String {
    let lines = node.status_all().await.into_iter().map(|status| {
        let (group, leader, applied) = (status.group, status.leader, status.applied);
        let members: Vec<u32> = status.members.iter().map(|member| member.id).collect();
        format!("group {group}: members {members:?}, leader {leader:?}, applied {applied}\n")
    });
    lines.collect()
}

async fn metrics(State(node): Service) -> String {
    node.metrics()
}
