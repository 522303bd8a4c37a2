//! The ports of the API and of the metrics: connections, and the way from a request to its handler.

mod authority;
mod cork;
pub(crate) mod dispatch;
pub(crate) mod door;
pub(crate) mod forward;
mod gateway;
pub(crate) mod group_ports;
pub(crate) mod listener;
pub(crate) mod metrics_port;
