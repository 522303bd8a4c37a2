//! Tests of the transport on real sockets, in one executable.
#![allow(
    missing_docs,
    clippy::unwrap_used,
    reason = "a test may stop where it stands"
)]

mod addresses;
mod admission;
mod certificates;
mod enrolment;
mod exchange;
mod golden;
mod hostile;
mod inquiries;
mod introductions;
mod introductions_hostile;
mod lanes;
mod links;
mod memory;
mod notes;
mod secret;
mod snapshot_protocol;
mod snapshot_rules;
mod snapshots;
mod snapshots_hostile;
mod standbys;
mod support;
mod versions;
