//! The stated minimum version of Rust satisfies every dependency.

use std::process::Command;

use serde_json::Value;

const STATED: &str = env!("CARGO_PKG_RUST_VERSION");

fn cargo(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO"))
        .args(arguments)
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn numbers(version: &str) -> Vec<u32> {
    version
        .split('.')
        .chain(["0"])
        .take(3)
        .map(|part| part.parse().unwrap())
        .collect()
}

#[test]
fn no_dependency_needs_a_newer_rust_than_the_readme_states() {
    assert!(include_str!("../../README.md").contains(&format!("Rust {STATED}")));
    let about = cargo(&["-vV"]);
    let host = about
        .lines()
        .find_map(|line| line.strip_prefix("host: "))
        .unwrap();
    let metadata = cargo(&[
        "metadata",
        "--locked",
        "--format-version=1",
        "--filter-platform",
        host,
    ]);
    let metadata: Value = serde_json::from_str(&metadata).unwrap();
    for package in metadata["packages"].as_array().unwrap() {
        if let Some(needed) = package["rust_version"].as_str() {
            assert!(
                numbers(needed) <= numbers(STATED),
                "{} needs {needed}",
                package["name"]
            );
        }
    }
}
