//! Listens on the ports that are dedicated to single groups. Each request on such a port goes to the port's group. The node runs
//! `keep` as a background task.
//!
//! A node listens on the port of each group whose data it stores. A node that is registered in the cluster's metadata group (the
//! directory) listens on the ports of all groups.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::GroupId;
use tokio::task::{AbortHandle, JoinSet};

use super::listen_options::{ExtraListeners, ListenOptions};
use crate::groups::route::{DedicatedPort, host_of};
use crate::groups::{Backend, NodeParts};

/// The delay before a port that could not be opened is tried again.
const RETRY_PERIOD: Duration = Duration::from_secs(1);

/// Opens and closes listeners as the groups' port settings change, until the future is dropped.
pub(crate) async fn keep(node: NodeParts, extra_listeners: ExtraListeners) {
    // The backend is the node's access to its groups. It provides the wanted ports, and keeps their states for status requests.
    let backend = node.gate.backend();
    let mut port_changes = node.host.machine().ports();
    let mut record_changes = backend.records().changes();
    let mut listeners = HashMap::<(GroupId, u16), AbortHandle>::new();
    let mut tasks = JoinSet::new();
    loop {
        let wanted_ports = backend.ports();
        let mut groups_per_port = HashMap::<u16, usize>::new();
        for port in wanted_ports.values() {
            *groups_per_port.entry(*port).or_default() += 1;
        }
        // A port that is set for two groups stays closed, because its clients could reach the wrong group.
        let should_listen = |&(group, port): &(GroupId, u16)| {
            wanted_ports.get(&group) == Some(&port) && groups_per_port[&port] == 1
        };
        for (_, task) in listeners.extract_if(|key, _| !should_listen(key)) {
            task.abort();
        }
        // Wait until the aborted tasks have closed their ports.
        while tasks.len() > listeners.len() {
            tasks.join_next().await;
        }
        // The address at which each port is served, or the reason why it is not.
        let mut states = BTreeMap::new();
        for (&group, &port) in &wanted_ports {
            let opening = async {
                if !should_listen(&(group, port)) {
                    return Err(format!("another group on this node has port {port} too"));
                }
                // The group's port plus this node's `--group-port-offset`.
                let local_port = backend.shifted_port(port)?;
                if let Entry::Vacant(vacant) = listeners.entry((group, port)) {
                    let options = ListenOptions::of_group(DedicatedPort(group, port));
                    let accepting = extra_listeners
                        .clone()
                        .accept(backend.listen(port).await?, options);
                    vacant.insert(tasks.spawn(accepting));
                }
                let host = host_of(&node.about.api_address)
                    .trim_matches(['[', ']'])
                    .to_owned();
                Ok(PeerAddress {
                    host,
                    port: local_port,
                }
                .to_string())
            };
            let state = opening.await;
            // A failure is logged only when it is new.
            if let Err(failure) = &state
                && backend.port_state(group, port).as_ref() != Some(&state)
            {
                tracing::warn!(%group, failure, "the group's port is not served");
            }
            states.insert((group, port), state);
        }
        let has_failures = states.values().any(Result::is_err);
        backend.set_port_states(states);
        // Repeat when a group's options or the directory's records change, or to retry a failed port.
        tokio::select! {
            _ = port_changes.changed() => {}
            _ = record_changes.changed() => {}
            () = tokio::time::sleep(RETRY_PERIOD), if has_failures => {}
        }
    }
}
