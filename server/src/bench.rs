//! Runs `multiraft bench`. The benchmarks are in the crate `multiraft-server-bench`, which is compiled with a higher optimisation level.

use std::path::Path;

use multiraft_server_bench::{Command, Error};
use multiraft_server_service::config::CLUSTER_ID;
use multiraft_transport::Authentication;

use crate::certs;
use crate::cli::{ConnectionArgs, Failure, print_note};

/// Runs a benchmark until it finishes, or until the process receives SIGINT or SIGTERM.
pub(crate) async fn run(command: Command<ConnectionArgs>) -> Result<(), Failure> {
    if cfg!(debug_assertions) {
        print_note(
            "warning: this build is not optimised, so its figures mislead: use `cargo run --release`",
        );
    }
    let running = command.run(
        |connection| (connection.options(), connection.json),
        |dir, node| peer_certificates(dir, node).map_err(|error| error.to_string()),
    );
    running.await.map_err(to_failure)
}

fn to_failure(error: Error) -> Failure {
    match error {
        Error::Bench(error) => Failure::node("bench", error),
        Error::Client(error) => error.into(),
        Error::Output(error) => error.into(),
    }
}

/// Returns the peer certificates of a benchmark node. The first call for a node creates them below `dir`.
fn peer_certificates(dir: &Path, node: u32) -> Result<Authentication, Failure> {
    let dir = dir.join("certs");
    if !dir.exists() {
        certs::make_authorities(&dir, CLUSTER_ID)?;
    }
    let files = certs::peer_files(&dir, node);
    if !files.certificate.path.exists() {
        // The certificates need no further host names, and are valid for one day.
        certs::make_node(&dir, node, &[], 1)?;
    }
    Ok(Authentication::Certificates(files))
}
