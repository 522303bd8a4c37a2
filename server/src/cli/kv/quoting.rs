//! Parses the quoted strings in the arguments of `kv txn`, as etcdctl does.
//!
//! Only double quotes allow escape sequences, which are those of Go.

/// Parses the quoted string at the start of the text. Returns its bytes, and the text after its closing quote.
///
/// Returns `None` if the text does not start with one of `quotes`, if the string is not closed, or if an escape is invalid.
pub(super) fn split_quoted<'a>(text: &'a str, quotes: &[char]) -> Option<(Vec<u8>, &'a str)> {
    let quote = text.chars().next()?;
    let mut rest = text.strip_prefix(quotes)?;
    if quote != '"' {
        let (inner, rest) = rest.split_once(quote)?;
        return Some((inner.into(), rest));
    }
    let mut bytes = Vec::new();
    loop {
        let (plain, special) = rest.split_at(rest.find(['"', '\\'])?);
        bytes.extend_from_slice(plain.as_bytes());
        match special.strip_prefix('\\') {
            Some(escape) => rest = unescape(escape, &mut bytes)?,
            None => return Some((bytes, &special[1..])),
        }
    }
}

/// Appends the bytes of the escape that follows a backslash, and returns the text after it.
fn unescape<'a>(text: &'a str, bytes: &mut Vec<u8>) -> Option<&'a str> {
    let (letter, rest) = text.split_at_checked(1)?;
    let (byte, rest) = match letter {
        "a" => (0x07, rest),
        "b" => (0x08, rest),
        "f" => (0x0c, rest),
        "n" => (0x0a, rest),
        "r" => (0x0d, rest),
        "t" => (0x09, rest),
        "v" => (0x0b, rest),
        "\"" => (0x22, rest),
        "\\" => (0x5c, rest),
        // Two hexadecimal digits give a byte. Four or eight after `u` or `U` give a Unicode character.
        "x" => split_number(rest, 2, 16)?,
        "u" | "U" => {
            let (code, rest) = split_number(rest, if letter == "u" { 4 } else { 8 }, 16)?;
            bytes.extend_from_slice(char::from_u32(code)?.encode_utf8(&mut [0; 4]).as_bytes());
            return Some(rest);
        }
        // Any other escape must be three octal digits.
        _ => split_number(text, 3, 8)?,
    };
    bytes.push(u8::try_from(byte).ok()?);
    Some(rest)
}

/// Parses a number of exactly `count` digits. Returns the number, and the text after it.
fn split_number(text: &str, count: usize, radix: u32) -> Option<(u32, &str)> {
    let (digits, rest) = text.split_at_checked(count)?;
    let mut digits = digits.chars();
    let number = digits.try_fold(0, |sum, digit| Some(sum * radix + digit.to_digit(radix)?))?;
    Some((number, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_end_at_their_quote_and_have_the_escapes_of_go() {
        for (text, bytes, rest) in [
            (r#""a b" c"#, &b"a b"[..], " c"),
            (r#""""#, b"", ""),
            (r#""\"a\"\\")"#, br#""a"\"#, ")"),
            (r#""\a\b\f\n\r\t\v""#, b"\x07\x08\x0c\n\r\t\x0b", ""),
            (r#""\xff\000\101""#, b"\xff\0A", ""),
            (r#""ü\u00fc\U0001F600""#, "üü\u{1f600}".as_bytes(), ""),
            (r#"'a\n"'b"#, br#"a\n""#, "b"),
        ] {
            let want = Some((bytes.to_vec(), rest));
            assert_eq!(split_quoted(text, &['"', '\'']), want, "{text}");
        }
    }

    #[test]
    fn a_malformed_string_is_none() {
        let texts = r#"a `a` " "a 'a "a\" "\d" "\ü" "\xf" "\x+f" "\400" "\ud800" "\Uffffffff""#;
        for text in texts.split(' ').chain([""]) {
            assert_eq!(split_quoted(text, &['"', '\'']), None, "{text}");
        }
    }
}
