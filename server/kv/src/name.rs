//! Validation of group names. A name is one DNS label, so that the host name `orders.localhost` can select the group `orders`.

use super::error::Refusal;

/// The maximum length of a DNS label in bytes (RFC 1035).
const MAX_NAME_BYTES: usize = 63;

/// Checks that a group can have this name.
///
/// A name must not look like a group id, such as `7`, or like the host name of an id, such as `g7`.
pub fn check_name(name: &str) -> Result<(), Refusal> {
    let is_label = name
        .bytes()
        .all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        && name.starts_with(|c: char| c.is_ascii_lowercase())
        && !name.ends_with('-')
        && name.len() <= MAX_NAME_BYTES;
    let digits = name.strip_prefix('g').unwrap_or_default();
    let is_id = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    if is_label && !is_id {
        Ok(())
    } else {
        Err(Refusal::BadName)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_must_be_a_dns_label_that_does_not_look_like_an_id() {
        let longest = "a".repeat(MAX_NAME_BYTES);
        for name in ["orders", "a", "g", "g7a", "gateway", "eu-1", &longest] {
            assert_eq!(check_name(name), Ok(()), "{name}");
        }
        let too_long = "a".repeat(MAX_NAME_BYTES + 1);
        for name in [
            "", "7", "7a", "g7", "g07", "-a", "a-", "A", "a.b", "a_b", "\u{e4}", &too_long,
        ] {
            assert_eq!(check_name(name), Err(Refusal::BadName), "{name}");
        }
    }
}
