//! What the tests of multiraft are made of. What judges the core alone is in `multiraft-judges`.
#![forbid(unsafe_code)]

#[cfg(feature = "server")]
pub mod cluster;
pub mod fuzz;
#[cfg(feature = "server")]
pub mod power_cuts;
