//! Procedures that administer Raft groups. Each procedure takes several calls, often to several nodes, and can be repeated after a
//! failure.

mod create;
mod decommission;
mod delete;
mod invitation;
mod members;
mod names;
mod ports;
mod recover;
mod target;

pub use create::{bootstrap_each, create};
#[doc(hidden)]
pub use decommission::ask_peers;
pub use decommission::{Decommissioned, decommission};
pub use delete::delete;
pub use invitation::Invitation;
pub use members::{NewMember, add, check_not_last, own_member};
pub use names::{name_group, new_id, rename};
pub use ports::{check_port, port_addresses, set_port};
pub use recover::{Plan, Recovery};
