//! Clients in other languages than etcd's own work on a group, also when its leader dies.
//!
//! The judges are `tests/etcd/rust_client`, on the crate `etcd-client`, and `tests/etcd/python_client`, on the package `aetcd`.

use std::path::PathBuf;
use std::process::Command;

use crate::support::Cluster;
use crate::support::judge::{endpoints, holds, output, source, succeeds};

/// Not the default group: a host name leads to it.
const GROUP: u32 = 7;

async fn judge(program: &mut Command) {
    let mut cluster = Cluster::start(3);
    cluster.bootstrap(GROUP).await;
    program.args([format!("g{GROUP}"), endpoints(&cluster)]);
    holds(program, &mut cluster, GROUP).await;
}

/// Builds the judge in Rust; cargo keeps what it has built before.
///
/// # Errors
/// `protoc` is not there, which its client is built with, or its crates cannot be fetched.
fn build_rust() -> Result<PathBuf, String> {
    succeeds(Command::new("protoc").arg("--version"))?;
    let (source, output) = (source("etcd/rust_client"), output("rust_client"));
    let cargo = |verb| {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args([verb, "--locked", "--quiet", "--manifest-path"]);
        cargo.arg(source.join("Cargo.toml"));
        cargo.env("CARGO_TARGET_DIR", &output);
        succeeds(&mut cargo)
    };
    cargo("fetch")?;
    cargo("build").unwrap();
    Ok(output.join("debug/rust_client"))
}

/// A Python that has the packages of the judge, which stay where they are.
///
/// # Errors
/// Python or its `venv` is not there, or the packages cannot be fetched.
fn install_python() -> Result<PathBuf, String> {
    let environment = output("python_client");
    let python = environment.join("bin/python");
    if !python.exists() {
        succeeds(
            Command::new("python3")
                .args(["-m", "venv"])
                .arg(&environment),
        )?;
    }
    let mut install = Command::new(&python);
    install.args([
        "-m",
        "pip",
        "install",
        "--quiet",
        "--disable-pip-version-check",
    ]);
    let packages = source("etcd/python_client").join("requirements.txt");
    succeeds(install.arg("-r").arg(packages))?; // asks nobody for what is there
    Ok(python)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs protoc"]
async fn a_rust_client_finds_an_etcd_also_when_a_leader_dies() {
    judge(&mut Command::new(build_rust().unwrap())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Python with venv"]
async fn a_python_client_finds_an_etcd_also_when_a_leader_dies() {
    let program = source("etcd/python_client").join("client.py");
    judge(Command::new(install_python().unwrap()).arg(program)).await;
}
