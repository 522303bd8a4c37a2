//! Validation of group names. A name is one DNS label, so that the host name `orders.localhost` can select the group `orders`.

use super::error::Refusal;

/// The maximum length of a DNS label in bytes (RFC 1035).
const MAX_NAME_BYTES: usize = 63;

/// Checks that a group can have this name.
///
/// A name of digits would be mistaken for a group id, and so would `g7`, the host name of group 7.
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
    fn a_name_is_a_label_and_no_id() {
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
