//! The multiraft storage node, as a library below a thin `main`.

#![forbid(unsafe_code)]

pub mod access;
mod account;
pub mod api;
pub mod backend;
pub mod bench;
pub mod certs;
pub mod cli;
mod clients;
pub mod condition;
pub mod config;
mod console;
pub mod convert;
pub mod dev;
pub mod etcd;
pub mod events;
mod forward;
mod front;
pub mod log_repair;
pub mod log_tool;
mod meter;
pub mod metrics_http;
pub mod node;
mod process;
pub mod program;
pub mod requests;
pub mod serve;
mod services;
mod shares;
mod socket;
pub mod stop;
pub mod tenants;
pub mod tls;
pub mod traces;
mod uploads;
