//! Compiles the `.proto` files into Rust messages and services, and into one descriptor set.
//!
//! `protox` replaces `protoc`, so the build needs no external tool.

use std::path::PathBuf;
use std::{env, error, fs};

use prost::Message;

const FILES: [&str; 19] = [
    "atomix/multiraft/v1/config.proto",
    "atomix/multiraft/v1/node.proto",
    "authpb/auth.proto",
    "etcdserverpb/auth.proto",
    "etcdserverpb/cluster.proto",
    "etcdserverpb/lease.proto",
    "etcdserverpb/maintenance.proto",
    "etcdserverpb/rpc.proto",
    "etcdserverpb/watch.proto",
    "multiraft/admin/v1/admin.proto",
    "multiraft/cluster/v1/cluster.proto",
    "multiraft/cluster/v1/peer.proto",
    "multiraft/cluster/v1/records.proto",
    "multiraft/console/v1/console.proto",
    "multiraft/kv/v1/command.proto",
    "multiraft/peer/v1/inquiry.proto",
    "mvccpb/kv.proto",
    "v3electionpb/v3election.proto",
    "v3lockpb/v3lock.proto",
];

fn main() -> Result<(), Box<dyn error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(FILES, ["proto"])?;
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out_dir.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names(); // proto3 JSON finds a generated type's descriptor by this name
    tonic_prost_build::configure()
        // The log, the network and the store share keys and values without copying them.
        .bytes(".authpb")
        .bytes(".etcdserverpb")
        .bytes(".mvccpb")
        .bytes(".v3electionpb")
        .bytes(".v3lockpb")
        .codec_path("crate::codec::MessageCodec")
        .include_file("all.rs")
        .compile_fds_with_config(descriptors, config)?;
    Ok(())
}
