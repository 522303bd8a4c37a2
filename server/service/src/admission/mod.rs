//! Admission control.

pub(crate) mod address;
pub(crate) mod budget;
pub mod concurrency;
pub(crate) mod connection;
mod cost;
mod fairness;
pub(crate) mod frames;
pub(crate) mod pacing;
mod rate;
pub(crate) mod request_body;
pub mod responses;
mod tenant;
mod tenants;

pub use cost::Cost;
pub use rate::{Bucket, Lane};
pub use tenant::{Tenant, Unpaid, WatchCount};
pub use tenants::{Tenants, Ticket};
