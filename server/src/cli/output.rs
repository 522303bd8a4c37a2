//! Standard output: lines, bytes as text, messages as JSON.

use std::io::{self, IsTerminal, Write as _};

use multiraft_proto::descriptor_pool;
use prost::{Message, Name};
use prost_reflect::DynamicMessage;
use serde_json::Value;

use super::{Failure, escape, wrap};

/// Writes the text and a line end to standard output.
///
/// # Errors
/// [`Failure::Output`]; with a closed pipe it is silent and its exit code 0.
pub fn print_line(text: &str) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    writeln!(stdout, "{text}")?;
    stdout.flush()?;
    Ok(())
}

/// Writes prose to standard output, wrapped for a terminal. Data needs [`print_line`].
pub(crate) fn print_message(text: &str) -> Result<(), Failure> {
    print_line(&wrap::for_stream(&io::stdout(), text))
}

/// Writes prose to standard error, wrapped for a terminal.
pub(crate) fn print_note(text: &str) {
    print_unwrapped_note(&wrap::for_stream(&io::stderr(), text));
}

/// A closed standard error cannot be reported.
pub(super) fn print_unwrapped_note(text: &str) {
    writeln!(io::stderr(), "{text}").ok();
}

/// Prints a value: its bytes and nothing else into a file or a pipe, a readable line on a terminal.
pub(super) fn print_value(value: &[u8]) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    if stdout.is_terminal() {
        return print_line(&printable(value));
    }
    stdout.write_all(value)?;
    stdout.flush()?;
    Ok(())
}

/// Prints the JSON of the answer, or a message.
pub(super) fn print_answer<M: Message + Name>(
    what: &'static str,
    json: bool,
    answer: &M,
    text: &str,
) -> Result<(), Failure> {
    print_data(what, json, answer, &wrap::for_stream(&io::stdout(), text))
}

/// Prints the JSON of the answer, or the unchanged text.
pub(super) fn print_data<M: Message + Name>(
    what: &'static str,
    json: bool,
    answer: &M,
    text: &str,
) -> Result<(), Failure> {
    if json {
        print_line(&json_line(what, answer)?)
    } else {
        print_line(text)
    }
}

/// The message in proto3 JSON form, on one line.
///
/// # Errors
/// A message with a time or duration that proto3 JSON cannot write.
pub fn json_line<M: Message + Name>(what: &'static str, message: &M) -> Result<String, Failure> {
    let descriptor = descriptor_pool()
        .get_message_by_name(&M::full_name())
        .expect("the pool holds all generated messages");
    let mut dynamic = DynamicMessage::new(descriptor);
    dynamic
        .transcode_from(message)
        .expect("the descriptor is the type's own");
    serde_json::to_string(&dynamic).map_err(|source| Failure::Json { what, source })
}

/// The bytes as they are if they are plain text, with its line ends and tabs; escaped otherwise,
/// so that no value can take over a terminal.
pub fn printable(bytes: &[u8]) -> String {
    let plain = |c: char| !c.is_control() || matches!(c, '\n' | '\t' | '\r');
    match std::str::from_utf8(bytes) {
        Ok(text) if text.chars().all(plain) => text.to_owned(),
        Ok(_) | Err(_) => escape(bytes),
    }
}

/// Prints the JSON with `--json`, and else the text.
pub(super) fn print_either(is_json: bool, json: &Value, text: &str) -> Result<(), Failure> {
    if is_json {
        print_line(&json.to_string())
    } else {
        print_message(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_escaped_where_they_are_no_text() {
        for (bytes, line, value) in [
            (&b"hello"[..], "hello", "hello"),
            ("grün".as_bytes(), "grün", "grün"),
            (b"a\tb\nc\\", "a\\tb\\nc\\\\", "a\tb\nc\\"),
            (
                b"\xff\x00ok\xc3",
                "\\xff\\u{0}ok\\xc3",
                "\\xff\\u{0}ok\\xc3",
            ),
            (b"\x1b[31m", "\\u{1b}[31m", "\\u{1b}[31m"),
            (b"", "", ""),
        ] {
            assert_eq!(
                (escape(bytes), printable(bytes)),
                (line.into(), value.into()),
                "{bytes:?}"
            );
        }
    }
}
