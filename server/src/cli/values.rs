//! Values of flags that have a form of their own: spans of time, members and groups.

use std::net::IpAddr;
use std::str::FromStr;
use std::time::Duration;

use multiraft_proto::node::MemberConfig;
use multiraft_proto::node::member_config::Role;
use tonic::Status;

use crate::etcd::route::Named;

/// How often something is done: a span of time, or 0 for never.
pub(super) fn parse_period(text: &str) -> Result<Duration, String> {
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    parse_duration(text)
}

/// A span of time such as `500ms`, `0.5s`, `2m` or `1h`; more than zero.
pub(super) fn parse_duration(text: &str) -> Result<Duration, String> {
    let digits = text
        .find(|c: char| !c.is_ascii_digit() && c != '.')
        .unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let number: f64 = number
        .parse()
        .map_err(|_| "write a number and a unit, as in 5s".to_owned())?;
    let seconds = match unit {
        "ms" => number / 1000.0,
        "s" => number,
        "m" => number * 60.0,
        "h" => number * 3600.0,
        _ => return Err("the unit must be ms, s, m or h, as in 5s".to_owned()),
    };
    let duration = Duration::from_secs_f64(seconds.min(u32::MAX.into())); // no clock overflows
    if duration.is_zero() {
        return Err("must be more than zero".to_owned());
    }
    Ok(duration)
}

/// A group's name or id.
pub(super) fn parse_group(text: &str) -> Result<Named, String> {
    text.parse()
        .map_err(|error: Status| error.message().to_owned())
}

/// A value for one group, as in `orders=500`.
pub(super) fn parse_of_group<T: FromStr<Err: ToString>>(text: &str) -> Result<(Named, T), String> {
    let (group, value) = text.split_once('=').ok_or("write GROUP=VALUE")?;
    Ok((
        parse_group(group)?,
        T::from_str(value).map_err(|error| error.to_string())?,
    ))
}

/// A URL of HTTP.
pub(super) fn parse_url(text: &str) -> Result<String, &'static str> {
    let is_url = text
        .parse::<hyper::Uri>()
        .is_ok_and(|url| matches!(url.scheme_str(), Some("http" | "https")));
    is_url
        .then(|| text.to_owned())
        .ok_or("write http://HOST:PORT or https://HOST:PORT")
}

/// A user with a password, as in `root:secret`.
pub(super) fn parse_user(text: &str) -> Result<(String, String), String> {
    let (name, password) = text.split_once(':').ok_or("write NAME:PASSWORD")?;
    Ok((name.to_owned(), password.to_owned()))
}

/// A member such as `1=127.0.0.1:5000` or `2=[::1]:5000:witness`. Brackets are left out of the
/// host, as the API wants it.
pub(super) fn parse_member(text: &str) -> Result<MemberConfig, String> {
    let (id, rest) = text
        .split_once('=')
        .ok_or("write ID=HOST:PORT or ID=HOST:PORT:ROLE, as in 1=10.0.0.1:5000")?;
    let node_id = id.parse().ok().filter(|id| *id > 0);
    let node_id: u32 = node_id.ok_or_else(|| format!("`{id}` is no node id: use 1 or more"))?;
    let (address, role) = split_role(rest)?;
    let (host, port) = address.rsplit_once(':').ok_or("the port is missing")?;
    let port: u16 = port.parse().ok().filter(|port| *port > 0).ok_or_else(|| {
        format!("`{port}` is neither a port from 1 to 65535, nor one of member, observer, witness")
    })?;
    Ok(MemberConfig {
        node_id,
        host: without_brackets(host)?,
        port: port.into(),
        role: role.into(),
    })
}

/// A host with or without a port, such as `node1.example:5000`, `10.0.0.1` or `[::1]:5000`.
pub(crate) fn parse_host(text: &str) -> Result<(String, Option<u16>), String> {
    // An address of version 6 has colons of its own.
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => (host, Some(port)),
        _ => (text, None),
    };
    let port = port.map(|port| {
        let number = port.parse().ok().filter(|port: &u16| *port > 0);
        number.ok_or_else(|| format!("`{port}` is no port from 1 to 65535"))
    });
    Ok((without_brackets(host)?, port.transpose()?))
}

/// The name of a host or an address, for a certificate; `*.example.com` stands for all names right below example.com.
pub(super) fn parse_host_name(text: &str) -> Result<String, String> {
    let is_label = |label: &str| {
        let mut bytes = label.bytes();
        !label.is_empty() && bytes.all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
    };
    let name = text.strip_prefix("*.").unwrap_or(text);
    if text.parse::<IpAddr>().is_ok() || name.split('.').all(is_label) {
        Ok(text.to_owned())
    } else {
        Err(
            "write a host name or an address without a port, as in node1.example or 10.0.0.1"
                .to_owned(),
        )
    }
}

/// A name that a file can have.
pub(super) fn parse_file_name(text: &str) -> Result<String, String> {
    let mut chars = text.chars();
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '@');
    if !text.is_empty() && !text.starts_with('.') && chars.all(is_allowed) {
        Ok(text.to_owned())
    } else {
        Err("write letters, digits and any of - _ . @".to_owned())
    }
}

fn without_brackets(host: &str) -> Result<String, String> {
    let inner = host.strip_prefix('[').and_then(|h| h.strip_suffix(']'));
    match inner.unwrap_or(host) {
        "" => Err("the host is missing".to_owned()),
        host => Ok(host.to_owned()),
    }
}

fn split_role(text: &str) -> Result<(&str, Role), String> {
    let (address, last) = text.rsplit_once(':').ok_or("the port is missing")?;
    Ok(match last {
        "member" => (address, Role::Member),
        "observer" => (address, Role::Observer),
        "witness" => (address, Role::Witness),
        _ => (text, Role::Member),
    })
}
