//! The planner against model nodes: single rules, and whole histories from a seed.

#![expect(clippy::cast_precision_loss, reason = "loads are compared as ratios")]

mod checks;
mod cluster;
mod loads;
mod rules;
mod simulator;
