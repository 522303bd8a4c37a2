//! The table of all RPC methods, with each one's required role, rate limiting and forwarding rules. The dispatcher looks
//! up each request in it.
//!
//! A new RPC takes four steps:
//!
//! 1. Declare the method in `proto/proto`. A new file also needs an entry in `proto/build.rs`.
//! 2. Add a row to [`SERVICES`]. A test fails without one.
//! 3. Write the handler in `api/`. A group's data is reached through `Gate`, which applies the admission checks.
//! 4. Register a new service in `api/router.rs`.
//!
//! A node may forward a call to another member of the call's group. Which calls it forwards depends on whether the cluster has a
//! *directory*, the optional Raft group that holds the cluster's metadata.

use std::sync::LazyLock;

use axum::http::{Request, Version, header};
use multiraft_proto::descriptor_pool;
use prost_reflect::MethodDescriptor;
use rustc_hash::FxHashMap;

use self::Kind::{
    Admin, Auth, GroupRoot, Keys, Lease, Local, LockOrElection, Membership, Node, Reflection, Watch,
};
use crate::config::Role::{self, Operate, Read, Write};

/// The etcd version whose API the node implements. Clients use it to decide which features to request.
pub const ETCD_VERSION: &str = "3.7.0";
/// [`ETCD_VERSION`] without its patch number.
pub(crate) const CLUSTER_VERSION: &str = "3.7";
/// The size of the prefix of each gRPC message: a compression flag and a length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// The service that nodes use among themselves.
const PEER_SERVICE: &str = "multiraft.cluster.v1.Peer";

/// The class of a method, which determines its rules.
///
/// "Node role" is the role that the caller needs on this node, which is separate from the roles of etcd's users in a group.
/// "Charged to" names the rate limit that pays for a call: that of its group, or that of its client's address.
///
/// | Kind | Node role | Audited | Charged to | Forwarded without a directory | Retried by the client at another node |
/// |---|---|---|---|---|---|
/// | `Keys`, `Lease` | none | no | the group | yes | yes |
/// | `Watch` | none | no | the group | yes | yes |
/// | `LockOrElection` | none | no | the group | yes | only before it starts |
/// | `Auth` | none | no | the address | yes | no |
/// | `GroupRoot` | none | yes | the address | no | no |
/// | `Membership` | operator | yes | the address | no | no |
/// | `Node`, `Admin` | as given | unless the role is `Read` | the address | no | no |
/// | `Local`, `Reflection` | none | no | the address | no | no |
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A method of etcd's `KV` service.
    Keys,
    Lease,
    Watch,
    /// A method of etcd's lock or election service. Such a call takes several proposals.
    LockOrElection,
    /// A method of etcd's `Auth` service. Its messages carry passwords or tokens.
    Auth,
    /// A method that only a group's user `root` may call: downloading a snapshot of the group, or moving its leadership.
    GroupRoot,
    /// A membership change through etcd's API.
    Membership,
    /// A method of the Node API (`atomix.multiraft.v1.Node`), with the role that it needs. It reports a timeout as
    /// `DEADLINE_EXCEEDED`, while all other kinds use etcd's timeout error.
    Node(Role),
    /// A method of the node's own services, with the role that it needs.
    Admin(Role),
    /// A method that needs no node role, because its handler checks all permissions itself.
    /// HTTP pages and unknown services are of this kind too.
    Local,
    /// Server reflection. Each message of the stream is charged as a call.
    Reflection,
}

/// Which side of a call sends a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
    Unary,
    /// Only the server streams.
    Responses,
    /// Only the client streams. It may send gigabytes, faster than the disk can store them, so the node does not read the stream ahead.
    Upload,
    /// Both sides stream.
    Duplex,
}

/// One row of the table.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Method {
    name: &'static str,
    pub kind: Kind,
    pub shape: Shape,
    /// Whether the web console may call the method with JSON.
    is_in_console: bool,
    /// Whether the method changes nothing.
    is_read_only: bool,
    /// The method's paths below `/v3/` in etcd's JSON gateway.
    gateway: &'static [&'static str],
}

struct Service {
    name: &'static str,
    /// The kind of a method that this version does not know.
    default_kind: Kind,
    methods: &'static [Method],
}

/// All services and their methods.
const SERVICES: &[Service] = &[
    Service {
        name: "etcdserverpb.KV",
        default_kind: Keys,
        methods: &[
            unary("Range", Keys)
                .read_only()
                .gateway_at(&["kv/range"])
                .in_console(),
            server_stream("RangeStream", Keys)
                .read_only()
                .gateway_at(&["kv/rangestream"]),
            unary("Put", Keys).gateway_at(&["kv/put"]),
            unary("DeleteRange", Keys).gateway_at(&["kv/deleterange"]),
            unary("Txn", Keys).gateway_at(&["kv/txn"]),
            unary("Compact", Keys).gateway_at(&["kv/compaction"]),
        ],
    },
    Service {
        name: "etcdserverpb.Watch",
        default_kind: Watch,
        methods: &[duplex("Watch", Watch).gateway_at(&["watch"])],
    },
    Service {
        name: "etcdserverpb.Lease",
        default_kind: Lease,
        methods: &[
            unary("LeaseGrant", Lease).gateway_at(&["lease/grant"]),
            unary("LeaseRevoke", Lease).gateway_at(&["lease/revoke", "kv/lease/revoke"]),
            duplex("LeaseKeepAlive", Lease).gateway_at(&["lease/keepalive"]),
            unary("LeaseTimeToLive", Lease)
                .read_only()
                .gateway_at(&["lease/timetolive", "kv/lease/timetolive"]),
            unary("LeaseLeases", Lease)
                .read_only()
                .gateway_at(&["lease/leases", "kv/lease/leases"]),
        ],
    },
    Service {
        name: "v3lockpb.Lock",
        default_kind: LockOrElection,
        methods: &[
            unary("Lock", LockOrElection).gateway_at(&["lock/lock"]),
            unary("Unlock", LockOrElection).gateway_at(&["lock/unlock"]),
        ],
    },
    Service {
        name: "v3electionpb.Election",
        default_kind: LockOrElection,
        methods: &[
            unary("Campaign", LockOrElection).gateway_at(&["election/campaign"]),
            unary("Proclaim", LockOrElection).gateway_at(&["election/proclaim"]),
            unary("Leader", LockOrElection)
                .read_only()
                .gateway_at(&["election/leader"]),
            server_stream("Observe", LockOrElection)
                .read_only()
                .gateway_at(&["election/observe"]),
            unary("Resign", LockOrElection).gateway_at(&["election/resign"]),
        ],
    },
    Service {
        name: "etcdserverpb.Auth",
        default_kind: Auth,
        methods: &[
            unary("AuthEnable", Auth).gateway_at(&["auth/enable"]),
            unary("AuthDisable", Auth).gateway_at(&["auth/disable"]),
            unary("AuthStatus", Auth)
                .read_only()
                .gateway_at(&["auth/status"]),
            unary("Authenticate", Auth)
                .gateway_at(&["auth/authenticate"])
                .in_console(),
            unary("UserAdd", Auth).gateway_at(&["auth/user/add"]),
            unary("UserGet", Auth)
                .read_only()
                .gateway_at(&["auth/user/get"]),
            unary("UserList", Auth)
                .read_only()
                .gateway_at(&["auth/user/list"]),
            unary("UserDelete", Auth).gateway_at(&["auth/user/delete"]),
            unary("UserChangePassword", Auth).gateway_at(&["auth/user/changepw"]),
            unary("UserGrantRole", Auth).gateway_at(&["auth/user/grant"]),
            unary("UserRevokeRole", Auth).gateway_at(&["auth/user/revoke"]),
            unary("RoleAdd", Auth).gateway_at(&["auth/role/add"]),
            unary("RoleGet", Auth)
                .read_only()
                .gateway_at(&["auth/role/get"]),
            unary("RoleList", Auth)
                .read_only()
                .gateway_at(&["auth/role/list"]),
            unary("RoleDelete", Auth).gateway_at(&["auth/role/delete"]),
            unary("RoleGrantPermission", Auth).gateway_at(&["auth/role/grant"]),
            unary("RoleRevokePermission", Auth).gateway_at(&["auth/role/revoke"]),
        ],
    },
    Service {
        name: "etcdserverpb.Cluster",
        default_kind: Membership,
        methods: &[
            unary("MemberList", Local)
                .read_only()
                .gateway_at(&["cluster/member/list"]),
            unary("MemberAdd", Membership).gateway_at(&["cluster/member/add"]),
            unary("MemberRemove", Membership).gateway_at(&["cluster/member/remove"]),
            unary("MemberUpdate", Membership).gateway_at(&["cluster/member/update"]),
            unary("MemberPromote", Membership).gateway_at(&["cluster/member/promote"]),
        ],
    },
    Service {
        name: "etcdserverpb.Maintenance",
        default_kind: Local,
        methods: &[
            unary("Alarm", Local).gateway_at(&["maintenance/alarm"]),
            unary("Status", Local)
                .read_only()
                .gateway_at(&["maintenance/status"]),
            unary("Defragment", Local).gateway_at(&["maintenance/defragment"]),
            unary("Hash", Local).gateway_at(&["maintenance/hash"]),
            unary("HashKV", Local).gateway_at(&["maintenance/hashkv"]),
            unary("Downgrade", Local).gateway_at(&["maintenance/downgrade"]),
            server_stream("Snapshot", GroupRoot).gateway_at(&["maintenance/snapshot"]),
            unary("MoveLeader", GroupRoot).gateway_at(&["maintenance/transfer-leadership"]),
        ],
    },
    Service {
        name: "atomix.multiraft.v1.Node",
        default_kind: Node(Operate),
        methods: &[
            unary("Bootstrap", Node(Operate)),
            unary("Join", Node(Operate)),
            unary("Leave", Node(Operate)),
            server_stream("Watch", Node(Read)),
        ],
    },
    Service {
        name: "multiraft.admin.v1.Admin",
        default_kind: Admin(Operate),
        methods: &[
            unary("Status", Admin(Read)),
            unary("TransferLeadership", Admin(Write)),
            unary("Drain", Admin(Write)),
            unary("MakeSnapshot", Admin(Write)),
            unary("CompactLog", Admin(Write)),
            unary("BootstrapGroups", Admin(Operate)),
            unary("JoinGroups", Admin(Operate)),
            unary("DemoteMember", Admin(Operate)),
            unary("RecoverQuorum", Admin(Operate)),
            unary("ContinueWithout", Admin(Operate)),
            unary("NameGroup", Admin(Operate)),
            unary("SetGroupPort", Admin(Operate)),
            unary("PromoteMember", Admin(Operate)).in_console(),
            unary("RemoveMember", Admin(Operate)).in_console(),
            server_stream("Export", Admin(Operate)).in_console(),
            upload("Import", Admin(Operate)),
            unary("BackUp", Admin(Operate)),
        ],
    },
    Service {
        name: "multiraft.cluster.v1.Directory",
        default_kind: Admin(Operate),
        methods: &[
            unary("Survey", Admin(Read)).in_console(),
            unary("ListGroups", Admin(Read)).in_console(),
            unary("Plan", Admin(Read)).in_console(),
            unary("Init", Admin(Operate)),
            unary("Adopt", Admin(Operate)),
            unary("Recover", Admin(Operate)),
            unary("CreateGroups", Admin(Operate)),
            unary("UpdateGroup", Admin(Operate)),
            unary("DeleteGroup", Admin(Operate)),
            unary("UndeleteGroup", Admin(Operate)),
            unary("ReplaceGroup", Admin(Operate)),
            unary("RestoreGroup", Admin(Operate)),
            unary("UpdateNode", Admin(Operate)),
            unary("UpdateCluster", Admin(Operate)),
        ],
    },
    // This service is served only on the HTTP/2 connections between nodes (tunnels), and never to clients.
    Service {
        name: PEER_SERVICE,
        default_kind: Admin(Operate),
        methods: &[
            unary("Report", Admin(Operate)),
            unary("Submit", Admin(Operate)),
            unary("Describe", Admin(Operate)),
            unary("Notify", Admin(Operate)),
            unary("Users", Admin(Operate)),
        ],
    },
    Service {
        name: "multiraft.console.v1.Console",
        default_kind: Admin(Operate),
        methods: &[
            unary("Overview", Admin(Read)).in_console(),
            unary("Group", Admin(Read)).in_console(),
            unary("Upkeep", Admin(Write)).in_console(),
        ],
    },
    Service {
        name: "grpc.health.v1.Health",
        default_kind: Local,
        methods: &[unary("Check", Local), server_stream("Watch", Local)],
    },
    Service {
        name: "grpc.reflection.v1.ServerReflection",
        default_kind: Reflection,
        methods: &[duplex("ServerReflectionInfo", Reflection)],
    },
    Service {
        name: "grpc.reflection.v1alpha.ServerReflection",
        default_kind: Reflection,
        methods: &[duplex("ServerReflectionInfo", Reflection)],
    },
];

const fn row(name: &'static str, kind: Kind, shape: Shape) -> Method {
    Method {
        name,
        kind,
        shape,
        is_in_console: false,
        is_read_only: false,
        gateway: &[],
    }
}

const fn unary(name: &'static str, kind: Kind) -> Method {
    row(name, kind, Shape::Unary)
}

const fn server_stream(name: &'static str, kind: Kind) -> Method {
    row(name, kind, Shape::Responses)
}

const fn upload(name: &'static str, kind: Kind) -> Method {
    row(name, kind, Shape::Upload)
}

const fn duplex(name: &'static str, kind: Kind) -> Method {
    row(name, kind, Shape::Duplex)
}

/// The rows by gRPC path, such as `/etcdserverpb.KV/Put`.
static BY_PATH: LazyLock<FxHashMap<String, Method>> = LazyLock::new(|| {
    let rows = |service: &'static Service| {
        let methods = service.methods.iter();
        methods.map(|method| (format!("/{}/{}", service.name, method.name), *method))
    };
    SERVICES.iter().flat_map(rows).collect()
});

impl Method {
    /// Marks the method as one that the web console may call.
    const fn in_console(self) -> Self {
        Self {
            is_in_console: true,
            ..self
        }
    }

    /// Marks the method as one that changes nothing.
    const fn read_only(self) -> Self {
        Self {
            is_read_only: true,
            ..self
        }
    }

    /// Sets the method's paths in the JSON gateway.
    const fn gateway_at(self, gateway: &'static [&'static str]) -> Self {
        Self { gateway, ..self }
    }

    /// Returns the row for a request path. An unknown path gets a default row.
    pub fn of(path: &str) -> Self {
        BY_PATH.get(path).copied().unwrap_or_else(|| {
            let service = split(path)
                .and_then(|(name, _)| SERVICES.iter().find(|service| service.name == name));
            unary("", service.map_or(Local, |service| service.default_kind))
        })
    }

    /// Returns the row for a request that calls no gRPC method, such as a request for an HTTP page.
    pub fn non_grpc() -> Self {
        unary("", Local)
    }

    /// Returns whether the method recovers a group that has lost its quorum.
    pub(crate) fn is_recovery(self) -> bool {
        self.name == "RecoverQuorum"
    }

    pub(crate) fn is_export(self) -> bool {
        self.name == "Export"
    }

    /// Returns whether a forwarded call may be sent to a second member while the first has not responded. A duplex stream qualifies,
    /// because the forwarding node holds back the stream's request messages until a member responds.
    pub fn is_repeatable(self) -> bool {
        self.is_read_only || self.shape == Shape::Duplex
    }

    /// Returns the role on the node that a caller needs.
    pub fn role(self) -> Option<Role> {
        match self.kind {
            Node(role) | Admin(role) => Some(role),
            Membership => Some(Operate),
            Keys | Lease | Watch | LockOrElection | Auth | GroupRoot | Local | Reflection => None,
        }
    }

    /// Returns whether each call is written to the audit log.
    pub fn is_audited(self) -> bool {
        self.kind == GroupRoot || self.role() > Some(Read)
    }

    /// Returns whether the method works on a group's data. Such a call is charged to the group, and may be retried
    /// at another member.
    pub fn is_data(self) -> bool {
        matches!(self.kind, Keys | Lease | Watch | LockOrElection)
    }

    /// Returns whether the method belongs to etcd's API, and so addresses a group. Exactly those methods have a gateway path.
    pub fn is_etcd_api(self) -> bool {
        !self.gateway.is_empty()
    }

    /// Returns whether every member gives the same response. Only such calls are forwarded in a cluster without a directory.
    pub fn is_for_any_member(self) -> bool {
        self.is_data() || self.kind == Auth
    }

    /// Returns whether a call stays open until its client ends it, as a watch does. An export or a streamed range ends by itself.
    pub fn is_long_lived(self) -> bool {
        self.shape == Shape::Duplex
            || (self.shape == Shape::Responses
                && matches!(self.kind, LockOrElection | Node(_) | Local))
    }

    /// Whether the client may send more than one message.
    pub fn has_request_stream(self) -> bool {
        matches!(self.shape, Shape::Upload | Shape::Duplex)
    }

    /// Whether the node may send more than one message.
    pub fn has_response_stream(self) -> bool {
        matches!(self.shape, Shape::Responses | Shape::Duplex)
    }
}

/// Returns the paths of the methods that the web console calls.
pub(crate) fn console_paths() -> impl Iterator<Item = &'static str> {
    let in_console = BY_PATH.iter().filter(|(_, method)| method.is_in_console);
    in_console.map(|(path, _)| path.as_str())
}

/// Returns each path of the JSON gateway, with the gRPC path of its method.
pub(crate) fn gateway_paths() -> impl Iterator<Item = (&'static str, &'static str)> {
    let paths = |(grpc, method): (&'static String, &Method)| {
        method.gateway.iter().map(|path| (*path, grpc.as_str()))
    };
    BY_PATH.iter().flat_map(paths)
}

/// Returns whether a path belongs to the service that nodes use among themselves.
pub(crate) fn is_peer_call(path: &str) -> bool {
    split(path).is_some_and(|(service, _)| service == PEER_SERVICE)
}

/// Returns whether a path is an HTTP page that can refer to a group.
pub(crate) fn is_group_page(path: &str) -> bool {
    matches!(path, "/health" | "/readyz" | "/metrics") || path.starts_with("/readyz/")
}

/// Splits a path into its service and its method.
pub(crate) fn split(path: &str) -> Option<(&str, &str)> {
    path.strip_prefix('/')?.split_once('/')
}

/// Returns the protobuf descriptor of the method at a path.
pub(crate) fn descriptor(path: &str) -> Option<MethodDescriptor> {
    let (service, name) = split(path)?;
    let service = descriptor_pool().get_service_by_name(service)?;
    service.methods().find(|method| method.name() == name)
}

/// Returns whether a request has the content type and HTTP version of gRPC. A browser never sends such a request across origins,
/// so it cannot be a cross-site request forgery.
pub(crate) fn is_grpc<B>(request: &Request<B>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    let has_grpc_type =
        content_type.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    has_grpc_type && request.version() == Version::HTTP_2
}

#[cfg(test)]
mod tests {
    use prost_reflect::DescriptorPool;

    use super::*;

    #[test]
    fn the_table_has_exactly_the_methods_that_a_node_serves() {
        let mut pool = DescriptorPool::clone(descriptor_pool());
        for set in [
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        ] {
            pool.decode_file_descriptor_set(set).expect("a valid set");
        }
        let mut count = 0;
        for service in pool.services() {
            for method in service.methods() {
                let path = format!("/{}/{}", service.full_name(), method.name());
                let row = BY_PATH
                    .get(&path)
                    .unwrap_or_else(|| panic!("{path} has no row"));
                assert_eq!(
                    (row.has_request_stream(), row.has_response_stream()),
                    (method.is_client_streaming(), method.is_server_streaming()),
                    "{path}"
                );
                let is_etcd_api = ["/etcdserverpb.", "/v3"]
                    .iter()
                    .any(|prefix| path.starts_with(prefix));
                assert_eq!(row.is_etcd_api(), is_etcd_api, "{path}");
                count += 1;
            }
        }
        let rows = SERVICES.iter().map(|service| service.methods.len());
        assert_eq!(rows.sum::<usize>(), count, "a row is stale or repeated");
    }

    #[test]
    fn only_calls_about_a_whole_group_are_forwarded() {
        for service in descriptor_pool().services() {
            let is_shared =
                ["KV", "Watch", "Lease", "Lock", "Election", "Auth"].contains(&service.name());
            for method in service.methods() {
                let path = format!("/{}/{}", service.full_name(), method.name());
                assert_eq!(Method::of(&path).is_for_any_member(), is_shared, "{path}");
            }
        }
    }

    #[test]
    fn an_unknown_method_of_a_privileged_service_is_for_operators() {
        for service in SERVICES {
            let is_privileged = service.methods.iter().any(|method| method.role().is_some());
            let unknown = Method::of(&format!("/{}/Unknown", service.name));
            assert_eq!(
                unknown.role(),
                is_privileged.then_some(Operate),
                "{}",
                service.name
            );
        }
    }
}
