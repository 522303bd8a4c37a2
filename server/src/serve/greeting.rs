//! The console's address and a next step, which a node logs once it serves.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use multiraft_server_service::groups::NodeInfo;

/// The step for a new node that joins no cluster.
pub(super) const FOUND: &str =
    "to found a new cluster, list all its nodes in: multiraft cluster init";
/// The step for any other node.
pub(super) const INSPECT: &str = "to see the cluster's health, run: multiraft cluster status";

pub(super) fn log(node: &NodeInfo, next: &str) {
    let address = reachable(&node.api_address);
    let (scheme, flags) = if node.has_tls {
        ("https", " --cacert FILE --cert FILE --key FILE")
    } else {
        ("http", "")
    };
    tracing::info!("the console is at {scheme}://{address}/");
    tracing::info!("{next} --endpoint {address}{flags}");
}

/// Browsers refuse a wildcard address.
fn reachable(address: &str) -> String {
    match address.parse() {
        Ok(SocketAddr::V4(all)) if all.ip().is_unspecified() => {
            format!("{}:{}", Ipv4Addr::LOCALHOST, all.port())
        }
        Ok(SocketAddr::V6(all)) if all.ip().is_unspecified() => {
            format!("[{}]:{}", Ipv6Addr::LOCALHOST, all.port())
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
