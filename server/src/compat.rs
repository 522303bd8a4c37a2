//! The module paths of this crate's public API. The items are defined in the service and client crates.

pub use multiraft_server_service::groups::{condition, convert, events};
pub use multiraft_server_service::telemetry::{calls as requests, traces};
pub use multiraft_server_service::{config, node};

/// Roles on a node.
pub mod access {
    pub use multiraft_server_service::access::{Access, Guarded};
    pub use multiraft_server_service::config::{Role, Roles};
}

/// The node's own gRPC services.
pub mod api {
    pub use multiraft_server_service::api::node;

    /// The Admin service.
    pub mod admin {
        pub use multiraft_server_service::api::admin::AdminService;
        pub use multiraft_server_service::groups::{About, NodeParts};
    }
}

/// The backend of a running node.
pub mod backend {
    pub use multiraft_server_service::groups::local::HostBackend;
}

/// The etcd v3 API.
pub mod etcd {
    /// Automatic compaction of history.
    pub mod auto_compaction {
        pub use multiraft_server_service::config::Retention;
        pub use multiraft_server_service::groups::auto_compaction::compact;
    }

    pub use multiraft_server_service::access::certificate;
    pub use multiraft_server_service::admission::{concurrency as turns, responses as answers};
    pub use multiraft_server_service::api::etcd::{
        ETCD_VERSION, auth, cluster, election, kv, lease, lock, maintenance, watch,
    };
    pub use multiraft_server_service::api::http::health as pages;
    pub use multiraft_server_service::error::BackendError;
    pub use multiraft_server_service::groups::{
        Backend, Gate, HeaderInfo, backend, corruption, gate, outcome as answer, route, status,
    };
}

/// The metrics page and its port.
pub mod metrics_http {
    pub use multiraft_server_service::api::http::metrics::{Metrics, serve};
}

/// The rate limits of groups.
pub mod tenants {
    pub use multiraft_server_service::admission::{
        Bucket, Cost, Lane, Tenant, Tenants, Ticket, Unpaid, WatchCount,
    };
}

/// TLS of the API port and of its clients.
pub mod tls {
    pub use multiraft_server_client::tls::client_tls;
    pub use multiraft_server_service::access::tls::{Certificates, Uncertified};
}
