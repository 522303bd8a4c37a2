//! The module paths and type names of this crate's public API. The items are defined in the service and client crates.

pub use multiraft_server_service::groups::{condition, convert, events};
pub use multiraft_server_service::telemetry::traces;
pub use multiraft_server_service::{config, node};

/// Roles on a node.
pub mod access {
    pub use multiraft_server_service::access::{Access, SharedAccess as Guarded};
    pub use multiraft_server_service::config::{Role, Roles};
}

/// The node's own gRPC services.
pub mod api {
    pub use multiraft_server_service::api::node;

    /// The Admin service.
    pub mod admin {
        pub use multiraft_server_service::api::admin::AdminService;
        pub use multiraft_server_service::groups::{NodeInfo as About, NodeParts};
    }
}

/// The backend of a running node.
pub mod backend {
    pub use multiraft_server_service::groups::local::HostBackend;
}

/// The etcd v3 API.
pub mod etcd {
    pub use multiraft_server_service::access::certificate;
    pub use multiraft_server_service::api::etcd::{
        ETCD_VERSION, auth, cluster, election, kv, lease, lock, maintenance, watch,
    };
    pub use multiraft_server_service::api::http::health as pages;
    pub use multiraft_server_service::error::BackendError;
    pub use multiraft_server_service::groups::{
        Backend, Gate, HeaderInfo, backend, corruption, gate, outcome as answer, status,
    };

    /// The memory budget of responses.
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

    /// The choice of a request's group.
    pub mod route {
        pub use multiraft_server_client::{GROUP_METADATA, GroupRef as Named};
        pub use multiraft_server_service::groups::route::{
            Authority, Routes, host_of, keep_authority,
        };
    }

    /// Concurrency limits.
    pub mod turns {
        pub use multiraft_server_service::admission::concurrency::ConcurrencyLimit as Turns;
    }
}

/// The metrics page and its port.
pub mod metrics_http {
    pub use multiraft_server_service::api::http::metrics::{Metrics, serve};
}

/// The metrics of gRPC calls.
pub mod requests {
    pub use multiraft_server_service::telemetry::calls::{Call, CallMetrics as Requests};
}

/// The rate limits of groups.
pub mod tenants {
    pub use multiraft_server_service::admission::{
        Cost, Lane, PendingCost as Unpaid, Permit as Ticket, RateLimit as Bucket, Tenant, Tenants,
        WatchCount,
    };
}

/// TLS of the API port and of its clients.
pub mod tls {
    pub use multiraft_server_client::tls::client_tls;
    pub use multiraft_server_service::access::tls::{Certificates, Uncertified};
}
