//! The messages and services of multiraft's APIs, generated from the files in `proto/`.
//!
//! | module | protobuf package | purpose |
//! | --- | --- | --- |
//! | [`node`] | `atomix.multiraft.v1` | starting, joining, leaving and watching groups |
//! | [`etcdserverpb`], [`mvccpb`], [`authpb`] | as the module | the etcd v3 API that every group serves |
//! | [`v3lockpb`], [`v3electionpb`] | as the module | etcd's locks and elections, part of that API |
//! | [`admin`] | `multiraft.admin.v1` | the administration of a node |
//! | [`cluster`] | `multiraft.cluster.v1` | the directory of nodes and groups, and its planner |
//! | [`console`] | `multiraft.console.v1` | the status of the whole cluster, collected by one node |
//! | [`kv_command`] | `multiraft.kv.v1` | the commands of the key-value state machine in the Raft log |
//! | [`peer`] | `multiraft.peer.v1` | requests between nodes, which change with the peer protocol |
//!
//! Apart from its [`codec`], this crate has no logic. The encoding of the messages must keep matching `tests/golden.json`.

#![forbid(unsafe_code)]

pub mod codec;

use std::sync::LazyLock;

use prost_reflect::DescriptorPool;

#[allow(
    missing_docs,
    unused_qualifications,
    clippy::all,
    clippy::pedantic,
    rustdoc::all,
    reason = "generated: its comments and its shape are those of the .proto files"
)]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/all.rs"));
}

pub use generated::atomix::multiraft::v1 as node;
pub use generated::multiraft::admin::v1 as admin;
pub use generated::multiraft::cluster::v1 as cluster;
pub use generated::multiraft::console::v1 as console;
pub use generated::multiraft::kv::v1 as kv_command;
pub use generated::multiraft::peer::v1 as peer;
pub use generated::{authpb, etcdserverpb, mvccpb, v3electionpb, v3lockpb};

/// All the `.proto` files, comments included, as an encoded `google.protobuf.FileDescriptorSet` for the gRPC reflection service.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Returns the descriptors of all messages, for look-ups by name and for proto3 JSON.
pub fn descriptor_pool() -> &'static DescriptorPool {
    static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
        DescriptorPool::decode(FILE_DESCRIPTOR_SET).expect("the build made it from checked files")
    });
    &POOL
}
