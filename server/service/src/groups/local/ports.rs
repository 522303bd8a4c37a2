//! Opens and tracks the dedicated client ports of groups.
//!
//! A group may have a port of its own, on which each request goes to that group. The task in `net/group_ports.rs` uses these methods
//! to keep such ports open.

use std::collections::BTreeMap;

use multiraft_engine::types::GroupId;
use parking_lot::Mutex;
use tokio::net::TcpListener;

use super::HostBackend;

/// The state of a group's port: `Ok` with the address at which it is served, or `Err` with the reason why it is not.
pub(crate) type PortState = Result<String, String>;

/// The settings and the state of the groups' ports on this node.
pub(super) struct Ports {
    /// The host name or IP address to which the listeners bind.
    pub host: String,
    /// The number that this node adds to each group's port (`--group-port-offset`).
    pub offset: u16,
    /// The state of each port, by group and port number.
    pub states: Mutex<BTreeMap<(GroupId, u16), PortState>>,
}

impl HostBackend {
    /// Returns the groups' ports that this node should serve.
    pub(crate) fn ports(&self) -> BTreeMap<GroupId, u16> {
        // A port is set either in the group's own state, or in the cluster's metadata. `LocalRecords::ports` merges the two.
        let ports_in_replicas = self.host.machine().ports().borrow().clone();
        self.records.ports(self.node_info.node, ports_in_replicas)
    }

    /// Opens a listener for a group's port.
    pub(crate) async fn listen(&self, port: u16) -> Result<TcpListener, String> {
        let (node, host, port) = (
            self.node_info.node,
            &*self.ports.host,
            self.shifted_port(port)?,
        );
        let failure =
            |error| format!("node {node} cannot listen on port {port} of {host}: {error}");
        TcpListener::bind((host, port)).await.map_err(failure)
    }

    /// Returns a group's port plus this node's `--group-port-offset`.
    pub(crate) fn shifted_port(&self, port: u16) -> Result<u16, String> {
        let shifted = port.checked_add(self.ports.offset);
        shifted.ok_or_else(|| format!("port {port} plus --group-port-offset exceeds 65535"))
    }

    /// Returns the state of a group's port. Returns `None` if the group does not have this port, or if the port is so new that the
    /// node has not tried to open it yet.
    pub(crate) fn port_state(&self, group: GroupId, port: u16) -> Option<PortState> {
        self.ports.states.lock().get(&(group, port)).cloned()
    }

    pub(crate) fn set_port_states(&self, states: BTreeMap<(GroupId, u16), PortState>) {
        *self.ports.states.lock() = states;
    }
}
