//! Parses the addresses that an operator gives for hosts and for the members of a Raft group. Each error message describes the
//! correct form.

use std::net::IpAddr;

use multiraft_proto::node::MemberConfig;
use multiraft_proto::node::member_config::Role;

/// Parses a member such as `1=127.0.0.1:5000` or `2=[::1]:5000:witness`. The host is returned without brackets, as the API
/// expects.
pub fn parse_member(text: &str) -> Result<MemberConfig, String> {
    let (id, rest) = text
        .split_once('=')
        .ok_or("write ID=HOST:PORT or ID=HOST:PORT:ROLE, as in 1=10.0.0.1:5000")?;
    let node_id = id.trim().parse().ok().filter(|id| *id > 0);
    let node_id: u32 = node_id.ok_or_else(|| format!("`{id}` is no node id: use 1 or more"))?;
    let (address, role) = split_role(without_scheme(rest)?)?;
    let (host, port) = address.rsplit_once(':').ok_or("the port is missing")?;
    let port: u16 = port.parse().ok().filter(|port| *port > 0).ok_or_else(|| {
        format!("`{port}` is neither a port from 1 to 65535, nor one of voter (member), learner (observer), witness")
    })?;
    Ok(MemberConfig {
        node_id,
        host: checked_host(host)?,
        port: port.into(),
        role: role.into(),
    })
}

/// Parses a host with an optional port, such as `node1.example:5000`, `10.0.0.1`, `[::1]:5000` or `https://node1.example:5000`.
pub fn parse_host(text: &str) -> Result<(String, Option<u16>), String> {
    let address = without_scheme(text)?;
    // An IPv6 address contains colons itself. The last colon therefore starts a port only if it is the only colon, or follows `]`.
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => (host, Some(port)),
        _ => (address, None),
    };
    let host = checked_host(host)?;
    if port.is_none() && text.contains("://") {
        return Err("a URL needs its port, as in http://node1.example:8080".to_owned());
    }
    let port = port.map(|port| {
        let number = port.parse().ok().filter(|port: &u16| *port > 0);
        number.ok_or_else(|| format!("`{port}` is no port from 1 to 65535"))
    });
    Ok((host, port.transpose()?))
}

/// Whether an address or a URL has a user, as `http://ann:secret@host:1` does. An error about it must not quote it.
///
/// Any `@` counts, because a password with an unescaped `/` would otherwise pass for a host and a path.
#[doc(hidden)]
pub fn has_user(address: &str) -> bool {
    address.contains('@')
}

/// Returns the `HOST:PORT` of an HTTP URL. Text that is not a URL is only trimmed.
fn without_scheme(text: &str) -> Result<&str, String> {
    let text = text.trim();
    if text.contains(',') {
        return Err("give one address, not a list".to_owned());
    }
    let Some((scheme, rest)) = text.split_once("://") else {
        return Ok(text);
    };
    let address = rest.trim_end_matches('/');
    match &*scheme.to_ascii_lowercase() {
        "http" | "https" if address.contains('/') => Err("the URL must have no path".to_owned()),
        "http" | "https" => Ok(address),
        "unix" | "unixs" => Err("Unix sockets are not supported: give a TCP address".to_owned()),
        _ => Err(format!("the scheme `{scheme}` is neither http nor https")),
    }
}

/// Validates a host name or an IP address, and returns it without the brackets of IPv6.
fn checked_host(host: &str) -> Result<String, String> {
    let inner = host.strip_prefix('[').and_then(|h| h.strip_suffix(']'));
    let host = inner.unwrap_or(host);
    // An IPv6 address may end with a zone id, as in `fe80::1%eth0`.
    let without_zone = host.split_once('%').map_or(host, |(address, _)| address);
    let is_host_name_char = |c: char| c.is_alphanumeric() || matches!(c, '-' | '_' | '.');
    if host.is_empty() {
        Err("the host is missing".to_owned())
    } else if without_zone.parse::<IpAddr>().is_ok() || host.chars().all(is_host_name_char) {
        Ok(host.to_owned())
    } else {
        Err(format!("`{host}` is neither a host name nor an IP address"))
    }
}

/// Splits an optional `:ROLE` suffix from an address. The API calls a voter `Member`, and a learner `Observer`.
///
/// A witness votes but stores no data. An address without a suffix is a voter's.
fn split_role(text: &str) -> Result<(&str, Role), String> {
    let (address, last) = text.rsplit_once(':').ok_or("the port is missing")?;
    Ok(match &*last.to_ascii_lowercase() {
        "voter" | "member" => (address, Role::Member),
        "learner" | "observer" => (address, Role::Observer),
        "witness" => (address, Role::Witness),
        _ => (text, Role::Member),
    })
}
