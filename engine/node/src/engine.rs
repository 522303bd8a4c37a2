//! The engine's types that [`Node::host`](crate::Node::host), [`Node::log`](crate::Node::log) and
//! [`Builder::events`](crate::Builder::events) use. [The guide](crate#rare-tasks) shows the tasks that need them.

pub use multiraft_logdb::LogDb;

/// The encoding of entries in the log.
pub mod block {
    pub use multiraft_engine::block::{Block, BlockError};
}

/// The errors of the rare tasks and of the engine's start, and the types that they contain.
pub mod error {
    pub use multiraft_engine::config::ConfigError;
    pub use multiraft_engine::error::{ExportError, ImportError, RecoverError, StartError};
}

/// The engine's own events, which include snapshots and compactions.
pub mod events {
    pub use multiraft_engine::events::{EventSink, GroupEvent, SnapshotEvent};
}

/// The engine's interface for all groups of a node.
pub mod host {
    pub use multiraft_engine::host::Host;
}

/// The types of one Raft group.
pub mod raft {
    pub use multiraft_engine::raft::RoleName;

    /// The description of a snapshot that [`Host::export`](super::host::Host::export) has opened.
    pub mod effects {
        pub use multiraft_engine::raft::effects::Snapshot;
    }

    /// The members of a group.
    pub mod membership {
        pub use multiraft_engine::raft::membership::{Joint, Member, Membership};
    }

    /// A leader's view of a follower.
    pub mod progress {
        pub use multiraft_engine::raft::progress::ProgressState;
    }

    /// The recovery of a group that has lost its quorum.
    pub mod recovery {
        pub use multiraft_engine::raft::recovery::{RecoveryRefusal, Seen};
    }
}

/// The result of [`Host::status`](host::Host::status).
pub mod shard {
    pub use multiraft_engine::shard::{FollowerStatus, GroupStatus};
}

/// The failure to read or write a snapshot.
pub mod snapshot {
    pub use multiraft_engine::snapshot::SnapshotError;
}

/// The address of a member.
pub mod traits {
    pub use multiraft_engine::traits::PeerAddress;
}
