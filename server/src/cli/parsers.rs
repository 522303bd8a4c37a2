//! Parses and checks the flag values of subcommands other than `serve`.

use std::net::IpAddr;

use multiraft_server_client::GroupRef;
use multiraft_server_client::address::parse_host;

use super::Failure;

/// Checks that `--confirm` names the group whose data is about to be replaced.
pub(super) fn check_confirmed(
    group: &GroupRef,
    confirmed: Option<&GroupRef>,
) -> Result<(), Failure> {
    if confirmed == Some(group) {
        return Ok(());
    }
    Err(Failure::Usage {
        message: format!("this replaces all data of group {group}: say so with --confirm {group}"),
    })
}

/// Parses a user name and a password, as in `root:secret`.
pub(super) fn parse_user(text: &str) -> Result<(String, String), String> {
    let (name, password) = text.split_once(':').ok_or("write NAME:PASSWORD")?;
    Ok((name.to_owned(), password.to_owned()))
}

/// Parses a host name or an IP address for a certificate. `*.example.com` stands for all names directly below example.com.
pub(crate) fn parse_host_name(text: &str) -> Result<String, String> {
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

/// Parses a name that is safe to use in a file name.
pub(super) fn parse_file_name(text: &str) -> Result<String, String> {
    let mut chars = text.chars();
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '@');
    if !text.is_empty() && !text.starts_with('.') && chars.all(is_allowed) {
        Ok(text.to_owned())
    } else {
        Err("write letters, digits and any of - _ . @".to_owned())
    }
}

/// Parses a DNS label, which Kubernetes accepts as a namespace and as the start of other names.
pub(super) fn parse_dns_label(text: &str) -> Result<String, String> {
    let is_allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    // DNS limits a label to 63 bytes.
    if (1..=63).contains(&text.len())
        && text.bytes().all(is_allowed)
        && text.trim_matches('-') == text
    {
        Ok(text.to_owned())
    } else {
        Err("write up to 63 lowercase letters, digits and inner hyphens".to_owned())
    }
}

/// Parses the number of voters of a group.
pub(super) fn parse_voters(text: &str) -> Result<u32, &'static str> {
    let voters = text.trim().parse().ok();
    voters
        .filter(|voters| [1, 3, 5].contains(voters))
        .ok_or("write 1, 3 or 5")
}

/// An address that `parse_address` has validated.
#[derive(Debug, Clone)]
pub(crate) struct Address {
    pub host_and_port: String,
}

/// Parses `HOST:PORT`. An IPv6 address is returned in brackets.
pub(super) fn parse_address(text: &str) -> Result<Address, String> {
    let host_and_port = match parse_host(text)? {
        (host, Some(port)) if host.contains(':') => format!("[{host}]:{port}"),
        (host, Some(port)) => format!("{host}:{port}"),
        (_, None) => return Err("the port is missing: write HOST:PORT".to_owned()),
    };
    Ok(Address { host_and_port })
}
