//! The etcd v3 API, with one file for each service. Each group behaves like a separate etcd cluster.

pub mod auth;
pub mod cluster;
pub mod election;
pub mod kv;
pub mod lease;
pub mod lock;
pub mod maintenance;
pub(crate) mod streamed;
pub(crate) mod wait_queue;
pub mod watch;

pub use crate::methods::ETCD_VERSION;

/// The argument for `Gate::barrier`, the wait before a read, that lets the read see the local state, which may be stale.
const SERIALIZABLE: bool = true;
/// The argument for `Gate::barrier` that makes the read see all writes that were committed before the read began.
const LINEARIZABLE: bool = false;
