//! Logs the address of the web console and a suggested next command, once `multiraft serve` has started its node.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use multiraft_server_service::groups::NodeInfo;

/// The suggestion for a new node that is not configured to join a cluster.
pub(super) const CREATE_CLUSTER: &str =
    "to found a new cluster, list all its nodes in: multiraft cluster init";
/// The suggestion for any other node.
pub(super) const INSPECT: &str = "to see the cluster's health, run: multiraft cluster status";

pub(super) fn log(node: &NodeInfo, suggestion: &str) {
    let address = reachable(&node.api_address);
    let (scheme, flags) = if node.has_tls {
        ("https", " --cacert FILE --cert FILE --key FILE")
    } else {
        ("http", "")
    };
    tracing::info!("the console is at {scheme}://{address}/");
    tracing::info!("{suggestion} --endpoint {address}{flags}");
}

/// Replaces a wildcard address with the loopback address, because browsers reject a wildcard.
fn reachable(address: &str) -> String {
    match address.parse() {
        Ok(SocketAddr::V4(socket)) if socket.ip().is_unspecified() => {
            format!("{}:{}", Ipv4Addr::LOCALHOST, socket.port())
        }
        Ok(SocketAddr::V6(socket)) if socket.ip().is_unspecified() => {
            format!("[{}]:{}", Ipv6Addr::LOCALHOST, socket.port())
        }
        Ok(_) | Err(_) => address.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn loopback_stands_in_for_a_wildcard_address() {
        let shown = ["0.0.0.0:80", "[::]:80", "one:80"].map(super::reachable);
        assert_eq!(shown, ["127.0.0.1:80", "[::1]:80", "one:80"]);
    }
}
