//! The launcher and the link proxy of all tests that run real nodes: `server/tests` and `tests/cluster`.
//!
//! | Item | Purpose |
//! |---|---|
//! | [`Process`] | Starts, stops, kills and freezes a node, and keeps the log of all its runs. |
//! | [`Running`] | Ends any child process with its owner. |
//! | [`free_ports`], [`free_base`], [`host`] | Give loopback addresses that no other test uses. |
//! | [`page`] | Reads `/readyz` and the other pages of a node. |
//! | [`Proxy`] | Slows or breaks the connections to one port. |
//! | [`Network`] | Cuts, delays or slows each direction between two nodes. |
//!
//! The caller builds each node's command line. This crate depends on no server crate.
#![forbid(unsafe_code)]

mod addresses;
mod link;
mod network;
mod page;
mod process;
mod proxy;
mod relay;
mod running;

pub use addresses::{free_base, free_ports, host};
pub use network::{Direction, Network, entrance, machine_of};
pub use page::page;
pub use process::{Process, Stopped};
pub use proxy::Proxy;
pub use running::Running;
pub use rustix::process::Signal;
