//! Keeps the released Rust API of this crate working: its module paths, its type names, and adapters to the current code.
//!
//! In `pub use A as B`, `A` is the current name and `B` is the released one. Each item is re-exported by name. Re-exporting a whole
//! module would also publish every item that is added to it later.
//!
//! The private module `responses` reads the errors of released nodes.

pub(crate) mod certs_command;
pub(crate) mod command_line;
pub(crate) mod new_member;
pub(crate) mod responses;

/// Role-based access control on a node.
pub mod access {
    pub use multiraft_server_service::access::{Access, SharedAccess as Guarded};
    pub use multiraft_server_service::config::{Role, Roles};
}

/// The node's own gRPC services.
pub mod api {
    /// The Node service.
    pub mod node {
        pub use multiraft_server_service::api::node::NodeService;
    }

    /// The Admin service.
    pub mod admin {
        pub use multiraft_server_service::api::admin::AdminService;
        pub use multiraft_server_service::groups::{NodeInfo as About, NodeParts};
    }
}

/// The backend through which the gRPC services reach the groups of a running node.
pub mod backend {
    pub use multiraft_server_service::groups::local::HostBackend;
}

/// The health ("condition") of a node. `tell` sets the status in the gRPC health service, and `watch` keeps it up to date.
pub mod condition {
    pub use multiraft_server_service::groups::condition::{condition, tell, watch};
}

/// The settings of a node.
pub mod config {
    pub use multiraft_server_service::config::{
        API_PORT, CLUSTER_ID, CORRUPT_CHECK_TIME, ClientLimits, Config, ConfigError, DEFAULT_GROUP,
        DefaultGroup, EtcdMember, GROUP_DOMAIN, Given, HEARTBEATS_PER_ELECTION, HOST, Listen,
        MIN_QUEUE_BYTES, OPERATOR, PeerIdentity, Quota, Quotas, RAFT_PORT, Retention, Role, Roles,
        Settings, TlsPolicy, Tuning, is_near_quota,
    };

    /// The flags of `serve`.
    pub mod args {
        pub use multiraft_server_service::config::args::{
            CompactionMode, EntryCompression, HistoryArgs, LogFormat, LoggingArgs, SegmentArgs,
            ServeArgs, SnapshotArgs,
        };
    }

    /// The flags for limits.
    pub mod limit_args {
        pub use multiraft_server_service::config::limit_args::LimitArgs;
    }

    /// The spellings that all flags accept.
    pub mod spelling {
        pub use multiraft_server_service::config::spelling::{parse_switch, with_usual_spellings};
    }

    /// The flags for TLS.
    pub mod tls_args {
        pub use multiraft_server_service::config::tls_args::{PeerArgs, TlsArgs};
    }

    /// Parsers for the values of flags.
    pub mod values {
        pub use multiraft_server_service::config::values::{
            parse_duration, parse_group, parse_period,
        };
    }
}

/// Conversions between messages and the engine's types. `patience` returns how long the handler of a call may wait.
pub mod convert {
    pub use multiraft_server_service::groups::convert::{
        bootstrap_status, group, group_id, group_status, import_status, join_status, leave_status,
        member_configs, node_id, patience, recover_status, role_in, timeout,
    };
}

/// The etcd v3 API.
pub mod etcd {
    pub use multiraft_server_service::api::etcd::ETCD_VERSION;
    pub use multiraft_server_service::error::BackendError;
    pub use multiraft_server_service::groups::{Backend, Gate, HeaderInfo};

    /// The Auth service.
    pub mod auth {
        pub use multiraft_server_service::api::etcd::auth::AuthService;
    }

    /// The Cluster service.
    pub mod cluster {
        pub use multiraft_server_service::api::etcd::cluster::ClusterService;
    }

    /// The Election service.
    pub mod election {
        pub use multiraft_server_service::api::etcd::election::ElectionService;
    }

    /// The KV service.
    pub mod kv {
        pub use multiraft_server_service::api::etcd::kv::KvService;
    }

    /// The Lease service.
    pub mod lease {
        pub use multiraft_server_service::api::etcd::lease::LeaseService;
    }

    /// The Lock service.
    pub mod lock {
        pub use multiraft_server_service::api::etcd::lock::LockService;
    }

    /// The Maintenance service.
    pub mod maintenance {
        pub use multiraft_server_service::api::etcd::maintenance::MaintenanceService;
    }

    /// The Watch service.
    pub mod watch {
        pub use multiraft_server_service::api::etcd::watch::WatchService;
    }

    /// The responses ("answers") of the state machine.
    pub mod answer {
        pub use multiraft_server_service::groups::outcome::Answer;
    }

    /// The interface through which the etcd services use a node.
    pub mod backend {
        pub use multiraft_server_service::groups::backend::{Backend, BackendError, HeaderInfo};
    }

    /// Client certificates.
    pub mod certificate {
        pub use multiraft_server_service::access::certificate::{
            ClientCertificate, ClientNames, TENANT_URI, expiry, tenant_uri,
        };
    }

    /// The periodic comparison of replicas that detects corruption.
    pub mod corruption {
        pub use multiraft_server_service::groups::corruption::watch;
    }

    /// The checks that a request passes before it reaches its group.
    pub mod gate {
        pub use multiraft_server_service::groups::gate::{Gate, needs_leader};
    }

    /// The health and version pages.
    pub mod pages {
        pub use multiraft_server_service::api::http::health::router;
    }

    /// The gRPC statuses that etcd's clients expect for each error.
    pub mod status {
        pub use multiraft_server_service::groups::status::{failed, refused};
    }

    /// The memory budget for responses ("answers"). `counted` attaches a response's memory reservation to that response.
    pub mod answers {
        pub use multiraft_server_service::admission::responses::{
            PartialResponse as Growing, ResponseBudget as Answers, ResponseReservation as Held,
            counted,
        };
    }

    /// Automatic compaction of history.
    pub mod auto_compaction {
        pub use multiraft_server_service::config::Retention;
        pub use multiraft_server_service::groups::auto_compaction::compact;
    }

    /// The routing of a request to its group.
    pub mod route {
        pub use multiraft_server_client::{GROUP_METADATA, GroupRef as Named};
        pub use multiraft_server_service::groups::route::{
            Authority, Routes, host_of, keep_authority,
        };
    }

    /// Concurrency limits, whose permits are called "turns".
    pub mod turns {
        pub use multiraft_server_service::admission::concurrency::ConcurrencyLimit as Turns;
    }
}

/// The events of a node.
pub mod events {
    pub use multiraft_server_service::groups::events::EventHub;

    /// The delivery of events to watchers. `LOT` is the number of watchers that are woken at a time. `Lost` is the error for a
    /// watcher that is too slow.
    pub mod feed {
        pub use multiraft_server_service::groups::events::feed::{
            Feed, LOT, Lost, PAUSE, RING_EVENTS, Watcher,
        };
    }
}

/// The metrics page and its port.
pub mod metrics_http {
    pub use multiraft_server_service::api::http::metrics::{Metrics, serve};
}

/// A running node.
pub mod node {
    pub use multiraft_server_service::node::{Node, NodeError};

    /// A node that replaces an etcd member. `Entry` says how the node creates or joins its group.
    pub mod member {
        pub use multiraft_server_service::node::member::{Entry, ask_for_members};
    }
}

/// The metrics of gRPC calls.
pub mod requests {
    pub use multiraft_server_service::telemetry::calls::{Call, CallMetrics as Requests};
}

/// The rate limits of groups. A `Tenant` holds the admission state of one group, and a `Lane` is a class of work with its own token
/// bucket.
pub mod tenants {
    pub use multiraft_server_service::admission::{
        Cost, Lane, PendingCost as Unpaid, Permit as Ticket, RateLimit as Bucket, Tenant, Tenants,
        WatchCount,
    };
}

/// TLS of the API port and of its clients. `Uncertified` says how a client without a certificate is treated.
pub mod tls {
    pub use multiraft_server_client::tls::client_tls;
    pub use multiraft_server_service::access::tls::{Certificates, Uncertified};
}

/// The traces of slow requests.
pub mod traces {
    pub use multiraft_server_service::telemetry::traces::{Kind, Traces};
}
