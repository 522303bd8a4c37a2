//! Reads etcd's YAML configuration file for `multiraft etcd --config-file`, and converts its fields into flags.
//!
//! `multiraft etcd` runs a node in place of an etcd member. The module `table` lists the flags that this command knows.

use multiraft_server_service::config::decode_text;
use multiraft_server_service::config::spelling::parse_switch;

use super::table::{self, EXPERIMENTAL};
use super::yaml::{self, Fields, Value};

/// An unknown TLS field that contains one of these words is treated as a misspelt security check, and is rejected.
const SECURITY_WORDS: [&str; 4] = ["allow", "auth", "crl", "trust"];

/// Returns the file's settings as flag names and values, where a later pair overrides an earlier one.
///
/// A nested field without a corresponding flag is returned as `SECTION.FIELD`.
pub(super) fn read(path: &str) -> Result<Vec<(String, String)>, String> {
    let text = std::fs::read(path).and_then(|bytes| decode_text(&bytes));
    let fields = yaml::parse(&text.map_err(|error| error.to_string())?)?;
    let (mut flags, mut section_flags) = (Vec::new(), Vec::new());
    for (name, value) in non_null_fields(&fields) {
        match &*name {
            "client-transport-security" => section_flags.extend(tls_flags("client", &name, value)?),
            "peer-transport-security" => section_flags.extend(tls_flags("peer", &name, value)?),
            "discovery-config" => section_flags.extend(discovery_flags(value)?),
            _ => flags.push(to_flag(name, value)?),
        }
    }
    // Fields with the prefix `experimental-` come first, so that the same field without the prefix overrides them.
    flags.sort_by_key(|(name, _)| !name.starts_with(EXPERIMENTAL));
    flags.append(&mut section_flags);
    Ok(flags)
}

/// Converts the fields of the TLS section `name` into flags. `side` is "client" or "peer".
fn tls_flags(side: &str, name: &str, section: &Value) -> Result<Vec<(String, String)>, String> {
    let fields = section
        .fields()
        .map_err(|error| format!("{name}: {error}"))?;
    let mut flags = Vec::new();
    for (field, value) in non_null_fields(&fields) {
        let flag_name = tls_flag_name(side, &field);
        if flag_name.is_none() && is_misspelt_check(&field, value) {
            return Err(format!(
                "{name} has no field `{field}`, so that check would be off: correct or remove it"
            ));
        }
        flags.push(to_flag(
            flag_name.unwrap_or_else(|| format!("{name}.{field}")),
            value,
        )?);
    }
    Ok(flags)
}

/// Returns a flag for each field of `discovery-config` that enables discovery. Discovery is unsupported, so `Flags::with_file` then
/// refuses those flags.
fn discovery_flags(section: &Value) -> Result<Vec<(String, String)>, String> {
    let fields = section.fields()?;
    let mut flags = Vec::new();
    for (field, value) in non_null_fields(&fields) {
        if field.ends_with("endpoints") || field.ends_with("token") {
            let flag_name = format!("discovery-{}", field.trim_start_matches("discovery-"));
            flags.push(to_flag(flag_name, value)?);
        }
    }
    Ok(flags)
}

/// Returns the non-null fields, with lowercase names. etcd's Go parser ignores case, and a null leaves the default.
fn non_null_fields(fields: &Fields) -> impl Iterator<Item = (String, &Value)> {
    let all = fields
        .iter()
        .map(|(name, value)| (name.to_lowercase(), &**value));
    all.filter(|(_, value)| !matches!(value, Value::Null))
}

/// Converts a field into a flag's name and value.
///
/// `Value::text` returns `None` for a value that no flag can hold, such as a YAML mapping. Such a value is an error only for an etcd
/// flag that `multiraft etcd` handles.
fn to_flag(name: String, value: &Value) -> Result<(String, String), String> {
    match value.text() {
        Some(text) => Ok((name, text)),
        // etcd does not know the flags of `multiraft serve`, so a valid etcd file may have a mapping under such a name. The empty
        // value makes the flag count as absent.
        None if table::is_serve_flag(&name) => Ok((name, String::new())),
        None if table::is_handled(table::canonical(&name)) => {
            Err(format!("{name}: write text, a number or a list"))
        }
        // The value of an ignored field is never read. It must not be empty, so that the warning about ignored settings names the field.
        None => Ok((name, "a mapping".to_owned())),
    }
}

/// Returns the flag that corresponds to a field of a TLS section, if there is one. `side` is "client" or "peer".
fn tls_flag_name(side: &str, field: &str) -> Option<String> {
    let is_tls = ["cert", "-file", "tls", "cipher"]
        .iter()
        .any(|word| field.contains(word));
    // The flags for peers all start with `peer-`. For clients, only the allow lists and the CRL start with `client-`. Any other
    // client field is its own flag name, but only if it is about TLS: `name` in this section must not set `--name`.
    let flag = match (side, field) {
        (_, "allowed-cn" | "allowed-hostname") => format!("{side}-cert-{field}"),
        ("peer", _) | (_, "crl-file") => format!("{side}-{field}"),
        _ if is_tls => field.to_owned(),
        _ => return None,
    };
    table::is_known(&flag).then_some(flag)
}

/// Whether an unknown field looks like a misspelt attempt to enable a security check.
///
/// A field that has the name of a command-line flag is tolerated. For example, etcd's own sample file had the field
/// `peer-client-cert-auth`, although no etcd release reads it.
fn is_misspelt_check(field: &str, value: &Value) -> bool {
    let is_off = value
        .text()
        .is_some_and(|text| parse_switch(&text) == Ok(false));
    !is_off && !table::is_known(field) && SECURITY_WORDS.iter().any(|word| field.contains(word))
}
