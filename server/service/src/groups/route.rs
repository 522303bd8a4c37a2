//! Finds the group that a client's request selects. The request's gRPC metadata decides first, and then the host name to which it
//! was sent. A request that selects no group goes to the default group.
//!
//! ```text
//! metadata multiraft-group: 7         group 7
//! metadata multiraft-group: orders    the group named "orders"
//! host g7.localhost:8080              group 7
//! host orders.localhost:8080          the group named "orders"
//! host one.example.com:8080           the default group
//! ```
//!
//! A host name selects a group only within a *group domain* (`--group-domain`). In these examples that domain is `localhost`.

use std::net::IpAddr;

use multiraft_engine::types::GroupId;
use multiraft_server_client::{GROUP_METADATA, GroupRef};
use tonic::codegen::http;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Status};

/// The host name that a request was sent to, possibly with a port. [`keep_authority`] stores it in the request's extensions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Authority(pub String);

/// Marks a request that arrived at a group's dedicated port: the group, and its port without the node's offset. It is stored in the
/// request's extensions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DedicatedPort(pub GroupId, pub u16);

/// Marks a request that another node has forwarded. That node has checked its host name. It is stored in the request's extensions.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Forwarded;

/// The rules by which a request selects its group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Routes {
    /// The group domains, in lowercase.
    ///
    /// A host name outside these domains may be a node's own name, so it selects the default group.
    /// Within these domains, an unknown name is refused, because a fallback to the default group would write into the wrong group.
    pub domains: Vec<String>,
    /// The host name of this node, as clients know it.
    pub own: String,
}

impl Routes {
    /// Returns the group that a request names, if any.
    ///
    /// Metadata takes precedence over the host name. A malformed name is refused, and so is metadata that is given twice.
    pub fn named(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<Option<GroupRef>, Status> {
        let mut values = metadata.get_all(GROUP_METADATA).iter();
        if let Some(value) = values.next() {
            return match (value.to_str(), values.next()) {
                (Ok(text), None) => text.parse().map(Some),
                (_, _) => Err(Status::invalid_argument(format!(
                    "metadata {GROUP_METADATA} must be given once, as text"
                ))),
            };
        }
        let authority = extensions.get::<Authority>();
        let selection = authority.map(|Authority(authority)| self.in_host(authority));
        Ok(selection.transpose()?.flatten())
    }

    /// Refuses a host name whose first label looks like a group id (`g7`), but which is outside the group domains.
    ///
    /// Such a name is ambiguous. `g7.example.com` may be a machine, whose clients want the default group.
    /// It may also mean group 7, if the operator forgot `--group-domain` on this node.
    /// This node's own host name is known to be a machine, and is accepted.
    fn check_outside_domains(&self, host: &str) -> Result<(), Status> {
        let (label, domain) = host.split_once('.').unwrap_or_default();
        let looks_like_group = GroupRef::digits_of_label(label).is_some() && !domain.is_empty();
        if !looks_like_group || host.eq_ignore_ascii_case(&self.own) {
            return Ok(());
        }
        Err(Status::invalid_argument(format!(
            "multiraft: is {host} group {}, or a machine? Start the nodes with `--group-domain {domain}` if it is a group, \
             with `--api-advertise {host}` if it is this node, or send metadata {GROUP_METADATA}",
            &label[1..]
        )))
    }

    /// Whether a host is an IP address, `localhost` or this node's name. DNS rebinding can point any other name at this node, after
    /// which the scripts of a foreign web page can read the node's responses.
    pub(crate) fn is_own_host(&self, host: &str) -> bool {
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || host == "localhost"
            || host.eq_ignore_ascii_case(&self.own)
    }

    /// Refuses a request for a group's page under a host name that is neither [this node's](Self::is_own_host) nor in a group domain.
    /// A request without a host name is from no browser.
    pub(crate) fn check_page_host(&self, extensions: &Extensions) -> Result<(), Status> {
        let Some(Authority(authority)) = extensions.get() else {
            return Ok(());
        };
        let host = host_of(authority);
        let host = host.strip_suffix('.').unwrap_or(host);
        let is_in = |domain: &String| {
            host.eq_ignore_ascii_case(domain) || strip_domain(host, domain).is_some()
        };
        if self.is_own_host(host) || self.domains.iter().any(is_in) {
            return Ok(());
        }
        Err(Status::permission_denied(
            "ask for a group's page by the node's IP address, or give the node this name with `serve --api-advertise`",
        ))
    }

    /// Returns the group that a host name selects, if any.
    pub fn in_host(&self, authority: &str) -> Result<Option<GroupRef>, Status> {
        let host = host_of(authority);
        let host = host.strip_suffix('.').unwrap_or(host); // a fully qualified name may end with a dot
        let mut domains = self.domains.iter();
        let Some(name) = domains.find_map(|domain| strip_domain(host, domain)) else {
            return self.check_outside_domains(host).map(|()| None);
        };
        GroupRef::from_label(name).map(Some)
    }
}

/// Returns the group name or id in the `group=` query parameter of a plain HTTP request, such as one for a health endpoint.
pub(crate) fn group_in_query(uri: &http::Uri) -> Option<&str> {
    let mut parts = uri.query()?.split('&');
    parts.find_map(|part| part.strip_prefix("group="))
}

/// Converts the `group=` query parameter to gRPC metadata, so that a plain HTTP request selects its group like a gRPC call.
pub(crate) fn metadata_from_query<B>(request: &http::Request<B>) -> Result<MetadataMap, Status> {
    let mut metadata = MetadataMap::new();
    if let Some(group) = group_in_query(request.uri()) {
        let group = group
            .parse()
            .map_err(|_| Status::invalid_argument("the group's name is not text"))?;
        metadata.insert(GROUP_METADATA, group);
    }
    Ok(metadata)
}

/// Returns an address without its port.
pub fn host_of(address: &str) -> &str {
    let parts = address.rsplit_once(':');
    parts.map_or(address, |(host, _)| host)
}

/// Returns the labels before `domain`, if the host name ends with that domain.
fn strip_domain<'a>(host: &'a str, domain: &str) -> Option<&'a str> {
    let (name, end) = host.split_at_checked(host.len().checked_sub(domain.len())?)?;
    let name = name.strip_suffix('.')?;
    end.eq_ignore_ascii_case(domain).then_some(name)
}

/// Copies a request's host name into its extensions for [`Routes::named`]. The name comes from HTTP/2's `:authority` or from the
/// `host` header, and a gRPC service can read neither.
pub fn keep_authority<B>(request: &mut http::Request<B>) {
    let header = || request.headers().get(http::header::HOST)?.to_str().ok();
    let authority = request.uri().authority().map(http::uri::Authority::as_str);
    if let Some(authority) = authority.or_else(header).map(str::to_owned) {
        request.extensions_mut().insert(Authority(authority));
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests end at the first surprise")]
mod tests {
    use tonic::Request;

    use super::*;

    fn routes() -> Routes {
        Routes {
            domains: vec!["localhost".to_owned(), "groups.example.com".to_owned()],
            own: "g9.example.com".to_owned(),
        }
    }

    fn request(metadata: &[&str], authority: Option<&str>) -> Request<()> {
        let mut request = Request::new(());
        for value in metadata {
            let value = value.parse().unwrap();
            request.metadata_mut().append(GROUP_METADATA, value);
        }
        if let Some(authority) = authority {
            let authority = Authority(authority.to_owned());
            request.extensions_mut().insert(authority);
        }
        request
    }

    #[test]
    fn metadata_takes_precedence_over_the_host_name() {
        let name = |name: &str| GroupRef::Name(name.to_owned());
        let id = |id| GroupRef::Id(GroupId(id));
        for (metadata, authority, want) in [
            (&[][..], None, None),
            (&["7"], None, Some(id(7))),
            (&["orders"], Some("g8.example.com"), Some(name("orders"))),
            (&[], Some("g9.example.com:2379"), None), // this node
            (&["4294967295"], None, Some(id(u32::MAX))),
            (&[], Some("g8.groups.example.com:2379"), Some(id(8))),
            (&[], Some("G8.localhost"), Some(id(8))),
            (&[], Some("g8"), None), // without a domain, this is a machine's name
            (&[], Some("orders.localhost:7401"), Some(name("orders"))),
            (&[], Some("Orders.Groups.Example.com"), Some(name("orders"))),
            (&[], Some("orders.localhost."), Some(name("orders"))),
            (&[], Some("orders.localhost.:7401"), Some(name("orders"))),
            (&[], Some("g8.localhost.:7401"), Some(id(8))),
            (&[], Some("g8.:7401"), None),
            (&[], Some("localhost."), None),
            (&[], Some("gateway.example.com"), None),
            (&[], Some("g.example.com"), None),
            (&[], Some("one.notlocalhost:1"), None),
            (&[], Some("localhost:8080"), None),
            (&[], Some("127.0.0.1:8080"), None),
            (&[], Some("[::1]:8080"), None),
        ] {
            let request = request(metadata, authority);
            let named = routes().named(request.metadata(), request.extensions());
            assert_eq!(named.unwrap(), want, "{metadata:?} {authority:?}");
        }
    }

    #[test]
    fn a_malformed_or_ambiguous_group_is_refused() {
        for (metadata, authority) in [
            (&[""][..], None),
            (&["0"], None),
            (&["+7"], None),
            (&["Seven"], Some("g8.example.com")),
            (&["4294967296"], None),
            (&["7", "7"], None),
            (&[], Some("g0.groups.example.com")),
            (&[], Some("g4294967296.localhost")),
            (&[], Some("g8.example.com")), // ambiguous: a group or a machine
            (&[], Some("a_b.localhost")),
            (&[], Some("7.localhost")),
            (&[], Some("one.orders.localhost")),
        ] {
            let request = request(metadata, authority);
            let named = routes().named(request.metadata(), request.extensions());
            let status = named.unwrap_err();
            let code = status.code();
            assert_eq!(
                code,
                tonic::Code::InvalidArgument,
                "{metadata:?} {authority:?}"
            );
        }
    }
}
