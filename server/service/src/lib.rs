//! A running multiraft node. [`node::Node`] starts one.
//!
//! This crate is internal to the `multiraft` program, and promises no stable API.
//!
//! The modules are layers. Each imports only those below it in this table, and the test `layers` checks that.
//!
//! | Layer | Job |
//! |---|---|
//! | [`node`] | Opens the data directory, and wires and stops the parts |
//! | [`api`] | gRPC services and HTTP pages |
//! | `peers` | The requests of other nodes |
//! | `console` | The web console's data: each node's status report, and the problems found in them |
//! | `net` | Listeners, dispatch of requests, forwarding to peers |
//! | `operations` | The procedures that handlers call |
//! | `tasks` | Background maintenance of groups |
//! | `backup` | Uploads to the bucket of the continuous backup |
//! | `cluster` | The directory (the cluster's metadata): joining it, leading it, and moving replicas |
//! | [`groups`] | The path from a handler to a group's log and state |
//! | [`access`] | Certificates, tokens and the audit log |
//! | [`admission`] | Budgets, rate limits and concurrency limits |
//! | [`telemetry`] | Call metrics and traces |
//! | [`transcode`] | The JSON of etcd's gateway, to and from protobuf |
//! | `methods` | The table of RPC methods |
//! | [`config`] | Settings and their sources |
//! | [`error`] | Why a request was not served |
//! | `spawning` | Spawns background tasks as boxed futures, to reduce the code size |

#![forbid(unsafe_code)]

pub mod access;
pub mod admission;
pub mod api;
mod backup;
mod cluster;
pub mod config;
mod console;
pub mod error;
pub mod groups;
mod methods;
mod net;
pub mod node;
mod operations;
mod peers;
mod spawning;
mod tasks;
pub mod telemetry;
pub mod transcode;
