//! Parsers for the values of command-line flags: durations, hosts, URLs, and the names or ids of Raft groups.

use std::str::FromStr;
use std::time::Duration;

use multiraft_server_client::GroupRef;
use multiraft_server_client::address::parse_host;
use tonic::Status;

use super::DefaultGroup;

/// Seconds in each unit of time: Go's units, and days.
const UNITS: [(&str, f64); 9] = [
    ("ns", 1e-9),
    ("us", 1e-6),
    ("\u{b5}s", 1e-6),
    ("\u{3bc}s", 1e-6),
    ("ms", 1e-3),
    ("s", 1.0),
    ("m", 60.0),
    ("h", 3600.0),
    ("d", 86_400.0),
];

/// Parses an interval that can be turned off: a duration such as `1h30m`. The values `0`, `0s` and `off` give zero.
pub fn parse_period(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    if text == "0" || text.eq_ignore_ascii_case("off") {
        return Ok(Duration::ZERO);
    }
    let mut remaining = text.strip_prefix('+').unwrap_or(text);
    let mut seconds = 0.0;
    loop {
        let (number, tail) = split_while(remaining, |c| c.is_ascii_digit() || c == '.');
        let (unit, tail) = split_while(tail, char::is_alphabetic);
        let number: f64 = number
            .parse()
            .map_err(|_| "write a positive number and a unit, as in 5s or 1h30m")?;
        let (_, factor) = (UNITS.iter().find(|(name, _)| *name == unit))
            .ok_or("the unit must be ns, us, ms, s, m, h or d, as in 5s or 1h30m")?;
        seconds += number * factor;
        remaining = tail;
        if remaining.is_empty() {
            return Ok(Duration::from_secs_f64(seconds.min(u32::MAX.into()))); // the cap keeps deadlines from overflowing
        }
    }
}

/// Splits off the leading characters that match. The remainder is returned without its leading spaces.
fn split_while(text: &str, matches: impl Fn(char) -> bool) -> (&str, &str) {
    let (head, remaining) = text.split_at(text.find(|c| !matches(c)).unwrap_or(text.len()));
    (head, remaining.trim_start())
}

/// Parses a positive duration in Go's syntax, such as `500ms`, `0.5s` or `1h30m`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = parse_period(text)?;
    if duration.is_zero() {
        return Err("must be more than zero".to_owned());
    }
    Ok(duration)
}

/// Parses a duration, or a number of milliseconds as in etcd's `--election-timeout`.
pub(super) fn parse_election_timeout(text: &str) -> Result<Duration, String> {
    match text.trim().parse::<u32>() {
        Ok(millis) => parse_duration(&format!("{millis}ms")),
        Err(_) => parse_duration(text),
    }
}

/// Parses a group's name or id.
pub fn parse_group(text: &str) -> Result<GroupRef, String> {
    text.parse()
        .map_err(|error: Status| error.message().to_owned())
}

/// Parses `--default-group`: an id, a name, or the word `none`. `Config::validate` refuses the id 0, with advice.
pub(super) fn parse_default_group(text: &str) -> Result<DefaultGroup, String> {
    let text = text.trim();
    if text.eq_ignore_ascii_case("none") {
        return Ok(DefaultGroup::None);
    }
    match text.parse::<u32>() {
        Ok(id) => Ok(DefaultGroup::Named(id.into())),
        Err(_) => parse_group(text).map(DefaultGroup::Named),
    }
}

/// Parses a `GROUP=VALUE` pair, such as `orders=500`.
pub(super) fn parse_of_group<T: FromStr<Err: ToString>>(
    text: &str,
) -> Result<(GroupRef, T), String> {
    let (group, value) = text.split_once('=').ok_or("write GROUP=VALUE")?;
    Ok((
        parse_group(group.trim())?,
        T::from_str(value.trim()).map_err(|error| error.to_string())?,
    ))
}

/// Parses an HTTP or HTTPS URL.
pub(super) fn parse_url(text: &str) -> Result<String, &'static str> {
    let text = text.trim();
    let is_url = text
        .parse::<hyper::Uri>()
        .is_ok_and(|url| matches!(url.scheme_str(), Some("http" | "https")));
    is_url
        .then(|| text.to_owned())
        .ok_or("write http://HOST:PORT or https://HOST:PORT")
}

/// Parses a host to listen on. A port is rejected, because ports have their own flags.
pub(super) fn parse_listen_host(text: &str) -> Result<String, String> {
    match parse_host(text)? {
        (host, None) => Ok(host),
        (host, Some(port)) => Err(format!(
            "write the host alone, `{host}`, and give {port} with --api-port or --raft-port"
        )),
    }
}
