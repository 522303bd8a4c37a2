//! The logic of the `multiraft` commands that use a backup bucket. The functions are asynchronous, and print nothing themselves.

pub mod cluster_restore;
mod folders;
pub mod forget;
mod former_ids;
pub mod group_restore;
pub mod source;
pub mod uploads;
pub mod verify;
