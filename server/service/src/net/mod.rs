//! The API and metrics ports: accepts connections, and dispatches or forwards their requests.

mod authority;
mod cork;
pub(crate) mod dispatch;
pub(crate) mod forward;
mod gateway;
pub(crate) mod group_ports;
pub(crate) mod listen_options;
pub(crate) mod listener;
pub(crate) mod metrics_port;
