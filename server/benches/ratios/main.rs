//! Timings relative to a baseline of the same run: `cargo bench --bench ratios -- [latency] [locks] [fairness] [throttling]`.
//!
//! Each part prints its figures, and fails if a ratio exceeds its bound. The machine must be otherwise idle.
#![allow(clippy::unwrap_used, reason = "a failed call ends the measurement")]

mod fairness;
mod latency;
mod locks;
#[path = "../../tests/support/mod.rs"]
mod support;
mod throttling;

/// Nodes are measured with their defaults.
const SEGMENT_SIZE: Option<&str> = None;

#[tokio::main]
async fn main() -> Result<(), String> {
    const PARTS: [&str; 4] = ["latency", "locks", "fairness", "throttling"];
    let mut parts: Vec<_> = std::env::args()
        .skip(1)
        .filter(|word| word != "--bench")
        .collect();
    if parts.is_empty() {
        parts = PARTS.map(str::to_owned).into();
    }
    for part in parts {
        match part.as_str() {
            "latency" => latency::run().await,
            "locks" => locks::run().await,
            "fairness" => fairness::run().await,
            "throttling" => throttling::run().await,
            _ => return Err(format!("{part} is none of {}", PARTS.join(", "))),
        }
    }
    Ok(())
}
