//! Opens the listeners of the API and of the metrics pages for a starting node.
//!
//! A node can run in place of one etcd member (`EtcdMember`). It then listens on all the URLs that etcd's flags list.

use std::collections::BTreeSet;
use std::sync::Arc;

use multiraft_transport::socket::{Bound, unix_path};
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, JoinSet};

use super::NodeError;
use super::network::host_and_port;
use crate::api::http::metrics::{self, Metrics};
use crate::config::{Config, EtcdMember, Listen};
use crate::net::listen_options::{ListenOptions, Protocols};
use crate::net::listener::Listener;

/// The service of a listener and the flag that sets its port, for error messages.
type Purpose = (&'static str, &'static str);
pub(super) const API: Purpose = ("the API", "--api-port");
pub(super) const METRICS: Purpose = ("metrics", "--metrics-port");

/// Opens a listener. If the node runs as an etcd member, `host` may also be a Unix socket.
pub(super) async fn listen(
    config: &Config,
    host: &str,
    port: u16,
    (what, flag): Purpose,
) -> Result<Bound, NodeError> {
    let bound = match config.mode.member() {
        Some(_) => Bound::open(host, port).await,
        None => TcpListener::bind((host, port)).await.map(Bound::from),
    };
    let address = unix_path(host).map_or_else(|| host_and_port(host, port), str::to_owned);
    bound.map_err(|source| NodeError::Port {
        address,
        what,
        flag,
        source,
    })
}

/// Opens an additional listener. A Unix socket that cannot be opened is skipped, because some deployment manifests put one in a
/// read-only directory.
async fn listen_additional(
    config: &Config,
    address: &Listen,
    purpose: Purpose,
) -> Result<Option<Bound>, NodeError> {
    match listen(config, &address.host, address.port, purpose).await {
        Err(NodeError::Port {
            address: path,
            source,
            ..
        }) if unix_path(&address.host).is_some() => {
            tracing::warn!(path, error = %source, "the Unix socket is not served");
            Ok(None)
        }
        bound => bound.map(Some),
    }
}

/// Returns the protocols and the TLS mode for one address of an etcd member. An address that is listed with both `http` and
/// `https` detects TLS on each connection.
fn listen_options(member: &EtcdMember, host: &str, port: u16) -> ListenOptions {
    let is_this_address = |listen: &Listen| listen.host == host && listen.port == port;
    let is_listed = |has_tls| {
        member
            .listeners
            .iter()
            .any(|listen| is_this_address(listen) && listen.has_tls == has_tls)
    };
    let mut options = ListenOptions::default();
    options.protocols = Protocols {
        lacks_gateway: member.lacks_gateway,
        is_http_only: member.http_only.iter().any(is_this_address),
    };
    (options.is_plain, options.detects_tls) =
        (is_listed(false), is_listed(false) && is_listed(true));
    options
}

/// Configures the API's main listener for an etcd member, and spawns a listener for each of its further client URLs.
pub(super) async fn open(
    config: &Config,
    api_listener: &mut Listener,
    tasks: &mut JoinSet<()>,
) -> Result<(), NodeError> {
    let Some(member) = config.mode.member() else {
        return Ok(());
    };
    api_listener.options = listen_options(member, &config.api_host, config.api_port);
    // `is_plain` exempts an address from the node's TLS configuration, so it stays false if there is none.
    api_listener.options.is_plain &= config.tls.is_some();
    let mut opened_addresses = BTreeSet::from([(&config.api_host, config.api_port)]);
    for address in &member.listeners {
        if opened_addresses.insert((&address.host, address.port))
            && let Some(listener) = listen_additional(config, address, API).await?
        {
            tasks.spawn(api_listener.extra_listeners().accept(
                listener,
                listen_options(member, &address.host, address.port),
            ));
        }
    }
    Ok(())
}

/// Spawns a server for each address of the metrics pages.
pub(super) async fn serve_metrics(
    config: &Config,
    page: &Arc<Metrics>,
) -> Result<Vec<JoinHandle<()>>, NodeError> {
    let metrics_port_address = config.metrics_port.map(|port| Listen {
        host: config.api_host.clone(),
        port,
        has_tls: false,
    });
    let member_addresses = config
        .mode
        .member()
        .map_or(&[][..], |member| &member.metrics);
    let mut tasks = Vec::new();
    for address in metrics_port_address.iter().chain(member_addresses) {
        if let Some(listener) = listen_additional(config, address, METRICS).await? {
            let tls = page.node.certificates.clone().filter(|_| address.has_tls);
            tasks.push(tokio::spawn(metrics::serve_with(
                listener,
                tls,
                Arc::clone(page),
            )));
        }
    }
    Ok(tasks)
}
