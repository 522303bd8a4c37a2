//! The address book: where each node serves clients, and which host names select a group there.
//!
//! A node requests the address book of each peer that connects, and keeps the responses in a file. etcd's `MemberList` call can
//! therefore give the address of a member that is down, even after this node restarts. The file is a cache: without it, a node
//! learns the addresses again from its running peers.
//!
//! The requests, the responses and the file also have the first two groups that a node knows. A node without a directory thus learns
//! that its cluster has [several tenants](crate::groups::sole_tenant), even if it hosts only one.
//!
//! The protocol's fields for the address book are named `directory`. They are unrelated to the cluster's metadata group of that name.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use multiraft_engine::traits::PeerAddress;
use multiraft_engine::types::{GroupId, NodeId};
use multiraft_proto::peer::{Entry, PeerRequest, PeerResponse};
use multiraft_server_client::GroupRef;
use multiraft_transport::TcpTransport;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::HostBackend;
use super::peers::inquire;
use crate::config::{Config, DefaultGroup};
use crate::groups::checked_file;
use crate::groups::events::EventHub;

/// The file in the data directory. It holds an encoded [`PeerResponse`], followed by its CRC-32.
const FILE: &str = "client-addresses";
/// If the book has more entries than this, it drops the nodes that share no group with this node.
const MAX_ENTRIES: usize = 1024;
/// The number of attempts to ask a peer. The pauses between them double, and take about a minute in all.
const ATTEMPTS: usize = 10;
const FIRST_RETRY_PAUSE: Duration = Duration::from_millis(64);
/// The pause before a failed write is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the address at which an entry's node serves clients, if it is known.
pub(crate) fn client_address(entry: &Entry) -> Option<PeerAddress> {
    let port = u16::try_from(entry.port).ok().filter(|port| *port > 0)?;
    let host = entry.host.clone();
    Some(PeerAddress { host, port })
}

/// Returns this node's entry, without its client address.
fn own_entry(config: &Config) -> Entry {
    let mut entry = Entry {
        node: config.node.get(),
        domains: config.group_domains.clone(),
        default_group: config.default_group_id().0,
        serves_sole_tenant: config.default_group == DefaultGroup::SoleTenant,
        port_offset: config.group_port_offset.into(),
        ..Entry::default()
    };
    if let DefaultGroup::Named(GroupRef::Name(name)) = &config.default_group {
        entry.default_name.clone_from(name);
    }
    // A node that runs in place of an etcd member also advertises that member's name and URLs.
    if let Some(member) = config.mode.member() {
        entry.peer_urls.clone_from(&member.peer_urls);
        entry.name.clone_from(&member.name);
        entry.client_urls.clone_from(&member.client_urls);
    }
    entry
}

/// The client address and the routing settings of this node and of each known peer.
pub(super) struct AddressBook {
    /// This node's entry.
    own: Entry,
    /// The entries of the peers, by node id.
    peers: Mutex<BTreeMap<u32, Entry>>,
    path: PathBuf,
}

impl AddressBook {
    /// Reads the file, and passes its groups to `events`.
    pub fn open(config: &Config, events: &EventHub) -> Self {
        let path = config.data_dir.join(FILE);
        let stored = checked_file::read(&path).unwrap_or_else(|error| {
            if error.kind() != ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "the client addresses of peers are learned again");
            }
            PeerResponse::default()
        });
        events.learn_of(stored.first_groups.into_iter().map(GroupId));
        let entries = stored.directory;
        Self {
            own: own_entry(config),
            peers: Mutex::new(entries.into_iter().map(|e| (e.node, e)).collect()),
            path,
        }
    }

    pub fn entries(&self) -> Vec<Entry> {
        let peers = self.peers.lock();
        peers.values().chain([&self.own]).cloned().collect()
    }

    /// Records the client addresses that the transport knows for the connected peers.
    fn record_addresses(&self, transport: &TcpTransport) {
        let addresses = transport.client_addresses();
        let mut peers = self.peers.lock();
        for (node, address) in addresses {
            let entry = peers.entry(node.get()).or_default();
            entry.node = node.get();
            (entry.host, entry.port) = (address.host, address.port.into());
        }
    }

    /// Merges the address book of peer `from` into this one. The peer's own entry replaces the stored one. Its entries for other
    /// nodes only fill gaps, because they may be older than the local ones.
    fn record_response(&self, from: NodeId, response: PeerResponse) {
        let mut peers = self.peers.lock();
        if let Some(stored) = peers.get_mut(&from.get()) {
            let mut entries = response.directory.iter();
            let senders_entry = entries.find(|entry| entry.node == from.get());
            let senders_entry = senders_entry.cloned().unwrap_or_default();
            // The address that the transport has reported is kept. All other fields come from the response.
            let (node, host, port) = (stored.node, stored.host.clone(), stored.port);
            *stored = Entry {
                node,
                host,
                port,
                ..senders_entry
            };
        }
        for entry in response.directory {
            if entry.node != self.own.node && client_address(&entry).is_some() {
                peers.entry(entry.node).or_insert(entry);
            }
        }
    }

    /// Drops the entries of nodes that are no longer peers, if the book has more than [`MAX_ENTRIES`].
    fn prune(&self, transport: &TcpTransport) {
        let current_peers = transport.peers();
        let mut peers = self.peers.lock();
        if peers.len() > MAX_ENTRIES {
            peers.retain(|&node, _| {
                NodeId::new(node).is_some_and(|id| current_peers.contains_key(&id))
            });
        }
    }

    /// Returns the message for the file.
    fn contents(&self, first_groups: Vec<u32>) -> PeerResponse {
        PeerResponse {
            directory: self.peers.lock().values().cloned().collect(),
            first_groups,
            ..PeerResponse::default()
        }
    }

    /// Writes the file if its contents would differ from `saved`, which holds those of the last write. A node without peers has no
    /// file, because its log has all groups that it knows.
    async fn save(&self, first_groups: Vec<u32>, saved: &mut PeerResponse) -> io::Result<()> {
        let contents = self.contents(first_groups);
        if contents != *saved && !contents.directory.is_empty() {
            let (path, copy) = (self.path.clone(), contents.clone());
            tokio::task::spawn_blocking(move || checked_file::write(&path, &copy)).await??;
            *saved = contents;
        }
        Ok(())
    }
}

impl HostBackend {
    /// Returns the entries of all peers, connected or not.
    pub(crate) fn peer_entries(&self) -> BTreeMap<u32, Entry> {
        self.address_book.record_addresses(&self.transport);
        self.address_book.peers.lock().clone()
    }

    /// Returns this node's entry. `None` if the node listens on all addresses and advertises none.
    pub(crate) fn own_entry(&self) -> Option<Entry> {
        let (host, port) = self.node_info.api_address.rsplit_once(':')?;
        let host = host.trim_matches(['[', ']']);
        let is_unspecified = host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
        (!is_unspecified).then_some(Entry {
            host: host.to_owned(),
            port: port.parse().ok()?,
            ..self.address_book.own.clone()
        })
    }

    /// Notes the groups that a peer knows. An enrolled node ignores them, because the records tell which of them share a tenant.
    pub(super) fn learn_from_peer(&self, groups: &[u32]) {
        if !self.records.is_enrolled() {
            self.events.learn_of(groups.iter().copied().map(GroupId));
        }
    }

    /// Keeps the address book and its file up to date, until the future is dropped.
    pub(crate) async fn maintain_address_book(&self) {
        let transport = &self.transport;
        let (book, mut requests) = (&self.address_book, JoinSet::new());
        let mut saved = book.contents(Vec::new());
        let mut last_save_succeeded = true;
        loop {
            tokio::select! {
                connected = self.events.take_newly_connected() => {
                    book.record_addresses(transport);
                    for (node, address) in connected {
                        let groups = self.events.first_groups();
                        requests.spawn(request_address_book(Arc::clone(transport), node, address, groups));
                    }
                }
                Some(outcome) = requests.join_next() => if let Ok(Some((node, response))) = outcome {
                    self.learn_from_peer(&response.first_groups);
                    book.record_response(node, response);
                },
                // The failed write is repeated below.
                () = tokio::time::sleep(RETRY_INTERVAL), if !last_save_succeeded => {}
            }
            book.prune(transport);
            let result = book.save(self.events.first_groups(), &mut saved).await;
            // Only the first of several consecutive failures is logged.
            if last_save_succeeded && let Err(error) = &result {
                tracing::warn!(path = %book.path.display(), %error, "the client addresses of peers are not saved");
            }
            last_save_succeeded = result.is_ok();
        }
    }
}

/// Asks a peer for its address book, with retries. A peer that has just started accepts connections before it serves requests.
async fn request_address_book(
    transport: Arc<TcpTransport>,
    node: NodeId,
    address: PeerAddress,
    first_groups: Vec<u32>,
) -> Option<(NodeId, PeerResponse)> {
    let request = PeerRequest {
        directory: true,
        first_groups,
        ..PeerRequest::default()
    };
    let mut pause = FIRST_RETRY_PAUSE;
    for _ in 0..ATTEMPTS {
        match inquire(&transport, node, &address, &request).await {
            Ok(response) => return Some((node, response)),
            Err(error) => tracing::debug!(%node, %error, "the peer's group domains are unknown"),
        }
        tokio::time::sleep(pause).await;
        pause *= 2;
    }
    None
}
