//! Decisions that a node and the simulator share. They are no public interface.

pub mod route;
