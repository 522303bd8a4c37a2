//! Builds the client URLs for etcd's `MemberList`: the address at which a client reaches its group on another node.
//!
//! A node hosts many Raft groups, and each of them looks like a separate etcd cluster. A client that selects no group gets the node's
//! `--default-group`, or else its only tenant.
//!
//! A client may replace its endpoints with those of `MemberList`, as `Sync` of etcd's Go client does. Each listed address must
//! therefore select the client's group on that member. Otherwise:
//!
//! 1. A client selects group 7 by connecting to `g7.localhost`.
//! 2. `MemberList` gives it a plain IP address.
//! 3. Its next write goes into the default group.
//!
//! `MemberList` therefore builds each URL from the way in which the client selected its group:
//!
//! | The client selected its group by | URL of another member |
//! |---|---|
//! | The group's port | The member's advertised host, with that port plus the member's `--group-port-offset` |
//! | gRPC metadata, or a certificate for one group | The member's advertised address |
//! | Nothing, and the member has the same default group | The member's advertised address |
//! | Nothing, and the member has another default group | A host name with the group's id or name: `g7.DOMAIN` or `orders.DOMAIN` |
//! | A host name, such as `orders.example.com` | A host name with the same first label: `orders.DOMAIN` |
//!
//! `DOMAIN` is one of the member's *group domains*, the DNS suffixes below which a host name selects a group. `domain_at` chooses it.
//!
//! The queried node lists itself under the address that the client used, unless that address is another member's.

use std::net::IpAddr;

use multiraft_engine::types::GroupId;
use multiraft_proto::peer::Entry;
use multiraft_server_client::GroupRef;

use crate::groups::local::addresses::client_address;

/// The group domain that every node has.
const LOCALHOST: &str = "localhost";

/// How a client has selected its group.
pub(super) enum GroupSelection {
    /// By gRPC metadata or by the client's certificate. The client sends both to other nodes too, so any address works.
    Explicit,
    /// The client selected nothing, and so uses the queried node's default group, which is this value.
    Default(GroupRef),
    /// The client selected nothing, and so uses the only tenant that the queried node knows.
    SoleTenant(GroupId),
    /// By the group's own port. The value is `None` if the group has lost that port since the client connected.
    Port(Option<u16>),
    /// By a host name.
    Host {
        /// The first label of the host name: `orders` in `orders.example.com`.
        label: String,
        /// The rest of the host name, here `example.com`, which other nodes may serve too. It is `None` if that rest is the queried
        /// node's own host name, which cannot lead to another node.
        shared_domain: Option<String>,
    },
}

impl GroupSelection {
    /// Returns the host and port at which the client reaches its group on `peer`, or `None` if no address selects the group
    /// there. An [`Entry`] holds the addresses and settings that a peer advertises.
    pub fn address_at(&self, peer: &Entry) -> Option<String> {
        let mut address = client_address(peer)?;
        // The entry has the peer's default group as an id or as a name. Both are unset if the peer has no default group, or if that
        // setting has not reached this node yet.
        let peer_has_default = peer.default_group != 0 || !peer.default_name.is_empty();
        // Each arm either returns the address, or yields the parts of a host name that selects the group.
        let (label, shared_domain) = match self {
            Self::SoleTenant(_) if peer.serves_sole_tenant => return Some(address.to_string()),
            // In the next two arms, the peer may have another default group, so a host name must select the client's group.
            Self::Default(GroupRef::Id(group)) | Self::SoleTenant(group)
                if peer_has_default && peer.default_group != group.0 =>
            {
                (format!("g{group}"), None)
            }
            Self::Default(GroupRef::Name(name)) if *name != peer.default_name => {
                (name.clone(), None)
            }
            Self::Port(port) => {
                address.port = (*port)?.checked_add(peer.port_offset.try_into().ok()?)?;
                return Some(address.to_string());
            }
            // The peer's advertised address needs no change.
            Self::Explicit | Self::Default(_) | Self::SoleTenant(_) => {
                return Some(address.to_string());
            }
            Self::Host {
                label,
                shared_domain,
            } => (label.clone(), shared_domain.as_deref()),
        };
        let domain = domain_at(peer, shared_domain)?;
        Some(format!("{label}.{domain}:{}", address.port))
    }
}

/// Chooses one of a peer's group domains, in this order of preference:
/// 1. The domain that equals the peer's advertised host (`--api-advertise`).
/// 2. The domain that the client has used (`shared_domain`).
/// 3. `localhost`, if the peer has a loopback address.
/// 4. Any other domain.
fn domain_at<'a>(peer: &'a Entry, shared_domain: Option<&str>) -> Option<&'a str> {
    let domains = peer.domains.iter().map(String::as_str);
    // Every node has `localhost`, but that domain reaches the peer only if the peer has a loopback address.
    let mut other_domains = domains.filter(|domain| *domain != LOCALHOST);
    let find_domain = |name: &str| {
        other_domains
            .clone()
            .find(|domain| domain.eq_ignore_ascii_case(name))
    };
    let preferred = find_domain(&peer.host).or_else(|| find_domain(shared_domain?));
    preferred
        .or_else(|| is_loopback(&peer.host).then_some(LOCALHOST))
        .or_else(|| other_domains.next())
}

fn is_loopback(host: &str) -> bool {
    host == LOCALHOST || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_address_is_returned_only_if_it_selects_the_clients_group() {
        let host = |shared_domain: Option<&str>| GroupSelection::Host {
            label: "orders".to_owned(),
            shared_domain: shared_domain.map(str::to_owned),
        };
        let default = |group: u32| GroupSelection::Default(GroupRef::from(group));
        let all = Some("all.test");
        // Each case has the client's selection, the peer's host, its group domains, and the expected address. The peer has API
        // port 7, default group 1 and port offset 2.
        for (selection, peer, domains, want) in [
            (GroupSelection::Explicit, "10.0.0.2", "", Some("10.0.0.2:7")),
            (default(1), "two.test", "two.test", Some("two.test:7")),
            (default(5), "two.test", "two.test", Some("g5.two.test:7")),
            (default(5), "10.0.0.2", "", None),
            (
                GroupSelection::Port(Some(90)),
                "10.0.0.2",
                "",
                Some("10.0.0.2:92"),
            ),
            (
                host(None),
                "two.test",
                "one.test two.test",
                Some("orders.two.test:7"),
            ),
            (
                host(all),
                "two.test",
                "all.test two.test",
                Some("orders.two.test:7"),
            ),
            (
                host(all),
                "10.0.0.2",
                "a.test all.test",
                Some("orders.all.test:7"),
            ),
            (host(all), "10.0.0.2", "b.test", Some("orders.b.test:7")),
            (host(all), "127.0.0.1", "b.test", Some("orders.localhost:7")),
            (host(all), "two.test", "", None),
            (host(Some(LOCALHOST)), "10.0.0.2", "", None),
        ] {
            let domains = domains.split_whitespace().chain([LOCALHOST]);
            let peer = Entry {
                node: 2,
                host: peer.to_owned(),
                port: 7,
                domains: domains.map(str::to_owned).collect(),
                default_group: 1,
                port_offset: 2,
                ..Entry::default()
            };
            assert_eq!(selection.address_at(&peer).as_deref(), want, "{peer:?}");
        }
    }

    #[test]
    fn a_default_group_by_id_is_not_mistaken_for_a_peers_default_by_name() {
        let peer = Entry {
            node: 2,
            host: "two.test".to_owned(),
            port: 7,
            domains: vec!["two.test".to_owned()],
            default_name: "orders".to_owned(),
            ..Entry::default()
        };
        let address = GroupSelection::Default(GroupRef::from(5)).address_at(&peer);
        assert_eq!(address.as_deref(), Some("g5.two.test:7"));
    }
}
