//! Procedures that fill a group from a snapshot or a live etcd. This module is not part of the public API.

pub mod follow;
mod importer;
mod new_group;
mod source;
pub mod takeover;

pub use importer::{Importer, Parts, data_part};
pub use new_group::NewGroup;
pub use source::Source;

/// Returns the error for an import that cannot proceed.
fn refused(message: String) -> crate::Error {
    let what = "import";
    crate::Error::Refused { what, message }
}
